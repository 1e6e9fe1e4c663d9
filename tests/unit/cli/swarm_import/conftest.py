"""Two fake machines: each is a temporary folder, served by the import's program in a thread."""

import os
from contextlib import ExitStack

import pytest
from swarmlet.cli.swarm_import.copying import MachineFolder
from swarmlet.cli.swarm_import.core.facts import DataPlace
from swarmlet.cli.swarm_import.helper_program import HelperSession
from swarmlet.cli.swarm_import.helpers import MachineSession

from tests.fakes.import_sources import start_program


@pytest.fixture
def containers(monkeypatch):
    """The running containers of both machines."""
    running = []
    monkeypatch.setattr(HelperSession, "_do_engine", lambda *_, **__: running)
    monkeypatch.setattr(os, "sync", lambda: None)
    return running


@pytest.fixture
def folders(tmp_path, containers):
    with ExitStack() as stack:

        def folder(name):
            machine = MachineSession(name, start_program(stack), bytearray())
            return MachineFolder(machine, DataPlace(name, str(tmp_path / name)))

        (tmp_path / "old").mkdir()
        yield folder("old"), folder("new")
