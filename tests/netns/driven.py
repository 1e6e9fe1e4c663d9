"""Starts a forwarder in a network namespace, and sends it commands."""

import io
import shutil
import socket
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from tests.forking import Forked

PATIENCE = 20.0


class Driven:
    """A process of :mod:`tests.netns.driver` in the namespace at ``path``."""

    def __init__(self, path: str, *options: str) -> None:
        self.path = path
        self.options = options
        self.directory = Path(tempfile.mkdtemp(prefix="swl-netns-"))
        self._channel: io.BufferedRWPair | None = None

    def start(self) -> None:
        ours, theirs = socket.socketpair()
        arguments = (self.path, str(self.directory), *self.options)
        with ours, theirs, (self.directory / "log").open("a") as log:
            self._process = Forked("tests.netns.driver", *arguments, streams=(theirs, theirs, log))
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
        with self._process:
            self._process.kill()
            self._process.wait(PATIENCE)
        self._channel.close()
        self._channel = None

    def delete(self) -> None:
        self.kill()
        shutil.rmtree(self.directory)
