"""Clusters whose machines can be logged in to."""

import pytest

from tests.commands.machines.logins import Logins


@pytest.fixture
def make_logins(make_cluster, monkeypatch):
    """Form a cluster with the options of ``make_cluster``, and return it with its logins."""

    def make(**options):
        logins = Logins(make_cluster(**options))
        for replacement in logins.replacements():
            monkeypatch.setattr(*replacement)
        return logins.cluster, logins

    return make
