"""The relay's interface to the daemon and to its successor: port table and control socket."""

import socket
from typing import Final

TABLE: Final = "relay.table"
RECORD: Final = "relay.json"
SOCKET: Final = "relay.sock"

#: Request: reload the table. The answer is a JSON list of problems.
REFRESH: Final = b"refresh"

#: Request: send each listener and each UDP flow as a message, and accept no more clients.
HAND_OVER: Final = b"hand-over"

#: The largest message.
MESSAGE_SIZE: Final = 65_536


def new_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
