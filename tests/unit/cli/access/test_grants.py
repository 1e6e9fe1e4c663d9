"""``grant add`` refuses wrong options itself."""

import pytest

PATH = "POST /swarmlet/stacks/shop/grants"


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ((), "no grant is named"),
        (("--port", "http"), "a port such as 8080"),
        (("--network", "host"), "cannot be granted"),
        (("--cpus", "1", "--cpus", "2"), "only once"),
    ],
)
def test_a_wrong_grant_is_refused_before_any_request(api, cli, options, reason):
    result = cli("grant", "add", "shop", *options)
    assert (result.status, api.sent(PATH)) == (2, [])
    assert reason in result.err
