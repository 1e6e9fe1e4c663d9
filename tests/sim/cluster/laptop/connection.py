"""A command's connection to a simulated daemon: real HTTP at both ends of a stream in memory."""

import errno
import http.client
import io
import json
import math
import os
from contextlib import suppress
from pathlib import Path

import trio

from tests.fakes.api_server import Request
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.laptop.command import COMMAND
from tests.sim.cluster.local_socket import socket_pair

#: A result of ``on_request``: the daemon carries the request out, but its answer does not arrive.
LOST = object()

#: Seconds that a request is under way. Without it, a command that never sleeps would stop time.
LATENCY = 0.001


def os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class Connection(http.client.HTTPConnection):
    """Stands in for the client's connection to a unix socket."""

    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("swarmlet", timeout=timeout)
        self._path = path
        self._command = COMMAND.get()

    def connect(self) -> None:
        machines = self._command.machine.world.machines.values()
        machine = next((m for m in machines if m.socket == self._path), None)
        if machine is None:
            raise os_error(errno.ENOENT)
        if not machine.is_up:
            raise os_error(errno.ECONNREFUSED)
        self.sock = self._socket = _Socket(self._command, machine)

    def request(self, method, url, body=None, headers=None) -> None:
        headers = headers or {}
        request = Request(method, url, _decoded(body), headers)
        fate = self._command.on_request(self._command, request)
        wait(trio.sleep, LATENCY)  # a signal takes effect here, before anything is sent
        self._command.requests.append(request)
        self._socket.open(fate)
        super().request(method, url, body, headers)


def _decoded(body):
    with suppress(TypeError, ValueError):
        return json.loads(body)
    return body


class _Socket:
    """The methods of a blocking socket that the client uses.

    The daemon sees the connection only with its request. Else it would close that of a command
    which is suspended between two requests, as if it were suspended within one.
    """

    def __init__(self, command, machine) -> None:
        self._command = command
        self._machine = machine
        self._stream, self._far_end = socket_pair()
        self._process = None
        self._timeout = math.inf
        self._loses_answer = False
        #: Like a real socket, it stays open until its files are closed too.
        self._references = 1
        self._is_closed = False
        command.connections.append(self)

    def open(self, fate) -> None:
        self._loses_answer = fate is LOST
        if isinstance(fate, tuple):
            self._far_end.send_nowait(_response(*fate))
        elif self._machine.is_up:
            self._process = self._machine.process
            self._process.serve(self._far_end, self._command.caller)
        else:
            raise os_error(errno.ECONNREFUSED)

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = math.inf if seconds is None else seconds

    def sendall(self, data: bytes) -> None:
        try:
            self._stream.send_nowait(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            raise os_error(errno.EPIPE) from None

    def recv(self, size: int) -> bytes:
        return wait(self._receive, size)

    async def _receive(self, size: int) -> bytes:
        with trio.move_on_after(self._timeout):
            try:
                data = await self._stream.receive_some(size)
            except trio.ClosedResourceError:
                return b""
            # What the tasks of a dead daemon still write must have no effect.
            if self._loses_answer or (self._process and not self._process.is_alive):
                raise os_error(errno.ECONNRESET)
            return data
        raise TimeoutError("timed out")

    def makefile(self, _mode: str) -> io.BufferedReader:
        self._references += 1
        return io.BufferedReader(_Reader(self))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self.release()

    def release(self) -> None:
        self._references -= 1
        if not self._references:
            self.shutdown()

    def shutdown(self, _how: int = 0) -> None:
        if self in self._command.connections:
            self._command.connections.remove(self)
            self._stream.close()


class _Reader(io.RawIOBase):
    def __init__(self, sock: _Socket) -> None:
        self._socket = sock

    def readable(self) -> bool:
        return True

    def readinto(self, buffer) -> int:
        data = self._socket.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        if not self.closed:
            self._socket.release()
        super().close()


def _response(status: int, body: object) -> bytes:
    data = b"" if body is None else json.dumps(body).encode()
    return b"HTTP/1.1 %d -\r\nContent-Length: %d\r\n\r\n%s" % (status, len(data), data)
