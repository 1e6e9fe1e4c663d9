"""Rules that count and report connections, and let the clients of sleeping services wait.

A node counts for its own tasks, because all their packets pass its IP layer. The counters belong to
elements of sets, so they come and go with the tasks.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.model.forwarding import ServiceRecord
from swarmlet.net.plan.constants import (
    CHECK,
    CHECK_PACKET,
    CONNECTION_LOG_GROUP,
    DEVICE,
    EMPTY,
    ENCRYPTED_DEVICE,
    LOG_GROUP,
    TABLE,
)
from swarmlet.net.plan.ruleset import (
    NftChain,
    NftSet,
    NftTable,
    NftType,
    SetOption,
    delete_script,
    replace_script,
)


class PacketCounts(NamedTuple):
    """The connection and packet counters of a task's address, each named after its nft set."""

    opened: int = 0
    failed: int = 0
    #: Packets of UDP and SCTP, whose flows may be in use without being new or open.
    received: int = 0


class MeteredService(NamedTuple):
    """A service's addresses on this node: of all its tasks, and of each serving task."""

    on_demand: bool
    addresses: tuple[str, ...]
    serving: dict[str, tuple[str, ...]]


class _LogRule(str):
    """A rule that needs the kernel's log module."""

    __slots__ = ()


_LOG: Final = f"limit rate 2/second log group {LOG_GROUP} snaplen 20 queue-threshold 1"

_PROBE_TABLE: Final = NftTable("ip", f"{TABLE}_probe", chains={"log": NftChain((_LOG,))})

#: A script that changes nothing, and fails if the kernel lacks a module that ``_LOG`` needs.
LOG_PROBE: Final = replace_script({"ip": _PROBE_TABLE}) + delete_script([_PROBE_TABLE])

_CHAINS: Final = {
    "meter_requests": NftChain(
        (
            f"meta mark {CHECK_PACKET:#x} ip protocol tcp ct mark set ct mark or {CHECK:#x} return",
            # Only the first packet of a connection is not confirmed.
            "ct status and confirmed == 0 meta l4proto { tcp, udp, sctp } ip daddr @opened",
            "meta l4proto { udp, sctp } ct direction original ip daddr @received",
        ),
        "type filter hook postrouting priority filter - 5",
    ),
    "meter_replies": NftChain(
        (
            f"ct mark and {CHECK:#x} != 0 return",
            # Only the reset that answers a SYN has sequence number 0 (RFC 9293, 3.10.7.1).
            (
                "tcp flags rst ct direction reply ip saddr @failed "
                "tcp sequence 0 ip saddr @on_demand drop"
            ),
            (
                "icmp type destination-unreachable ct direction reply ip saddr @failed "
                "icmp code port-unreachable ip saddr @on_demand drop"
            ),
        ),
        "type filter hook prerouting priority mangle - 4",
    ),
}


def with_meters(table: NftTable, services: Collection[MeteredService]) -> NftTable:
    """Add counters for these services' tasks, and make clients wait while a woken task starts."""
    if not services:
        return table
    addresses = {address: "" for service in services for address in service.addresses}
    on_demand = {address: "" for s in services if s.on_demand for address in s.addresses}
    counted = NftSet((NftType.ADDRESS,), addresses, option=SetOption.COUNTER)
    sets = dict.fromkeys(PacketCounts._fields, counted)
    sets["on_demand"] = NftSet((NftType.ADDRESS,), on_demand)
    return replace(table, sets=table.sets | sets, chains=table.chains | _CHAINS)


def holding_chain(service: ServiceRecord, *, published: bool) -> NftChain:
    """The chain that drops packets, so clients retry, while a service sleeps or is replaced.

    Those for a service that may sleep are logged, which wakes it. A packet that could not open a
    connection returns, and is refused as by any empty service.
    """
    if published:
        exceptions = (
            f"ct mark set ct mark or {EMPTY:#x}",
            "ip saddr @internal ip saddr != @egress return",
        )
    else:
        exceptions = (
            "meta l4proto != { tcp, udp, sctp } return",
            "ip saddr . ip daddr != @pairs fib saddr type != local return",
        )
    log = [_LogRule(f'{_LOG} prefix "{service.id}"')] if service.on_demand else []
    return NftChain((*exceptions, "tcp flags and syn == 0 return", *log, "drop"))


def without_log(chains: Mapping[str, NftChain]) -> dict[str, NftChain]:
    """The chains without log rules. Clients still wait, but they are not reported."""
    return {
        name: NftChain(tuple(rule for rule in chain.rules if not isinstance(rule, _LogRule)))
        for name, chain in chains.items()
    }


#: New connections to one node are reported at most this often in a second.
REPORTS_PER_SECOND: Final = 2

#: A chain of the type nat sees only the first packet of a connection.
_REPORT_CONNECTIONS: Final = NftChain(
    (
        (
            f'oifname {{ "{DEVICE}", "{ENCRYPTED_DEVICE}" }} ip daddr @overlay add @reported '
            f"{{ rt ip nexthop limit rate {REPORTS_PER_SECOND}/second burst 1 packets }} "
            f"log group {CONNECTION_LOG_GROUP} snaplen 20 queue-threshold 1"
        ),
    ),
    "type nat hook postrouting priority srcnat - 6",
)


def with_connection_log(table: NftTable) -> NftTable:
    """Add the rule that tells the daemon which other nodes get new connections."""
    limits = NftSet((NftType.ADDRESS,), {}, option=SetOption.DYNAMIC)
    return replace(
        table,
        sets=table.sets | {"reported": limits},
        chains=table.chains | {"report_connections": _REPORT_CONNECTIONS},
    )
