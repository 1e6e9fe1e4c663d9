"""A server and a client that run in containers and test the network between them.

It uses only the standard library, because containers run it with this machine's Python.

``peer.py serve`` answers HTTP at port 80 and echoes UDP at port 9000, until one second after
SIGTERM. ``peer.py ask REQUEST...`` repeats the requests, and appends ``TIME REQUEST OUTCOME`` to
the file ``$ANSWERS`` for each. A request is ``http:NAME:PORT``, ``udp:NAME:PORT`` or ``name:NAME``.
"""

import http.client
import os
import signal
import socket
import socketserver
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

#: Timeout of a request in seconds.
PATIENCE = 3.0

#: Seconds between two requests.
PAUSE = 0.25

#: Seconds that the server keeps serving after SIGTERM.
LINGER = 1.0


def ask(question: str) -> str:
    """Send one request; returns ``ok``, or the error as one word."""
    kind, _, rest = question.partition(":")
    host, _, port = rest.partition(":")
    try:
        if kind == "name":
            socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
        elif kind == "udp":
            _echoed(host, int(port))
        else:
            _fetched(host, int(port))
    except (OSError, http.client.HTTPException) as exc:
        return "-".join(f"{type(exc).__name__} {exc}".split())
    return "ok"


def _fetched(host: str, port: int) -> None:
    connection = http.client.HTTPConnection(host, port, timeout=PATIENCE)
    try:
        connection.request("GET", "/")
        if connection.getresponse().read() != b"here":
            raise http.client.HTTPException("another server answered")
    finally:
        connection.close()


def _echoed(host: str, port: int) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(PATIENCE)
        sock.connect((host, port))
        sock.send(b"echo")
        sock.recv(16)


def ask_for_ever(path: str, questions: list[str]) -> None:
    """Send the requests in turn for ever, and append their outcomes to a file."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    while True:
        for question in questions:
            began = time.monotonic()
            outcome = ask(question)
            with open(path, "a") as notes:  # noqa: PTH123 - starts faster without pathlib
                notes.write(f"{began:.2f} {question} {outcome}\n")
            time.sleep(PAUSE)


class _Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:  # the name is the library's
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"here")

    def log_message(self, *_: object) -> None:
        """Suppress the access log."""


class _Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        data, sock = self.request
        sock.sendto(data, self.client_address)


def serve() -> None:
    """Serve HTTP and UDP until shortly after SIGTERM."""
    terminated = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: terminated.set())
    servers = (
        ThreadingHTTPServer(("", 80), _Page),
        socketserver.ThreadingUDPServer(("", 9000), _Echo),
    )
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()
    terminated.wait()
    time.sleep(LINGER)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve()
    else:
        ask_for_ever(os.environ["ANSWERS"], sys.argv[2:])
