"""``node reboot`` refuses wrong arguments itself."""

import pytest


@pytest.mark.parametrize("words", [[], ["--all", "wrk-1"], ["--all", "--timeout", "soon"]])
def test_wrong_arguments_are_refused_before_any_request(cli, api, words):
    assert cli("node", "reboot", *words).status == 2
    assert api.requests == []
