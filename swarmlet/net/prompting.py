"""Clients that wait for an answer from a node that is lost: they are made to say something.

Rules refuse whatever is sent to a lost task; who only waits sends nothing, and would wait for as
long as it likes. A segment from outside of its window it must answer with one that says where it
is (RFC 9293, 3.10.7.4), and that one is refused by a reset that fits.
"""

import socket
import struct
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.model.forwarding import Reachability
from swarmlet.net.commands import CommandRunner
from swarmlet.net.connections import is_established
from swarmlet.net.flows import conntrack_socket, dump_flows, original_tuple, reply_source
from swarmlet.net.icmp import checksum
from swarmlet.net.numbers import PROMPT
from swarmlet.net.plan import ForwardingPlan, newly_dead_addresses

#: IPv4 without options (the kernel fills in length, number and checksum), and TCP.
_IP: Final = struct.Struct("!BBHHHBBH4s4s")
_TCP: Final = struct.Struct("!HHIIBBHHH")
_ACK: Final = 0x10


class ConnectionTuple(NamedTuple):
    """Who asked whom: IPv4 addresses of 4 bytes, and ports."""

    client: bytes
    client_port: int
    server: bytes
    server_port: int


async def stalled_connections(
    commands: CommandRunner, old: ForwardingPlan, new: ForwardingPlan
) -> list[ConnectionTuple]:
    """The open TCP connections to tasks whose node was lost from one plan to the next.

    As their clients know them. Tasks that end close their own. Raises ForwardingFailed.
    """
    dead_addresses = newly_dead_addresses(old, new)
    if not dead_addresses or _lost_nodes(new) <= _lost_nodes(old):
        return []
    return await trio.to_thread.run_sync(_clients, dead_addresses, limiter=commands.reading)


async def probe_clients(commands: CommandRunner, ends: Collection[ConnectionTuple]) -> None:
    """Make these clients speak, as far as there is a way to them."""
    if ends:
        await trio.to_thread.run_sync(_prompt, ends, limiter=commands.reading)


def _lost_nodes(plan: ForwardingPlan) -> set[int]:
    return {peer.number for peer in plan.tables.peers.values() if peer.reach is Reachability.LOST}


def _clients(tasks: Collection[str]) -> list[ConnectionTuple]:
    packed_addresses = set(map(socket.inet_aton, tasks))
    with conntrack_socket() as sock:
        return [
            ConnectionTuple(*original_tuple(entry))
            for entry in dump_flows(sock)
            if reply_source(entry) in packed_addresses and is_established(entry)
        ]


def _prompt(ends: Iterable[ConnectionTuple]) -> None:
    with (
        suppress(OSError),  # they wait on: no reason to forward for nobody else
        socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock,
    ):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, PROMPT)
        for connection in ends:
            with suppress(OSError):
                sock.sendto(probe_segment(connection), (socket.inet_ntoa(connection.client), 0))


def probe_segment(ends: ConnectionTuple) -> bytes:
    """An IP packet from the server to the client that is no part of their conversation."""
    ip = _IP.pack(0x45, 0, 0, 0, 0, 64, socket.IPPROTO_TCP, 0, ends.server, ends.client)
    pseudo = ends.server + ends.client + struct.pack("!HH", socket.IPPROTO_TCP, _TCP.size)
    fields = (ends.server_port, ends.client_port, 0, 0, _TCP.size // 4 << 4, _ACK, 0)
    total = checksum(pseudo + _TCP.pack(*fields, 0, 0))
    return ip + _TCP.pack(*fields, total, 0)
