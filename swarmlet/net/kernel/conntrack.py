"""Connection tracking by netlink: lists and deletes flows, and counts the connections of tasks.

Not by the program ``conntrack``: it asks the kernel to walk its whole table for each address, which
takes ten milliseconds where the table has the usual quarter of a million buckets.
"""

import errno
import os
import socket
import struct
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.rtnetlink import SOCKET_TIMEOUT
from swarmlet.net.plan.constants import CHECK, TABLE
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
from swarmlet.net.plan.nft_messages import encode_name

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
_TUPLE_ZONE: Final = 3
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
    """A conntrack entry of a UDP or DNATed flow. ``key`` identifies it to the kernel.

    ``client`` sent to ``server`` and ``port``. Replies come from ``reply_address`` and
    ``reply_port``, and go to ``seen_client``.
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
        """Whether the flow's destination was translated."""
        return self.reply_address != self.server


class ConnectionTuple(NamedTuple):
    """The packed IPv4 addresses and the ports of a TCP connection."""

    client: bytes
    client_port: int
    server: bytes
    server_port: int


async def delete_flows(commands: CommandRunner, stale: Callable[[Flow], bool]) -> None:
    """Delete the UDP and redirected flows for which ``stale`` is true.

    The next packet of a deleted flow begins a new one, and gets a backend again.
    """
    await trio.to_thread.run_sync(_delete_flows, stale, limiter=commands.limiter)


@contextmanager
def conntrack_socket(purpose: str = "connection tracking") -> Iterator[socket.socket]:
    """Open a netfilter netlink socket. An OSError in the block becomes ForwardingFailed."""
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER) as sock:
            sock.settimeout(SOCKET_TIMEOUT)
            yield sock
    except OSError as exc:
        raise ForwardingFailed(purpose, str(exc)) from exc


async def set_members(commands: CommandRunner, name: str, addresses: Collection[str]) -> set[str]:
    """The ``addresses`` that are in a set of our table. Raises ForwardingFailed."""
    if not addresses:
        return set()
    return await trio.to_thread.run_sync(_members, name, addresses, limiter=commands.limiter)


def _members(name: str, addresses: Collection[str]) -> set[str]:
    subject = encode_string(1, TABLE) + encode_name(2, name)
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


def dump_flows(
    sock: socket.socket, *, states: Collection[int] = (), addresses: Collection[str] = ()
) -> Iterator[dict[int, bytes]]:
    """The attributes of the IPv4 flows. Raises OSError.

    Flows that cannot be in one of the TCP ``states``, or have one of the ``addresses``, are left
    out: to parse a message costs more than to search it. The caller still has to check the rest.
    """
    with suppress(OSError):
        if int(_FLOW_COUNT.read_bytes()) == 0:  # a dump visits every bucket even then
            return iter(())
    bodies = dump(sock, _GET)
    if states:
        bodies = _containing(bodies, [encode_attribute(_STATE, bytes([n])) for n in states])
    if addresses:
        bodies = _containing(bodies, [socket.inet_aton(address) for address in addresses])
    return (dict(parse_attributes(body)) for body in bodies)


def _containing(bodies: Iterator[bytes], parts: Collection[bytes]) -> Iterator[bytes]:
    return (body for body in bodies if any(part in body for part in parts))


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


def _reply_addresses(entry: dict[int, bytes]) -> dict[int, bytes]:
    reply = dict(parse_attributes(entry.get(_REPLY, b"")))
    return dict(parse_attributes(reply.get(_TUPLE_IP, b"")))


def _tuple(encoded: bytes) -> ConnectionTuple:
    parts = dict(parse_attributes(encoded))
    addresses = dict(parse_attributes(parts[_TUPLE_IP]))
    ports = dict(parse_attributes(parts[_TUPLE_PROTOCOL]))
    source, destination = (
        int.from_bytes(ports[kind], "big") for kind in (_SOURCE_PORT, _DESTINATION_PORT)
    )
    return ConnectionTuple(addresses[_IP_SOURCE], source, addresses[_IP_DESTINATION], destination)


def _delete_flows(stale: Callable[[Flow], bool]) -> None:
    with conntrack_socket() as sock:
        # A new connection from the same port replaces a closed one, often under the same
        # identifier. If that happened after the dump, the deletion would hit the new one.
        entries = (entry for entry in dump_flows(sock) if _tcp_state(entry) != _TIME_WAIT)
        stale_flows = [flow for flow in filter(None, map(_flow, entries)) if stale(flow)]
        for flow in stale_flows:
            request(sock, _DELETE, flow.key)


def _send_request(
    sock: socket.socket, kind: int, flags: int, body: bytes, resource: int = 0
) -> None:
    sock.send(encode_request(kind, flags, _GENERAL.pack(socket.AF_INET, 0, resource) + body))


def request(sock: socket.socket, kind: int, body: bytes, *, resource: int = 0) -> None:
    """Send a request and read its acknowledgement. Raises OSError."""
    _send_request(sock, kind, _ACK, body, resource)
    for message in parse_messages(sock.recv(MAX_DATAGRAM)):
        if message.kind == ERROR:
            # The flow may have expired meanwhile.
            _raise_unless_missing(message)


