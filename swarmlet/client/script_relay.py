"""A local socket for Docker's client, which leads to a manager by whatever way a context has."""

import json
import socket
import threading
from contextlib import suppress
from select import select

from swarmlet.client.api import Client
from swarmlet.client.duplex import CHUNK, DuplexStream
from swarmlet.errors import SwarmletError
from swarmlet.model.scripts import BEGIN_SCRIPT


def serve(listener: socket.socket, client: Client) -> None:
    """Relay each connection as a script's, until the listener is closed."""
    with suppress(OSError):
        while True:
            local, _ = listener.accept()
            threading.Thread(target=_serve_one, args=(local, client), daemon=True).start()


def _serve_one(local: socket.socket, client: Client) -> None:
    with local, suppress(OSError):
        try:
            with client.connection_after(BEGIN_SCRIPT.path) as remote:
                _relay(DuplexStream(local), remote)
        except SwarmletError as error:
            local.recv(CHUNK)  # a client ignores an answer that comes before its request
            local.sendall(
                b"HTTP/1.0 503 Service Unavailable\r\nContent-Type: application/json\r\n\r\n"
                + json.dumps({"message": error.message}).encode()
            )


def _relay(local: DuplexStream, remote: DuplexStream) -> None:
    """Copy both ways until the daemon has ended. The end of the input is passed on."""
    takes_input = True
    while local.unsent or not remote.at_eof:
        # A side is read only when the other has taken all, or a dump would pile up in memory.
        sources = [] if local.unsent else [remote]
        if takes_input and not remote.unsent:
            sources.append(local)
        readable, writable, _ = select(sources, [s for s in (local, remote) if s.unsent], [])
        if remote in readable:
            remote.receive()
            local.write(remote.read_buffered())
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
