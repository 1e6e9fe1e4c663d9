"""Commands "in a container" for a fake API: processes of this machine."""

import os
import pty
import socket
import struct
import subprocess
import termios
import threading
from contextlib import suppress
from typing import Any, Final

from tests.fakes.api_server import FakeApi, Request, Upgraded

Json = Any

_CHUNK: Final = 32 * 1024


class Commands:
    """Runs what it is asked to; ``wish`` is what it was asked for. One command at a time."""

    def __init__(self, api: FakeApi, container: str) -> None:
        self.wish: Json = {}
        self.process: subprocess.Popen[bytes] | None = None
        self.terminal = -1
        api.on(f"POST /containers/{container}/exec", self._create)
        api.on("POST /exec/1/start", Upgraded(self._talk))
        api.on("POST /exec/1/resize", self._resize)
        api.on("GET /exec/1/json", self._inspect)

    def _create(self, request: Request) -> Json:
        self.wish = request.body
        return 201, {"Id": "1"}

    def _resize(self, request: Request) -> Json:
        size = (int(request.query["h"]), int(request.query["w"]))
        termios.tcsetwinsize(self.terminal, size)

    def _inspect(self, request: Request) -> Json:
        assert self.process is not None
        status = self.process.poll()
        return {"Running": status is None, "ExitCode": status}

    def _talk(self, client: socket.socket) -> None:
        command = self.wish["Cmd"]
        if self.wish["Tty"]:
            self.terminal, inside = pty.openpty()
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
        threading.Thread(target=_feed, args=(client, into, self.wish), daemon=True).start()
        said = [threading.Thread(target=_say, args=(fd, n, client)) for fd, n in outputs]
        for thread in said:
            thread.start()
        for thread in said:
            thread.join()
        self.process.wait()
        for stream in (self.process.stdout, self.process.stderr):
            if stream is not None:
                stream.close()


def _feed(client: socket.socket, into: int, wish: Json) -> None:
    """What the client sends; its end is the end of stdin."""
    with suppress(OSError):
        while wish["AttachStdin"] and (data := client.recv(_CHUNK)):
            while data:
                data = data[os.write(into, data) :]
    if not wish["Tty"]:
        os.close(into)


def _say(source: int, stream: int, client: socket.socket) -> None:
    """What the command says, in frames unless it has a terminal (stream 0)."""
    with suppress(OSError):  # the end of a terminal is one
        while data := os.read(source, _CHUNK):
            head = struct.pack(">BxxxI", stream, len(data)) if stream else b""
            client.sendall(head + data)
