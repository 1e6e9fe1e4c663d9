"""A local socket for Docker's client, which is relayed to the manager of a context."""

import json
import socket
import threading
from contextlib import suppress
from select import select
from typing import Final

import msgspec

from swarmlet.client.api import Client
from swarmlet.client.duplex import CHUNK, DuplexStream
from swarmlet.errors import DataOutOfReach, SwarmletError
from swarmlet.model.api.scripts import BEGIN_SCRIPT

_REFUSED: Final = b"HTTP/1.1 %d " % DataOutOfReach.http_status


class _ErrorBody(msgspec.Struct):
    code: str = ""
    message: str = ""


def serve(listener: socket.socket, client: Client, refusals: list[str]) -> None:
    """Relay each connection of a script to the daemon, until the listener is closed.

    ``refusals`` gets the message for each step on data that the daemon has refused.
    """
    with suppress(OSError):
        while True:
            local, _ = listener.accept()
            threading.Thread(target=_serve_one, args=(local, client, refusals), daemon=True).start()


def _serve_one(local: socket.socket, client: Client, refusals: list[str]) -> None:
    with local, suppress(OSError):
        try:
            with client.connection_after(BEGIN_SCRIPT.path) as remote:
                _relay(DuplexStream(local), remote, refusals)
        except SwarmletError as error:
            local.recv(CHUNK)  # a client ignores an answer that comes before its request
            local.sendall(
                b"HTTP/1.0 503 Service Unavailable\r\nContent-Type: application/json\r\n\r\n"
                + json.dumps({"message": error.message}).encode()
            )


def _relay(local: DuplexStream, remote: DuplexStream, refusals: list[str]) -> None:
    """Copy both ways until the daemon has ended. The end of the input is passed on."""
    takes_input = True
    reader = RefusalReader()
    while local.unsent or not remote.at_eof:
        # A side is read only when the other has taken all, or a dump would pile up in memory.
        sources = [] if local.unsent else [remote]
        if takes_input and not remote.unsent:
            sources.append(local)
        readable, writable, _ = select(sources, [s for s in (local, remote) if s.unsent], [])
        if remote in readable:
            remote.receive()
            received = remote.read_buffered()
            if refusal := reader.feed(received):
                refusals.append(refusal)
            local.write(received)
        if local in readable:
            local.receive()
            remote.write(local.read_buffered())
            if local.at_eof:
                remote.send_eof()
                takes_input = False
        if remote in writable and not remote.send():
            takes_input = False
        if local in writable and not local.send():
            return


class RefusalReader:
    """Finds the daemon's refusals of requests that would miss their data.

    It reads the answers as a stream of bytes, which the network may split anywhere. Docker's client
    waits for each answer before it asks again, so an answer begins with a read.
    """

    def __init__(self) -> None:
        self._unfinished = b""

    def feed(self, received: bytes) -> str:
        """Take the daemon's next bytes. Returns a refusal's message once it is whole, else ""."""
        answer = received if received.startswith(b"HTTP/") else self._unfinished + received
        self._unfinished = b""
        if not _REFUSED.startswith(answer[: len(_REFUSED)]) or len(answer) > CHUNK:
            return ""
        try:
            body = msgspec.json.decode(answer.partition(b"\r\n\r\n")[2], type=_ErrorBody)
        except (ValueError, msgspec.MsgspecError):
            self._unfinished = answer
            return ""
        return body.message if body.code == DataOutOfReach.code else ""
