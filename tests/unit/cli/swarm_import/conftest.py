"""Two fake machines: each is a temporary folder, served by the import's program in a thread."""

import os
import socket
import threading
from contextlib import ExitStack

import pytest
from swarmlet.cli.swarm_import.copying import MachineFolder
from swarmlet.cli.swarm_import.core.facts import DataPlace
from swarmlet.cli.swarm_import.helper_program import FrameStream, HelperSession
from swarmlet.cli.swarm_import.helpers import MachineSession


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

        def stream(end):
            return FrameStream(*(stack.enter_context(end.makefile(mode)) for mode in ("rb", "wb")))

        def folder(name):
            near, far = map(stack.enter_context, socket.socketpair())
            machine = MachineSession(name, stream(near), bytearray())
            thread = threading.Thread(target=HelperSession(stream(far), {}).run)
            thread.start()
            stack.callback(thread.join)
            stack.callback(near.shutdown, socket.SHUT_RDWR)
            return MachineFolder(machine, DataPlace(name, str(tmp_path / name)))

        (tmp_path / "old").mkdir()
        yield folder("old"), folder("new")
