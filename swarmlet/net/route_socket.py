"""Routes without the program ``ip``: many at once are put to the kernel; where an address leads."""

import os
import socket
import sys
from collections.abc import Sequence
from typing import Final

import trio

from swarmlet.net.commands import CommandRunner
from swarmlet.net.netlink import HEADER, parse_messages
from swarmlet.net.route_messages import (
    RouteType,
    encode_route_query,
    encode_routes,
    parse_route_type,
)

# linux/netlink.h, asm-generic/socket.h
_SO_SNDBUFFORCE: Final = 32
_SO_RCVBUFFORCE: Final = 33
_ERROR: Final = 2
_DATAGRAM: Final = 65_536

#: Bytes that the kernel may need for a refusal.
_REFUSAL: Final = 1024


async def apply_routes(commands: CommandRunner, lines: Sequence[str]) -> list[str] | None:
    """Do what lines for ``ip -batch`` say, each whatever becomes of the others.

    Returns those that failed, and why; None, and nothing is done, if some are for ``ip`` itself.
    """
    return await trio.to_thread.run_sync(_change, commands.port, lines, limiter=commands.limiter)


def _change(port: int, lines: Sequence[str]) -> list[str] | None:
    try:
        requests = encode_routes(lines, socket.if_nametoindex)
        if requests is None:
            return None
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK) as sock:
            sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 2 * len(requests))
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _REFUSAL * len(lines))
            sock.bind((port, 0))
            sock.send(requests)
            return [f"{lines[number]}: {reason}" for number, reason in _refusals(sock)]
    except OSError:
        # All of it may be said again, and ``ip`` has better words for what is wrong.
        return None


def lookup_route_type(address: str) -> RouteType:
    """What an address is to this host, as its routes say. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as sock:
        sock.send(encode_route_query(address))
        return parse_route_type(sock.recv(_DATAGRAM))


def _refusals(sock: socket.socket) -> list[tuple[int, str]]:
    """Which messages the kernel refused, by number: it has answered when sending returns."""
    errors: list[tuple[int, str]] = []
    while True:
        try:
            datagram = sock.recv(_DATAGRAM)
        except BlockingIOError:
            return errors
        for message in parse_messages(datagram):
            if message.kind == _ERROR:
                code = -int.from_bytes(message.body[:4], sys.byteorder, signed=True)
                _, _, _, number, _ = HEADER.unpack_from(message.body, 4)
                errors.append((number, os.strerror(code)))
