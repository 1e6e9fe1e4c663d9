"""A minimal HTTP client, so that benchmarks measure the server and not the client."""

import json
import socket
from pathlib import Path
from typing import Any


class Calls:
    """Calls to the API behind a unix socket, each over a connection of its own."""

    def __init__(self, path: Path) -> None:
        self._path = str(path)

    def get(self, path: str) -> None:
        """Send a GET request and discard the response."""
        self._call("GET", path, b"")

    def post(self, path: str, body: Any) -> None:
        """POST a JSON body."""
        self._call("POST", path, json.dumps(body).encode())

    def _call(self, method: str, path: str, body: bytes) -> None:
        """Send a request. Raises ConnectionError unless the status is 2xx."""
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(self._path)
            sock.sendall(head.encode() + body)
            answer = b""
            while piece := sock.recv(262_144):
                answer = answer or piece
        if not answer.startswith(b"HTTP/1.1 2"):
            raise ConnectionError(f"{method} {path}: {answer[:200]!r}")
