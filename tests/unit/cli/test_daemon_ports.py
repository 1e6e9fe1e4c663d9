"""``update`` refuses wrong options for the daemon's ports itself."""

import pytest

PORTS = "POST /swarmlet/daemon-ports"


@pytest.mark.parametrize(
    "words", [("--no-metrics", "--metrics-addr=:1"), ("--api-addr=2376",), ("--api-names=a b",)]
)
def test_a_bad_option_sends_nothing(api, cli, words):
    assert cli("update", *words).status == 2
    assert not api.sent(PORTS)
