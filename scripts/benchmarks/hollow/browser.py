"""The process of a browser's tab. It logs in and receives views like the page, but draws none."""

import http.client
import json
import socket
import ssl
import threading
import time
from typing import Final

from scripts.benchmarks.hollow import remote
from wsproto import ConnectionType, WSConnection, events

TIMEOUT: Final = 120.0


class Tab:
    """The benchmark's remote interface to one tab."""

    def log_in(self, address: str, code: str) -> None:
        """Exchange a link's code for a session."""
        # The manager's certificate is of the cluster's own CA, and nothing leaves this network.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        self._context = context
        self._address = address
        origin = f"https://{address}"
        connection = http.client.HTTPSConnection(address, timeout=TIMEOUT, context=context)
        headers = {"Origin": origin, "Swarmlet-Key": "none"}
        connection.request("POST", "/api/login", json.dumps({"code": code}), headers)
        response = connection.getresponse()
        self._key = json.load(response)["key"]
        cookie = response.headers["Set-Cookie"].partition(";")[0]
        self._credentials = [(b"Origin", origin.encode()), (b"Cookie", cookie.encode())]
        connection.close()
        self._connect()

    def _connect(self) -> None:
        host, _, port = self._address.partition(":")
        plain = socket.create_connection((host, int(port)), TIMEOUT)
        self._socket = self._context.wrap_socket(plain)
        self._protocol = WSConnection(ConnectionType.CLIENT)
        self._send(events.Request(self._address, "/api/live", extra_headers=self._credentials))
        while not isinstance(self._next_event(), events.AcceptConnection):
            pass
        self._send(events.TextMessage(self._key))

    def show(self, path: str) -> int:
        """Go to a view, and wait for it; returns the bytes that have arrived."""
        try:
            return self._go_to(path)
        except ConnectionError:  # a busy manager ends a tab that it has no data for in time
            self._connect()
            return self._go_to(path)

    def _go_to(self, path: str) -> int:
        self._send(events.TextMessage(path))
        received = 0
        while True:
            text = self._next_message()
            received += len(text.encode())
            message = json.loads(text)
            if message.get("address") == path and message.get("html"):
                return received

    def watch(self, seconds: float) -> int:
        """Stay at the view; returns the bytes that have arrived."""
        received = 0
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            received += len(self._next_message().encode())
        return received

    def _send(self, event: events.Event) -> None:
        self._socket.sendall(self._protocol.send(event))

    def _next_event(self) -> events.Event:
        while (event := next(self._protocol.events(), None)) is None:
            self._protocol.receive_data(self._socket.recv(65_536) or None)
        return event

    def _next_message(self) -> str:
        pieces = []
        while isinstance(event := self._next_event(), events.TextMessage):
            pieces.append(event.data)
            if event.message_finished:
                return "".join(pieces)
        raise ConnectionError(f"the manager has ended the connection: {event}")


if __name__ == "__main__":
    tab = Tab()
    remote.serve(lambda method, *args: getattr(tab, method)(*args))
    threading.Event().wait()
