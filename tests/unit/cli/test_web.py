"""``swarmlet web`` refuses wrong arguments itself."""

import pytest


@pytest.mark.parametrize("words", [("rm",), ("rm", "a", "--all"), ("--role", "viewer", "ls")])
def test_missing_or_conflicting_web_arguments_are_a_usage_error(cli, words):
    assert cli("web", *words).status == 2
