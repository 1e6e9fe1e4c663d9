"""The one way for a test to say that it needs more than Python, git and the base system."""

import os
import shutil

import pytest

#: Servers are installed here, which is not on the PATH of an ordinary user.
SYSTEM_PATH = "/usr/local/sbin:/usr/sbin:/sbin"


class Marks(list):
    """Several marks that serve as a decorator, as ``pytestmark``, or for ``pytest.param``."""

    def __call__(self, test):
        for mark in self:
            test = mark(test)
        return test


def needs(*requirements: str) -> Marks:
    """Put a test into the real tier, and skip it where a requirement is missing.

    A requirement is "root" or the name of a program.
    """
    skips = [pytest.mark.skip(f"needs {name}") for name in requirements if not _is_met(name)]
    return Marks([pytest.mark.real, *skips])


def find_program(name: str) -> str | None:
    return shutil.which(name) or shutil.which(name, path=SYSTEM_PATH)


def _is_met(requirement: str) -> bool:
    if requirement == "root":
        return os.geteuid() == 0
    return find_program(requirement) is not None
