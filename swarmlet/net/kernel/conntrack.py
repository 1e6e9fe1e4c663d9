"""Connection tracking by netlink: lists and deletes flows, and counts the connections of tasks.

Not by the program ``conntrack``: it asks the kernel to walk its whole table for each address, which
takes ten milliseconds where the table has the usual quarter of a million buckets.
"""

import errno
import os
import socket
import struct
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.rtnetlink import SOCKET_TIMEOUT
from swarmlet.net.plan.constants import TABLE
from swarmlet.net.plan.netlink import (
    ERROR,
    MAX_DATAGRAM,
    NETFILTER,
    NetlinkMessage,
    encode_attribute,
    encode_request,
    encode_string,
    parse_attributes,
    parse_messages,
)

# --- flows --------------------------------------------------------------------------------------

# linux/netfilter/nfnetlink_conntrack.h, linux/netlink.h
_GET: Final = 1 << 8 | 1
_DELETE: Final = 1 << 8 | 2
_DONE: Final = 3
_ACK: Final = 4
_DUMP: Final = 0x300
_ORIGINAL: Final = 1
_REPLY: Final = 2
_MARK: Final = 8
_ID: Final = 12
_ZONE: Final = 18
_TUPLE_IP: Final = 1
_TUPLE_PROTOCOL: Final = 2
_IP_SOURCE: Final = 1
_IP_DESTINATION: Final = 2
_PROTOCOL_NUMBER: Final = 1
_SOURCE_PORT: Final = 2
_DESTINATION_PORT: Final = 3

#: struct nfgenmsg: family, version, resource.
_GENERAL: Final = struct.Struct("!BBH")

#: An element of a set of nftables (linux/netfilter/nf_tables.h).
GET_ELEMENT: Final = 10 << 8 | 13

_FLOW_COUNT: Final = Path("/proc/sys/net/netfilter/nf_conntrack_count")


class Flow(NamedTuple):
    """A flow that was redirected, or one of UDP. ``key`` is how the kernel knows it.

    ``client`` asked for ``port`` of ``server``; ``reply_address`` is who answers, from
    ``reply_port``, to the address that it takes for the client's (``seen_client``).
    """

    protocol: int
    client: str
    server: str
    port: int
    reply_address: str
    reply_port: int
    seen_client: str
    mark: int
    key: bytes

    @property
    def redirected(self) -> bool:
        """Whether somebody else answers than was asked."""
        return self.reply_address != self.server


async def delete_flows(commands: CommandRunner, stale: Callable[[Flow], bool]) -> int:
    """Delete the flows that are ``stale``, of those that a :class:`Flow` can be; return how many.

    The kernel chooses a backend when a flow begins, and a busy UDP client's flow never ends. The
    next packet of a flow that was deleted begins a new one.
    """
    return await trio.to_thread.run_sync(_forget, stale, limiter=commands.limiter)


@contextmanager
def conntrack_socket(purpose: str = "connection tracking") -> Iterator[socket.socket]:
    """A socket to the kernel's netfilter; what fails there is a ForwardingFailed."""
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER) as sock:
            sock.settimeout(SOCKET_TIMEOUT)
            yield sock
    except OSError as exc:
        raise ForwardingFailed(purpose, str(exc)) from exc


async def set_members(commands: CommandRunner, name: str, addresses: Collection[str]) -> set[str]:
    """The addresses, of these, that a set of our table holds. Raises ForwardingFailed."""
    if not addresses:
        return set()
    return await trio.to_thread.run_sync(_members, name, addresses, limiter=commands.limiter)


def _members(name: str, addresses: Collection[str]) -> set[str]:
    subject = encode_string(1, TABLE) + encode_string(2, name)
    with conntrack_socket() as sock:
        return {address for address in addresses if _is_in_set(sock, subject, address)}


