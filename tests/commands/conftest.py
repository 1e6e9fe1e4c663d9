"""Fixtures that run the real commands against real daemons on simulated machines."""

from contextlib import ExitStack

import pytest

from tests.commands.cluster import simulated_cluster
from tests.commands.documented_answers import documented_answers  # noqa: F401 - a fixture
from tests.commands.polls import rare_polls  # noqa: F401 - a fixture


@pytest.fixture
def make_cluster(tmp_path, monkeypatch):
    """Form the test's cluster, as in ``make_cluster(managers=3, workers=1, spare=1)``.

    Commands run in ``tmp_path``. Patch what the simulation replaces only in a ``with`` block:
    ``monkeypatch`` ends after the cluster, and would put the stand-in back for all later tests.
    """
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(simulated_cluster(**options))


@pytest.fixture
def cluster(make_cluster):
    """A cluster of one manager, which is the cheapest. A module may override this fixture."""
    return make_cluster()


@pytest.fixture
def cli(cluster):
    """Runs a command to its end, as on a pipe."""
    return cluster.run
