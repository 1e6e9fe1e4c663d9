"""How the daemon and a successor talk to the relay: a table of ports, and a control socket."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

TABLE: Final = "relay.table"
RECORD: Final = "relay.json"
_SOCKET: Final = "relay.sock"

#: Request: use the table now. The answer is a JSON list of what the relay cannot do.
REFRESH: Final = b"refresh"

#: Request: send each listener and each UDP flow as a message, and accept no more clients.
HAND_OVER: Final = b"hand-over"

#: The largest message.
MESSAGE_SIZE: Final = 65_536


def new_socket() -> socket.socket:
    """A socket for either end."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def socket_file(directory: Path) -> Path:
    """The file of the control socket."""
    return directory / _SOCKET


@contextmanager
def socket_address(directory: Path) -> Iterator[str]:
    """A name of that file that fits the 107 bytes of a socket's address. Raises OSError."""
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{_SOCKET}"
    finally:
        os.close(descriptor)
