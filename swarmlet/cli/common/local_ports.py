"""Finds a server on this machine before a command listens at its port."""

import errno
import os
import socket
from typing import Final

#: Seconds for a connection. Loopback answers at once, unless a firewall drops the packet.
_TIMEOUT: Final = 1.0


def require_no_server(address: str, port: int) -> None:
    """Raise OSError, as binding a used port does, if a server answers at a loopback address.

    Binding alone does not show every server. macOS allows a socket at 127.0.0.1 beside one that
    listens at all addresses, and the new socket would then get that server's clients.
    """
    if not port:
        return  # the system chooses a free one
    try:
        socket.create_connection((address, port), _TIMEOUT).close()
    except OSError:
        return
    raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
