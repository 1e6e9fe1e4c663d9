"""Requests by the routing socket: many routes at once, route lookups, numbers of namespaces."""

import functools
import os
import socket
import struct
import sys
from collections.abc import Sequence
from typing import Final

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.netlink import (
    HEADER,
    RouteType,
    encode_attribute,
    encode_route_query,
    encode_routes,
    parse_attributes,
    parse_messages,
    parse_route_type,
)
from swarmlet.runtime.pacing import run_paced

# --- routes -------------------------------------------------------------------------------------

# linux/netlink.h, asm-generic/socket.h
_SO_SNDBUFFORCE: Final = 32
_SO_RCVBUFFORCE: Final = 33
_ERROR: Final = 2
_DATAGRAM: Final = 65_536

#: Bytes that the kernel may need for a refusal.
_REFUSAL: Final = 1024


async def apply_routes(commands: CommandRunner, lines: Sequence[str]) -> list[str] | None:
    """Do what lines for ``ip`` or ``bridge`` say, each whatever becomes of the others.

    Returns those that failed, and why; None, and nothing is done, if some need the program.
    """
    change = functools.partial(_change, commands.port, lines)
    return await trio.to_thread.run_sync(run_paced, change, limiter=commands.limiter)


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


# --- namespaces ---------------------------------------------------------------------------------
# The numbers by which this network namespace knows others, asked of the kernel.
#
# The end of a veth pair that is here bears the number of the namespace that the other one is in.

# linux/rtnetlink.h, linux/net_namespace.h
_NETLINK_ROUTE: Final = 0
_NEW_NUMBER: Final = 88
_GET_NUMBER: Final = 90
_REQUEST: Final = 1
_NUMBER: Final = 1
_DESCRIPTOR: Final = 3
#: struct rtgenmsg, padded to where attributes begin.
_GENERAL: Final = struct.pack("=Bxxx", socket.AF_UNSPEC)
_SIGNED: Final = struct.Struct("=i")

_SOCKET_TIMEOUT: Final = 10.0

#: Of a namespace to which no link of this one leads.
UNKNOWN_NAMESPACE: Final = -1


async def namespace_ids(commands: CommandRunner, descriptors: Sequence[int]) -> list[int]:
    """The number of each namespace, of which an open file is given, or :data:`UNKNOWN_NAMESPACE`.

    It means that namespace for as long as the file is open. Raises ForwardingFailed.
    """
    return await trio.to_thread.run_sync(_query_ids, descriptors, limiter=commands.reading)


def _query_ids(descriptors: Sequence[int]) -> list[int]:
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_ROUTE) as sock:
            sock.settimeout(_SOCKET_TIMEOUT)
            return [_number(sock, descriptor) for descriptor in descriptors]
    except OSError as exc:
        raise ForwardingFailed("numbers of network namespaces", str(exc)) from exc


def _number(sock: socket.socket, descriptor: int) -> int:
    body = _GENERAL + encode_attribute(_DESCRIPTOR, _SIGNED.pack(descriptor))
    sock.send(HEADER.pack(HEADER.size + len(body), _GET_NUMBER, _REQUEST, 0, 0) + body)
    for kind, _, payload in parse_messages(sock.recv(65_536)):
        if kind == _NEW_NUMBER:
            number = dict(parse_attributes(payload[len(_GENERAL) :])).get(_NUMBER, b"")
            return (
                int(_SIGNED.unpack(number)[0]) if len(number) == _SIGNED.size else UNKNOWN_NAMESPACE
            )
    return UNKNOWN_NAMESPACE