def _is_in_set(sock: socket.socket, subject: bytes, address: str) -> bool:
    key = encode_attribute(1, encode_attribute(1, socket.inet_aton(address)), nested=True)
    elements = encode_attribute(3, encode_attribute(1, key, nested=True), nested=True)
    _send_request(sock, GET_ELEMENT, 0, subject + elements)
    (answer,) = parse_messages(sock.recv(MAX_DATAGRAM))
    if answer.kind != ERROR:
        return True
    _raise_unless_missing(answer)
    return False


def dump_flows(sock: socket.socket, containing: bytes = b"") -> Iterator[dict[int, bytes]]:
    """The attributes of each IPv4 flow whose message has these bytes. Raises OSError."""
    with suppress(OSError):
        if int(_FLOW_COUNT.read_bytes()) == 0:  # a dump visits every bucket even then
            return iter(())
    return (dict(parse_attributes(body)) for body in dump(sock, _GET) if containing in body)


def dump(sock: socket.socket, kind: int, subject: bytes = b"") -> Iterator[bytes]:
    """The encoded attributes of each message of a dump. Raises OSError."""
    _send_request(sock, kind, _DUMP, subject)
    while True:
        for message in parse_messages(sock.recv(MAX_DATAGRAM)):
            if message.kind == _DONE:
                return
            if message.kind == ERROR:
                raise OSError(message.errno, os.strerror(message.errno))
            yield message.body[_GENERAL.size :]


def reply_source(entry: dict[int, bytes]) -> bytes:
    """The address that a flow's replies come from, 4 bytes; b"" for another family."""
    reply = dict(parse_attributes(entry.get(_REPLY, b"")))
    address = dict(parse_attributes(reply.get(_TUPLE_IP, b""))).get(_IP_SOURCE, b"")
    return address if len(address) == 4 else b""


def original_tuple(entry: dict[int, bytes]) -> tuple[bytes, int, bytes, int]:
    """Who began a flow, and whom it asked: addresses of 4 bytes, each with its port."""
    original = dict(parse_attributes(entry[_ORIGINAL]))
    addresses = dict(parse_attributes(original[_TUPLE_IP]))
    ports = dict(parse_attributes(original[_TUPLE_PROTOCOL]))
    source, destination = (
        int.from_bytes(ports[kind], "big") for kind in (_SOURCE_PORT, _DESTINATION_PORT)
    )
    return addresses[_IP_SOURCE], source, addresses[_IP_DESTINATION], destination


def _forget(stale: Callable[[Flow], bool]) -> int:
    with conntrack_socket() as sock:
        # A new connection from the same port replaces a closed one, often under the same
        # identifier. If that happened after the dump, the deletion would hit the new one.
        entries = (entry for entry in dump_flows(sock) if _tcp_state(entry) != _TIME_WAIT)
        stale_flows = [flow for flow in filter(None, map(_flow, entries)) if stale(flow)]
        for flow in stale_flows:
            request(sock, _DELETE, flow.key)
        return len(stale_flows)


def _send_request(
    sock: socket.socket, kind: int, flags: int, body: bytes, resource: int = 0
) -> None:
    sock.send(encode_request(kind, flags, _GENERAL.pack(socket.AF_INET, 0, resource) + body))


def request(sock: socket.socket, kind: int, body: bytes, *, resource: int = 0) -> None:
    """Send a request and read its acknowledgement. Raises OSError."""
    _send_request(sock, kind, _ACK, body, resource)
    for message in parse_messages(sock.recv(MAX_DATAGRAM)):
        if message.kind == ERROR:
            # It may have ended by itself meanwhile.
            _raise_unless_missing(message)


def _raise_unless_missing(message: NetlinkMessage) -> None:
    if message.errno not in {0, errno.ENOENT}:
        raise OSError(message.errno, os.strerror(message.errno))