def _raise_unless_missing(message: NetlinkMessage) -> None:
    if message.errno not in {0, errno.ENOENT}:
        raise OSError(message.errno, os.strerror(message.errno))


def _flow(entry: dict[int, bytes]) -> Flow | None:
    """Parse a conntrack entry; None unless it is UDP or was redirected."""
    original = dict(parse_attributes(entry.get(_ORIGINAL, b"")))
    addresses = dict(parse_attributes(original.get(_TUPLE_IP, b"")))
    transport = dict(parse_attributes(original.get(_TUPLE_PROTOCOL, b"")))
    protocol = int.from_bytes(transport.get(_PROTOCOL_NUMBER, b""), "big")
    server, replies = addresses.get(_IP_DESTINATION, b""), _reply_addresses(entry)
    reply_address = replies.get(_IP_SOURCE, b"")
    if not reply_address or (server == reply_address and protocol != socket.IPPROTO_UDP):
        return None
    reply = dict(parse_attributes(entry[_REPLY]))
    reply_ports = dict(parse_attributes(reply.get(_TUPLE_PROTOCOL, b"")))
    return Flow(
        protocol=protocol,
        client=socket.inet_ntoa(addresses[_IP_SOURCE]),
        server=socket.inet_ntoa(server),
        port=int.from_bytes(transport.get(_DESTINATION_PORT, b""), "big"),
        reply_address=socket.inet_ntoa(reply_address),
        reply_port=int.from_bytes(reply_ports.get(_SOURCE_PORT, b""), "big"),
        seen_client=socket.inet_ntoa(replies[_IP_DESTINATION]),
        mark=int.from_bytes(entry.get(_MARK, b""), "big"),
        key=_key(entry),
    )


def _key(entry: dict[int, bytes]) -> bytes:
    key = encode_attribute(_ORIGINAL, entry[_ORIGINAL], nested=True)
    for kind in (_ID, _ZONE):
        if kind in entry:
            key += encode_attribute(kind, entry[kind])
    return key


# --- connections of tasks -----------------------------------------------------------------------
# Every packet of a task passes its node's IP layer, so that node tracks all its connections.

# linux/netfilter/nfnetlink_conntrack.h, linux/netfilter/nf_conntrack_tcp.h
_PROTOCOL_INFO: Final = 4
_TIMEOUT: Final = 7
_TCP: Final = 1
_STATE: Final = 1
_ORIGINAL_FLAGS: Final = 4
_CLOSED_FIRST: Final = 0x04
_SYN_SENT: Final = 1
_ESTABLISHED: Final = 3
_CLOSE_WAIT: Final = 5
_TIME_WAIT: Final = 7
_CLOSE: Final = 8

#: A connection is in CLOSE_WAIT from the acknowledgement of either side's FIN until the other FIN.
_OPEN_STATES: Final = (_ESTABLISHED, _CLOSE_WAIT)

#: Seconds without a packet after which a connection counts as idle, not just slow.
IDLE_AFTER: Final = 3

#: Seconds after which the deletion of a task's connections gives up, since its stop waits for it.
_LONGEST_DELETION: Final = 5.0

#: The kernel's timeouts for TCP connections with and without unacknowledged data.
_TIMEOUT_FILES: Final = tuple(
    Path("/proc/sys/net/netfilter", f"nf_conntrack_tcp_timeout_{name}")
    for name in ("established", "unacknowledged")
)


class ConnectionCounts(NamedTuple):
    """Established connections to a task, how many of them are not idle, and their sources.

    ``half_closed`` are further connections, which the client has closed and the task has not. Such
    a client may wait for an answer, or be gone.
    """

    open: int = 0
    busy: int = 0
    clients: frozenset[str] = frozenset()
    half_closed: int = 0


async def count_connections(
    commands: CommandRunner, addresses: Collection[str]
) -> dict[str, ConnectionCounts]:
    """Count the open and busy TCP connections to each address. Raises ForwardingFailed."""
    return await trio.to_thread.run_sync(_count, addresses, limiter=commands.reading)


def _count(addresses: Collection[str]) -> dict[str, ConnectionCounts]:
    by_packed = {socket.inet_aton(address): address for address in addresses}
    flows: dict[str, list[tuple[bytes, bool]]] = {address: [] for address in addresses}
    half_closed = dict.fromkeys(addresses, 0)
    with conntrack_socket() as sock:
        # The remaining timeouts, in whole seconds, of connections that are not idle.
        fresh = {
            int(path.read_bytes()) - n for path in _TIMEOUT_FILES for n in range(IDLE_AFTER + 1)
        }
        for entry in dump_flows(sock, states=_OPEN_STATES):
            if int.from_bytes(entry.get(_MARK, b""), "big") & CHECK:
                continue
            reply = _reply_addresses(entry)
            address = by_packed.get(reply.get(_IP_SOURCE, b""))
            if address is not None and _tcp_state(entry) == _ESTABLISHED:
                is_active = int.from_bytes(entry.get(_TIMEOUT, b""), "big") in fresh
                flows[address].append((reply[_IP_DESTINATION], is_active))
            elif address is not None and _awaits_answer(entry):
                half_closed[address] += 1
    return {
        address: ConnectionCounts(
            open=len(found),
            busy=sum(is_active for _, is_active in found),
            clients=frozenset(socket.inet_ntoa(client) for client, _ in found),
            half_closed=half_closed[address],
        )
        for address, found in flows.items()
    }


