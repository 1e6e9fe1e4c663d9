"""How many TCP connections tasks have, and whether clients still use them: by connection tracking.

Every packet of a task passes its node's IP layer, so that node's table has all of its connections,
whichever way they came in.
"""

import socket
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.net.commands import CommandRunner
from swarmlet.net.flows import conntrack_socket, dump_flows, reply_source
from swarmlet.net.netlink import parse_attributes

# linux/netfilter/nfnetlink_conntrack.h, linux/netfilter/nf_conntrack_tcp.h
_PROTOCOL_INFO: Final = 4
_TIMEOUT: Final = 7
_TCP: Final = 1
_STATE: Final = 1
_ESTABLISHED: Final = 3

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
        # In whole seconds, rounded down: within the first of them it is one less.
        fresh = {int(path.read_bytes()) - 1 - n for path in _REMEMBERED for n in range(QUIET)}
        for entry in dump_flows(sock):
            address = by_packed.get(reply_source(entry))
            if address is not None and is_established(entry):
                is_active = int.from_bytes(entry.get(_TIMEOUT, b""), "big") in fresh
                number, busy = counts[address]
                counts[address] = ConnectionCounts(number + 1, busy + is_active)
    return counts


def is_established(entry: dict[int, bytes]) -> bool:
    """Whether a flow is an open TCP connection."""
    info = dict(parse_attributes(entry.get(_PROTOCOL_INFO, b"")))
    return dict(parse_attributes(info.get(_TCP, b""))).get(_STATE) == bytes([_ESTABLISHED])
