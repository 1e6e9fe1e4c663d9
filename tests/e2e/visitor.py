"""A web client that counts what fails: ``python -m tests.e2e.visitor HOST:PORT…``.

It is a separate program, so that it can run in any network namespace. Each address gets two
clients: one reuses its connection, and one connects for every request. When standard input closes,
it prints its counts as one line of JSON. Failures have a UTC time, to match the daemons' logs.
"""

import datetime as dt
import json
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Any, Final, Self

#: Seconds between two requests of one client.
PAUSE: Final = 0.02
PATIENCE: Final = 10.0

CONTENT_LENGTH: Final = re.compile(rb"content-length: *(\d+)")


class Visitors:
    """Runs the web client during a ``with`` block, then has its count and its failures."""

    def __init__(self, argv: Sequence[str], *places: str) -> None:
        """Start the client; ``argv`` is a command prefix that enters a network namespace."""
        self.answered = 0
        self.failures: list[str] = []
        self._process: subprocess.Popen[bytes] = subprocess.Popen(
            [*argv, sys.executable, "-m", "tests.e2e.visitor", *places],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        output = self._process.communicate(timeout=60)[0]
        result: dict[str, Any] = json.loads(output)
        self.answered, self.failures = result["answered"], result["failures"]


def request(connection: socket.socket) -> bool:
    """Send a request; returns whether the server closes the connection. Raises OSError.

    http.client would take more processor time than the whole cluster under test.
    """
    connection.sendall(b"GET / HTTP/1.1\r\nHost: visited\r\n\r\n")
    answer = b""
    while True:
        piece = connection.recv(65_536)
        answer += piece
        head, _, body = answer.lower().partition(b"\r\n\r\n")
        length = CONTENT_LENGTH.search(head)
        complete = body and (len(body) >= int(length[1]) if length else not piece)
        if complete and head.split()[1] == b"200":
            return not piece or head.startswith(b"http/1.0") or b"connection: close" in head
        if complete or not piece:
            raise ConnectionError(f"the answer is {answer[:80]!r}")


class Client(threading.Thread):
    """A thread that sends requests to one address until ``stop`` is set."""

    def __init__(self, place: str, stop: threading.Event, *, keep: bool) -> None:
        super().__init__()
        self.answered = 0
        self.failures: list[str] = []
        self._place, self._stop_now, self._keep = place, stop, keep

    def run(self) -> None:
        """Send requests, and reconnect after each close or failure."""
        host, _, port = self._place.rpartition(":")
        way = "kept" if self._keep else "new"
        while not self._stop_now.wait(PAUSE):
            try:
                with socket.socket() as connection:
                    connection.settimeout(PATIENCE)
                    connection.connect((host, int(port)))
                    self._use(connection)
            except OSError as exc:
                at = dt.datetime.now(dt.UTC).time().isoformat("milliseconds")
                self.failures.append(f"{at} {self._place} {way} {exc!r}, after {self.answered}")

    def _use(self, connection: socket.socket) -> None:
        while True:
            ended = request(connection)
            self.answered += 1
            if ended or not self._keep or self._stop_now.wait(PAUSE):
                return


def main() -> None:
    """Run until standard input ends."""
    stop = threading.Event()
    clients = [Client(place, stop, keep=keep) for place in sys.argv[1:] for keep in (True, False)]
    for client in clients:
        client.start()
    sys.stdin.read()
    stop.set()
    for client in clients:
        client.join()
    result = {
        "answered": min(client.answered for client in clients),
        "failures": [failure for client in clients for failure in client.failures],
    }
    sys.stdout.write(json.dumps(result) + "\n")


if __name__ == "__main__":
    main()
