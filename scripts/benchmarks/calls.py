"""A minimal HTTP client, so that benchmarks measure the server and not the client."""

import json
import socket
from pathlib import Path
from typing import Any, Final

#: Timeout in seconds for each send and receive.
TIMEOUT: Final = 30.0


class Calls:
    """Calls to the API at a unix socket or a TCP address, each over a connection of its own."""

    def __init__(self, address: Path | tuple[str, int]) -> None:
        self._family = socket.AF_UNIX if isinstance(address, Path) else socket.AF_INET
        self._address = str(address) if isinstance(address, Path) else address

    def send(self, method: str, path: str, body: Any = None) -> bytes:
        """Send a request and return the raw response. Raises ConnectionError unless it is 2xx."""
        data = b"" if body is None else json.dumps(body).encode()
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
        )
        pieces = []
        with socket.socket(self._family) as sock:
            sock.settimeout(TIMEOUT)
            sock.connect(self._address)
            sock.sendall(head.encode() + data)
            while piece := sock.recv(262_144):
                pieces.append(piece)
        response = b"".join(pieces)
        if not response.startswith(b"HTTP/1.1 2"):
            status, _, rest = response.partition(b"\r\n")
            reason = (status + b": " + rest.partition(b"\r\n\r\n")[2])[:300]
            raise ConnectionError(f"{method} {path}: {reason.decode(errors='replace').strip()}")
        return response

    def get(self, path: str) -> Any:
        """Send a GET request and return its decoded JSON body."""
        return json.loads(self.read(path))

    def read(self, path: str) -> bytes:
        """Send a GET request and return its body."""
        head, _, body = self.send("GET", path).partition(b"\r\n\r\n")
        return _join_chunks(body) if b"chunked" in head.lower() else body


def _join_chunks(body: bytes) -> bytes:
    chunks = []
    while body:
        size, _, body = body.partition(b"\r\n")
        length = int(size, 16)
        chunks.append(body[:length])
        body = body[length + 2 :]
    return b"".join(chunks)
