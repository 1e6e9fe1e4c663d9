"""Aborts another program's attempts to connect, by netlink (sock_diag(7))."""

import errno
import os
import socket
import struct
from collections.abc import Container, Iterator
from typing import Final

from swarmlet.net.kernel.rtnetlink import SOCKET_TIMEOUT
from swarmlet.net.plan.netlink import ERROR, MAX_DATAGRAM, encode_request, parse_messages

# linux/netlink.h, linux/sock_diag.h, net/tcp_states.h
_SOCK_DIAG: Final = 4
_DONE: Final = 3
_ACK: Final = 4
_DUMP: Final = 0x300
_LIST: Final = 20
_DESTROY: Final = 21
_SYN_SENT: Final = 2

#: struct inet_diag_req_v2: family, protocol, a bit for each state, and a socket's identity.
_REQUEST: Final = struct.Struct("=BBxxI48s")
#: From struct inet_diag_msg: the socket's identity, and its owner.
_LISTED: Final = struct.Struct("=4x48s12xI")
#: The peer's address in a socket's identity.
_PEER: Final = slice(20, 24)


def abort_attempts(uid: int, addresses: Container[str]) -> None:
    """Make a user's unanswered TCP connections to these addresses fail. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _SOCK_DIAG) as sock:
        sock.settimeout(SOCKET_TIMEOUT)
        for identity, owner in list(_attempts(sock)):
            if owner == uid and socket.inet_ntoa(identity[_PEER]) in addresses:
                _abort(sock, identity)


def _send(sock: socket.socket, kind: int, flags: int, identity: bytes = b"") -> None:
    body = _REQUEST.pack(socket.AF_INET, socket.IPPROTO_TCP, 1 << _SYN_SENT, identity)
    sock.send(encode_request(kind, flags, body))


def _attempts(sock: socket.socket) -> Iterator[tuple[bytes, int]]:
    """The identity and the owner of each socket that waits for the answer to its first packet."""
    _send(sock, _LIST, _DUMP)
    while True:
        for message in parse_messages(sock.recv(MAX_DATAGRAM)):
            if message.kind == _DONE:
                return
            if message.kind == ERROR:
                raise OSError(message.errno, os.strerror(message.errno))
            yield _LISTED.unpack_from(message.body)


def _abort(sock: socket.socket, identity: bytes) -> None:
    _send(sock, _DESTROY, _ACK, identity)
    (answer,) = parse_messages(sock.recv(MAX_DATAGRAM))
    if answer.errno not in {0, errno.ENOENT}:  # the socket may have been closed meanwhile
        raise OSError(answer.errno, os.strerror(answer.errno))
