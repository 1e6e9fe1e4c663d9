"""Finds out who runs this command, since a team may share one login or one credential."""

import os
from typing import Final

from swarmlet.cli.git import ask_git

#: These know better than Git's settings, which in a pipeline or after sudo are shared too.
_BEFORE_GIT: Final = ("GIT_AUTHOR_NAME", "GITHUB_ACTOR", "GITLAB_USER_LOGIN", "SUDO_USER")


def find_person() -> str:
    """The name for the history of changes; "" if there is none."""
    for variable in _BEFORE_GIT:
        if name := os.environ.get(variable):
            return name
    return ask_git(".", "config", "user.name") or os.environ.get("USER", "")