class TrackedConnection(NamedTuple):
    """A tracked TCP connection, as its client sends (``request``) and as its server replies.

    ``via`` is the number of the node from which it came, or 0 if it began or entered here.
    ``key`` identifies it to the kernel.
    """

    request: ConnectionTuple
    reply: ConnectionTuple
    via: int
    key: bytes

    @property
    def client(self) -> str:
        return socket.inet_ntoa(self.request.client)

    @property
    def server(self) -> str:
        """The server's own address, also if the client has called another."""
        return socket.inet_ntoa(self.reply.client)


async def open_connections(
    commands: CommandRunner, is_wanted: Callable[[TrackedConnection], bool]
) -> list[TrackedConnection]:
    """The open TCP connections for which ``is_wanted`` is true. Raises ForwardingFailed.

    Those that were just reset count too: a reset tells only one end.
    """

    def read() -> list[TrackedConnection]:
        with conntrack_socket() as sock:
            entries = (e for e in dump_flows(sock) if _tcp_state(e) in {*_OPEN_STATES, _CLOSE})
            return list(filter(is_wanted, map(_connection, entries)))

    return await trio.to_thread.run_sync(read, limiter=commands.reading)


def _connection(entry: dict[int, bytes]) -> TrackedConnection:
    zone = dict(parse_attributes(entry[_ORIGINAL])).get(_TUPLE_ZONE, b"")
    via = int.from_bytes(zone, "big")
    return TrackedConnection(_tuple(entry[_ORIGINAL]), _tuple(entry[_REPLY]), via, _key(entry))


async def delete_connections(
    commands: CommandRunner, connections: Collection[TrackedConnection]
) -> None:
    """Delete the entries of these connections. Raises ForwardingFailed."""

    def delete() -> None:
        with conntrack_socket() as sock:
            for connection in connections:
                request(sock, _DELETE, connection.key)

    if connections:
        await trio.to_thread.run_sync(delete, limiter=commands.limiter)


async def delete_attempts(commands: CommandRunner, addresses: Collection[str]) -> None:
    """Delete the unanswered TCP connections that were redirected to these addresses.

    Their clients repeat the first packet, which gets a backend again. Raises ForwardingFailed.
    """
    await trio.to_thread.run_sync(
        _delete_in_states, addresses, (_SYN_SENT,), limiter=commands.limiter
    )


async def delete_closed(commands: CommandRunner, addresses: Collection[str]) -> None:
    """Delete the closed TCP connections that were redirected to these addresses.

    Raises ForwardingFailed.
    """
    await trio.to_thread.run_sync(
        _delete_in_states, addresses, (_TIME_WAIT, _CLOSE), limiter=commands.reading
    )


def _delete_in_states(addresses: Collection[str], states: Collection[int]) -> None:
    """Delete the redirected TCP connections to these addresses that are in one of these states."""
    deadline = time.monotonic() + _LONGEST_DELETION
    with conntrack_socket() as sock:
        entries = dump_flows(sock, states=states, addresses=addresses)
        flows = [_flow(entry) for entry in entries if _tcp_state(entry) in states]
        for flow in filter(None, flows):
            if time.monotonic() > deadline:
                return
            # Since the dump, the connection may have been answered, or replaced by a new one from
            # the same port. The kernel cannot delete on a condition, so look again just before.
            if flow.reply_address in addresses and _present_state(sock, flow) in states:
                request(sock, _DELETE, flow.key)


def _present_state(sock: socket.socket, flow: Flow) -> int | None:
    """The TCP state of the connection that has this flow's addresses now, if there is one."""
    _send_request(sock, _GET, 0, flow.key)
    (answer,) = parse_messages(sock.recv(MAX_DATAGRAM))
    if answer.kind == ERROR:
        _raise_unless_missing(answer)
        return None
    return _tcp_state(dict(parse_attributes(answer.body[_GENERAL.size :])))


def _awaits_answer(entry: dict[int, bytes]) -> bool:
    return _tcp_state(entry) == _CLOSE_WAIT and bool(
        _tcp_info(entry)[_ORIGINAL_FLAGS][0] & _CLOSED_FIRST
    )


def _tcp_state(entry: dict[int, bytes]) -> int:
    return int.from_bytes(_tcp_info(entry).get(_STATE, b""), "big")


def _tcp_info(entry: dict[int, bytes]) -> dict[int, bytes]:
    info = dict(parse_attributes(entry.get(_PROTOCOL_INFO, b"")))
    return dict(parse_attributes(info.get(_TCP, b"")))
