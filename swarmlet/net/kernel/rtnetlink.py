"""Requests on the netlink routing socket: batches of routes, route lookups, namespace ids."""

import contextlib
import functools
import socket
import struct
from collections.abc import Generator, Sequence
from typing import Final

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.plan.links import LinkCommand
from swarmlet.net.plan.netlink import (
    DONE,
    ERROR,
    HEADER,
    MAX_DATAGRAM,
    RouteType,
    encode_attribute,
    encode_link_commands,
    encode_request,
    encode_route_dump,
    encode_route_query,
    parse_attributes,
    parse_foreign_gateways,
    parse_messages,
    parse_route_type,
)
from swarmlet.runtime.pacing import run_paced

# asm-generic/socket.h
_SO_SNDBUFFORCE: Final = 32
SO_RCVBUFFORCE: Final = 33

#: The bytes of receive buffer that one error message may need.
_ERROR_SIZE: Final = 1024

# linux/rtnetlink.h, linux/net_namespace.h
_NEW_NSID: Final = 88
_GET_NSID: Final = 90
_NSID: Final = 1
_DESCRIPTOR: Final = 3
#: struct rtgenmsg, padded to the first attribute.
_GENERAL: Final = struct.pack("=Bxxx", socket.AF_UNSPEC)
_SIGNED: Final = struct.Struct("=i")

SOCKET_TIMEOUT: Final = 10.0

#: The id of a namespace that has no link to this one.
UNKNOWN_NAMESPACE: Final = -1


def send_batch(sock: socket.socket, batch: bytes) -> list[tuple[int, int]]:
    """Send messages on a non-blocking socket; return each error's sequence and error number.

    The kernel has answered all messages when ``send`` returns. Raises OSError.
    """
    sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 2 * len(batch))
    sock.send(batch)
    errors: list[tuple[int, int]] = []
    with contextlib.suppress(BlockingIOError):
        while True:
            errors += (
                (HEADER.unpack_from(message.body, 4)[3], message.errno)
                for message in parse_messages(sock.recv(MAX_DATAGRAM))
                if message.kind == ERROR
            )
    return errors


async def apply(
    runner: CommandRunner, commands: Sequence[LinkCommand]
) -> list[tuple[int, int]] | None:
    """Execute commands, also after one fails; return the index and error number of each failure.

    Returns None if the commands must be given to ``ip`` or ``bridge`` instead.
    """
    send = functools.partial(_send_commands, runner.port, commands)
    return await trio.to_thread.run_sync(run_paced, send, limiter=runner.limiter)


def _send_commands(port: int, commands: Sequence[LinkCommand]) -> list[tuple[int, int]] | None:
    # Commands may be repeated, and ``ip`` has better error messages.
    with contextlib.suppress(OSError):
        if batch := encode_link_commands(commands, socket.if_nametoindex):
            with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK) as sock:
                sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, _ERROR_SIZE * len(commands))
                sock.bind((port, 0))
                return send_batch(sock, batch)
    return None


def lookup_route_type(address: str) -> RouteType:
    """Look up in the routing table whether an address is local or remote. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as sock:
        sock.send(encode_route_query(address))
        return parse_route_type(sock.recv(MAX_DATAGRAM))


def foreign_gateways() -> Generator[str]:
    """The IPv4 gateway of each route in all tables, except swarmlet's own. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as sock:
        sock.settimeout(SOCKET_TIMEOUT)
        sock.send(encode_route_dump())
        while True:
            for message in parse_messages(sock.recv(MAX_DATAGRAM)):
                if message.kind in {DONE, ERROR}:
                    return
                yield from parse_foreign_gateways(message.body)


async def namespace_ids(runner: CommandRunner, descriptors: Sequence[int]) -> list[int]:
    """The id of each open network namespace, as a veth's ``link_netnsid`` has it.

    An id is valid while its file is open, and may be UNKNOWN_NAMESPACE. Raises ForwardingFailed.
    """
    return await trio.to_thread.run_sync(_query_ids, descriptors, limiter=runner.reading)


def _query_ids(descriptors: Sequence[int]) -> list[int]:
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as sock:
            sock.settimeout(SOCKET_TIMEOUT)
            return [_query_id(sock, descriptor) for descriptor in descriptors]
    except OSError as exc:
        raise ForwardingFailed("numbers of network namespaces", str(exc)) from exc


def _query_id(sock: socket.socket, descriptor: int) -> int:
    body = _GENERAL + encode_attribute(_DESCRIPTOR, _SIGNED.pack(descriptor))
    sock.send(encode_request(_GET_NSID, 0, body))
    for kind, _, payload in parse_messages(sock.recv(MAX_DATAGRAM)):
        nsid = dict(parse_attributes(payload[len(_GENERAL) :])).get(_NSID, b"")
        if kind == _NEW_NSID and len(nsid) == _SIGNED.size:
            return int(_SIGNED.unpack(nsid)[0])
    return UNKNOWN_NAMESPACE
