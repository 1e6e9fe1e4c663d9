"""Clusters whose machines can be logged in to."""

import pytest
from swarmlet import __version__
from swarmlet.cli.contexts import open_context_store
from swarmlet.cli.machines import bundle
from swarmlet.cli.machines.core.facts import Build
from swarmlet.security import backups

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


@pytest.fixture(autouse=True)
def _cheap_digests(monkeypatch):
    """Spare each test the hash of all source files, and that of a backup's passphrase."""
    monkeypatch.setattr(bundle, "read_build", lambda: Build(__version__, "own", (2,)))
    monkeypatch.setitem(backups._COST, "n", 2)


@pytest.fixture
def save_context(tmp_path):
    """Save a cluster's logins in the context ``prod``, as ``setup`` does. Returns the store."""

    def save(cluster):
        cluster.env["XDG_CONFIG_HOME"] = str(tmp_path)
        store = open_context_store(cluster.env)
        machines = cluster.machines.values()
        store.create("prod", [f"ssh://root@{m}" for m in machines if m.manager], "", {})
        logins = {m.node_id: f"ssh://root@{m}" for m in machines if m.node_id}
        store.update(store.get("prod")._replace(machines=logins))
        store.use("prod")
        return store

    return save
