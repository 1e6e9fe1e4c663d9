"""Starts a forwarder in a network namespace, and sends it commands."""

import atexit
import contextlib
import functools
import io
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import msgspec

ROOT = Path(__file__).parents[2]

PATIENCE = 20.0


@functools.cache
def fork_server() -> socket.socket:
    """The connection to :mod:`tests.netns.driver`, which ends with this process."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-m", "tests.netns.driver"]
        process = subprocess.Popen(command, stdin=theirs, stdout=theirs, cwd=ROOT)
    atexit.register(process.wait, PATIENCE)
    atexit.register(ours.close)
    return ours


class Driven:
    """A process of :mod:`tests.netns.driver` in the namespace at ``path``."""

    def __init__(self, path: str, *options: str) -> None:
        self.path = path
        self.options = options
        self.directory = Path(tempfile.mkdtemp(prefix="swl-netns-"))
        self._channel: io.BufferedRWPair | None = None
        self._pidfd = -1

    def start(self) -> None:
        request = msgspec.json.encode([str(self.directory), *self.options])
        ours, theirs = socket.socketpair()
        with (
            ours,
            theirs,
            Path(self.path).open() as space,
            (self.directory / "log").open("a") as log,
        ):
            socket.send_fds(fork_server(), [request], [f.fileno() for f in (space, theirs, log)])
            _, (self._pidfd,), _, _ = socket.recv_fds(fork_server(), 16, 1)
            self._channel = ours.makefile("rwb")

    def order(self, name: str, value: Any = None) -> Any:
        assert self._channel
        self._channel.write(msgspec.json.encode({name: value}) + b"\n")
        self._channel.flush()
        answer = msgspec.json.decode(self._channel.readline())
        assert "error" not in answer, (answer, self.log())
        return answer["result"]

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def kill(self) -> None:
        if self._channel is None:
            return
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)
        ended = select.poll()
        ended.register(self._pidfd)
        assert ended.poll(PATIENCE * 1000)
        os.close(self._pidfd)
        self._channel.close()
        self._channel = None

    def delete(self) -> None:
        self.kill()
        shutil.rmtree(self.directory)
