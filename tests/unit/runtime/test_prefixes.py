"""The beginning that several texts share."""

import pytest
from swarmlet.runtime.prefixes import common_prefix


@pytest.mark.parametrize(
    ("texts", "prefix"),
    [
        (["scale"], "scale"),
        (["restart", "restore", "rest"], "rest"),
        (["shop_web", "shop_db", "blog_web"], ""),
        (["abc", "axc"], "a"),
        (["web", ""], ""),
        ([b"\x00\x01\x02", b"\x00\x01\x03"], b"\x00\x01"),
    ],
)
def test_the_common_prefix_ends_at_the_first_difference_or_with_the_shortest_text(texts, prefix):
    assert common_prefix(texts) == prefix
