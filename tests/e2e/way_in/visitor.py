"""A visitor who knows only the site's name. Unlike a browser, it never tries a request again."""

import socket
import ssl
import threading
import time
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple, Self

from tests.e2e.way_in.name_server import NameServer

#: Seconds between two requests.
PAUSE = 0.1


class Request(NamedTuple):
    """The times of a request and its connection, and why it failed, if it did."""

    connected: float
    began: float
    ended: float
    error: str


class Visitor(threading.Thread):
    """Sends requests by HTTPS during a ``with`` block, on kept connections or on new ones."""

    def __init__(
        self, site: str, names: NameServer, tls: ssl.SSLContext, *, keep: bool, patience: float
    ) -> None:
        super().__init__()
        self.requests: list[Request] = []
        self._site = site
        self._names = names
        self._tls = tls
        self._keep = keep
        self._patience = patience
        self._http = HTTPConnection(site)
        self._addresses: list[str] = []
        self._expiry = 0.0
        self._ended = threading.Event()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        assert self.is_alive(), "the visitor crashed"
        self._ended.set()
        self.join()
        self._http.close()

    @property
    def failures(self) -> list[Request]:
        return [request for request in self.requests if request.error]

    def is_served_since(self, moment: float) -> bool:
        """Whether the last requests all succeeded, and were enough to reach each node."""
        last = self.requests[-20:]
        return len(last) == 20 and all(r.began > moment and not r.error for r in last)

    def run(self) -> None:
        connected = 0.0
        while not self._ended.wait(PAUSE):
            began = time.monotonic()
            try:
                if self._http.sock is None:
                    connected = began
                    self._connect()
                self._http.request("GET", "/")
                answer = self._http.getresponse()
                error = "" if answer.read() == b"page\n" else f"status {answer.status}"
            except (OSError, HTTPException) as exc:
                error = repr(exc)
            self.requests.append(Request(connected, began, time.monotonic(), error))
            if error or not self._keep:
                self._http.close()

    def _connect(self) -> None:
        """Take the name's addresses in turn, and remember them for their whole TTL."""
        if time.monotonic() >= self._expiry:
            records = self._names.records(self._site)
            if not records:
                raise OSError("the name has no address")
            self._addresses = list(records)
            self._expiry = time.monotonic() + min(records.values())
        address = self._addresses[len(self.requests) % len(self._addresses)]
        with socket.create_connection((address, 443), self._patience) as plain:
            self._http.sock = self._tls.wrap_socket(plain, server_hostname=self._site)
