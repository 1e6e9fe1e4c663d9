"""Connects ``swarmlet import`` to the stand-ins for Docker and for its temporary tasks."""

import os
from contextlib import ExitStack

import pytest
from swarmlet.cli.swarm_import import command, helpers, project_sides

from tests.commands.swarm_import.docker import Swarm
from tests.commands.swarm_import.hosts import Host
from tests.commands.swarm_import.move import Move
from tests.fakes.import_sources import start_program


@pytest.fixture
def make_host(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sync", lambda: None)
    with ExitStack() as stack:

        def make(name):
            (tmp_path / name).mkdir()
            return Host(name, start_program(stack), tmp_path / name)

        yield make


@pytest.fixture
def docker():
    """A module may override this fixture. A Compose project is on the machine a."""
    return Swarm()


@pytest.fixture
def move(cluster, docker, make_host, monkeypatch, rare_polls):
    old = {name: make_host(name) for name in "ab"}
    new = make_host("n1")
    machine = cluster.machines["n1"]
    new.share_engine(machine.engine)

    def open_swarm(*_, **__):
        return old, dict.fromkeys(docker.nodes.keys() - old.keys(), "it is down")

    monkeypatch.setattr(command, "_connect", lambda *_: (docker, docker.info))
    monkeypatch.setattr(project_sides, "Client", lambda *_, **__: docker)
    monkeypatch.setattr(helpers, "open_swarm", open_swarm)
    monkeypatch.setattr(helpers, "open_engine", lambda *_, **__: old["a"])
    monkeypatch.setattr(helpers, "open_cluster", lambda *_: {machine.node_id: new})
    return Move(cluster, docker, old, new)
