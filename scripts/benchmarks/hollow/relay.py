"""A socket between commands and a daemon, which counts their requests and the bytes of answers."""

import re
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_REQUEST_LINE: Final = re.compile(rb"([A-Z]+ \S+) HTTP/1\.1\r\n")


class CountingRelay:
    """Passes connections on to the socket that ``daemon`` returns. See :meth:`listen`."""

    def __init__(self, daemon: Callable[[], str]) -> None:
        self._daemon = daemon
        #: The method and the target of each request.
        self.requests: list[str] = []
        self._answer_sizes: list[int] = []

    @property
    def received(self) -> int:
        """The bytes that the daemon has sent."""
        return sum(self._answer_sizes)

    def reset(self) -> None:
        self.requests.clear()
        self._answer_sizes.clear()

    @contextmanager
    def listen(self, path: Path) -> Iterator[None]:
        """Serve at a path for the length of a ``with`` block."""
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            listener.listen()
            threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
            try:
                yield
            finally:
                listener.shutdown(socket.SHUT_RDWR)  # a close would not end the accept

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, socket.socket(socket.AF_UNIX) as daemon:
            daemon.connect(self._daemon())
            sender = threading.Thread(
                target=_copy, args=(client, daemon, self._note_request), daemon=True
            )
            sender.start()
            _copy(daemon, client, lambda data: self._answer_sizes.append(len(data)))
            sender.join()

    def _note_request(self, data: bytes) -> None:
        if line := _REQUEST_LINE.match(data):
            self.requests.append(line[1].decode())


def _copy(source: socket.socket, target: socket.socket, note: Callable[[bytes], None]) -> None:
    with suppress(OSError):
        while data := source.recv(262_144):
            note(data)
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