def _flow(entry: dict[int, bytes]) -> Flow | None:
    """A flow, if it is of UDP or was redirected."""
    original = dict(parse_attributes(entry.get(_ORIGINAL, b"")))
    addresses = dict(parse_attributes(original.get(_TUPLE_IP, b"")))
    transport = dict(parse_attributes(original.get(_TUPLE_PROTOCOL, b"")))
    protocol = int.from_bytes(transport.get(_PROTOCOL_NUMBER, b""), "big")
    server, answers = addresses.get(_IP_DESTINATION, b""), reply_source(entry)
    if not answers or (server == answers and protocol != socket.IPPROTO_UDP):
        return None
    reply = dict(parse_attributes(entry[_REPLY]))
    answering = dict(parse_attributes(reply.get(_TUPLE_PROTOCOL, b"")))
    key = encode_attribute(_ORIGINAL, entry[_ORIGINAL], nested=True)
    for kind in (_ID, _ZONE):
        if kind in entry:
            key += encode_attribute(kind, entry[kind])
    return Flow(
        protocol=protocol,
        client=socket.inet_ntoa(addresses[_IP_SOURCE]),
        server=socket.inet_ntoa(server),
        port=int.from_bytes(transport.get(_DESTINATION_PORT, b""), "big"),
        reply_address=socket.inet_ntoa(answers),
        reply_port=int.from_bytes(answering.get(_SOURCE_PORT, b""), "big"),
        seen_client=socket.inet_ntoa(dict(parse_attributes(reply[_TUPLE_IP]))[_IP_DESTINATION]),
        mark=int.from_bytes(entry.get(_MARK, b""), "big"),
        key=key,
    )


# --- connections of tasks -----------------------------------------------------------------------
# How many TCP connections tasks have, and whether clients still use them: by connection tracking.
#
# Every packet of a task passes its node's IP layer, so that node's table has all of its
# connections, whichever way they came in.

# linux/netfilter/nfnetlink_conntrack.h, linux/netfilter/nf_conntrack_tcp.h
_PROTOCOL_INFO: Final = 4
_TIMEOUT: Final = 7
_TCP: Final = 1
_STATE: Final = 1
_ESTABLISHED: Final = 3
_TIME_WAIT: Final = 7

#: Seconds without a packet after which a connection is idle. A client that is slow now and then
#: must not be taken for one that left.
QUIET: Final = 3

#: Seconds that the kernel remembers a connection from its last packet on: one whose data was
#: acknowledged, and one whose was not.
_REMEMBERED: Final = tuple(
    Path("/proc/sys/net/netfilter", f"nf_conntrack_tcp_timeout_{name}")
    for name in ("established", "unacknowledged")
)


class ConnectionCounts(NamedTuple):
    """Established connections to a task, and how many of them are not idle."""

    open: int = 0
    busy: int = 0


async def count_connections(
    commands: CommandRunner, addresses: Collection[str]
) -> dict[str, ConnectionCounts]:
    """Those to each of ``addresses``. Raises ForwardingFailed."""
    return await trio.to_thread.run_sync(_count, addresses, limiter=commands.reading)


def _count(addresses: Collection[str]) -> dict[str, ConnectionCounts]:
    by_packed = {socket.inet_aton(address): address for address in addresses}
    counts = dict.fromkeys(addresses, ConnectionCounts())
    with conntrack_socket() as sock:
        # In whole seconds, rounded down: the full time only in the tick of the last packet.
        fresh = {int(path.read_bytes()) - n for path in _REMEMBERED for n in range(QUIET + 1)}
        # Most flows of a busy host are closed, and to parse one costs more than to search it.
        for entry in dump_flows(sock, encode_attribute(_STATE, bytes([_ESTABLISHED]))):
            address = by_packed.get(reply_source(entry))
            if address is not None and is_established(entry):
                is_active = int.from_bytes(entry.get(_TIMEOUT, b""), "big") in fresh
                number, busy = counts[address]
                counts[address] = ConnectionCounts(number + 1, busy + is_active)
    return counts


def is_established(entry: dict[int, bytes]) -> bool:
    """Whether a flow is an open TCP connection."""
    return _tcp_state(entry) == _ESTABLISHED


def _tcp_state(entry: dict[int, bytes]) -> int:
    info = dict(parse_attributes(entry.get(_PROTOCOL_INFO, b"")))
    return int.from_bytes(dict(parse_attributes(info.get(_TCP, b""))).get(_STATE, b""), "big")
