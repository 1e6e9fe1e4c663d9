"""Tests the cluster's ports between machines that run no cluster yet.

Each machine answers with a unique token (``word``), because two machines in separate private
networks may have the same address.
"""

import socket
import socketserver
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from swarmlet.errors import FailedPrecondition

_ATTEMPTS: Final = 3
_ATTEMPT_SECONDS: Final = 1.5

#: A request is no shorter than its answer, so forged requests amplify nothing.
_SIZE: Final = 64

_servers: Final[list[socketserver.TCPServer]] = []


class _ReusingServer(socketserver.TCPServer):
    allow_reuse_address = True
    request_queue_size = 128


def listen(ports: Sequence[str], word: str) -> None:
    """Answer with a word at ports such as ``2377/tcp``. Raises FailedPrecondition."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                if isinstance(self.request, socket.socket):
                    self.request.sendall(word.encode())
                elif len(self.request[0]) == _SIZE:
                    self.request[1].sendto(word.encode(), self.client_address)

    for port in ports:
        number, _, protocol = port.partition("/")
        kind = _ReusingServer if protocol == "tcp" else socketserver.UDPServer
        try:
            server = kind(("", int(number)), Handler)
        except OSError as exc:
            raise FailedPrecondition(
                f"cannot listen on {port}: {exc.strerror}", advice="free that port"
            ) from exc
        _servers.append(server)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()


def stop_listening() -> None:
    while _servers:
        server = _servers.pop()
        server.shutdown()
        server.server_close()


def probe(targets: Sequence[tuple[str, str, str]]) -> list[bool]:
    """Return for each address, port and word whether that word is the answer there."""
    with ThreadPoolExecutor(64) as pool:
        return list(pool.map(lambda target: _answers(*target), targets))


def _answers(address: str, port: str, word: str) -> bool:
    number, _, protocol = port.partition("/")
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    for _ in range(_ATTEMPTS):
        with suppress(OSError), socket.socket(socket.AF_INET, kind) as sock:
            sock.settimeout(_ATTEMPT_SECONDS)
            if protocol == "tcp":
                sock.connect((address, int(number)))
            else:  # not connected: the answer may come from another address of the machine
                sock.sendto(bytes(_SIZE), (address, int(number)))
            return sock.recv(_SIZE) == word.encode()
    return False


def connect(address: str) -> str:
    """Connect to a manager's ``HOST:PORT``; returns why that fails, or ""."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection(
            (host.strip("[]"), int(port)), _ATTEMPTS * _ATTEMPT_SECONDS
        ).close()
    except OSError as exc:
        return exc.strerror or str(exc)
    return ""
