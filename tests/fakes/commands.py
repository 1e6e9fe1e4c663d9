"""Exec support for the fake API: commands run as local processes."""

import os
import pty
import socket
import struct
import subprocess
import termios
import threading
from contextlib import suppress
from typing import Final

from swarmlet.model.json_types import Json

from tests.fakes.api_server import FakeApi, Request, Upgraded

_CHUNK: Final = 32 * 1024


class Commands:
    """Runs one exec at a time; ``config`` is the body of the request that created it."""

    def __init__(self, api: FakeApi, container: str) -> None:
        self.config: Json = {}
        self.process: subprocess.Popen[bytes] | None = None
        self.terminal = -1
        self._has_terminal = threading.Event()
        api.on(f"POST /containers/{container}/exec", self._create)
        api.on("POST /exec/1/start", Upgraded(self._talk))
        api.on("POST /exec/1/resize", self._resize)
        api.on("GET /exec/1/json", self._inspect)

    def _create(self, request: Request) -> Json:
        self.config = request.body
        return 201, {"Id": "1"}

    def _resize(self, request: Request) -> Json:
        size = (int(request.query["h"]), int(request.query["w"]))
        self._has_terminal.wait(60)  # the client has the answer to its start before that is open
        termios.tcsetwinsize(self.terminal, size)

    def _inspect(self, request: Request) -> Json:
        assert self.process is not None
        status = self.process.poll()
        return {"Running": status is None, "ExitCode": status}

    def _talk(self, client: socket.socket) -> None:
        command = self.config["Cmd"]
        if self.config["Tty"]:
            self.terminal, inside = pty.openpty()
            self._has_terminal.set()
            self.process = subprocess.Popen(
                command, stdin=inside, stdout=inside, stderr=inside, start_new_session=True
            )
            os.close(inside)
            outputs, into = [(self.terminal, 0)], self.terminal
        else:
            pipe = subprocess.PIPE
            self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe)
            assert self.process.stdin
            assert self.process.stdout
            assert self.process.stderr
            outputs = [(self.process.stdout.fileno(), 1), (self.process.stderr.fileno(), 2)]
            into = os.dup(self.process.stdin.fileno())
            self.process.stdin.close()
        threading.Thread(target=_copy_input, args=(client, into, self.config), daemon=True).start()
        writers = [threading.Thread(target=_copy_output, args=(fd, n, client)) for fd, n in outputs]
        for thread in writers:
            thread.start()
        for thread in writers:
            thread.join()
        self.process.wait()
        for stream in (self.process.stdout, self.process.stderr):
            if stream is not None:
                stream.close()


def _copy_input(client: socket.socket, into: int, config: Json) -> None:
    """Copy the client's input to the command's stdin, and close it at EOF."""
    with suppress(OSError):
        while config["AttachStdin"] and (data := client.recv(_CHUNK)):
            while data:
                data = data[os.write(into, data) :]
    if not config["Tty"]:
        os.close(into)


def _copy_output(source: int, stream: int, client: socket.socket) -> None:
    """Copy the command's output to the client, in frames unless it has a terminal (stream 0)."""
    with suppress(OSError):  # a closed terminal raises EIO
        while data := os.read(source, _CHUNK):
            head = struct.pack(">BxxxI", stream, len(data)) if stream else b""
            client.sendall(head + data)
