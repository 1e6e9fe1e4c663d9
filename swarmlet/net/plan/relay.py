"""Which ports the relay for IPv6 clients listens on, and from which addresses it connects."""

import zlib
from ipaddress import IPv6Network
from itertools import product
from typing import Final

import msgspec

from swarmlet.model.forwarding import ForwardingTables, PublishedPort, ServiceRecord
from swarmlet.model.network_policies.decision import address_ranges
from swarmlet.model.publish_addresses import ANY_IPV6, RELAY_TARGET
from swarmlet.model.tunnels import lane_ports

#: The relay connects from 127.128.0.0/9, which leaves out :data:`RELAY_TARGET`.
_FIRST_SOURCE: Final = 0x7F80_0001
_SOURCES: Final = (1 << 23) - 2


class RelayPort(msgspec.Struct, frozen=True, omit_defaults=True):
    """A published port at one IPv6 address or at all. ``allowed`` has IPv6 ranges, None for all."""

    protocol: str
    port: int
    address: str = ANY_IPV6
    allowed: tuple[str, ...] | None = None

    @property
    def target(self) -> tuple[str, int]:
        """The IPv4 address and port that the relay connects to; the kernel load-balances it."""
        return RELAY_TARGET, self.port

    def __str__(self) -> str:
        return f"[{self.address}]:{self.port}/{self.protocol}"


def relay_ports(tables: ForwardingTables) -> tuple[RelayPort, ...]:
    """The published ports that serve IPv6 clients: all but SCTP and the cluster's own ports."""
    if (own := tables.own_peer) and not own.network_version:
        return ()  # older managers do not report which ports are closed to IPv6 clients
    reserved = {("udp", port) for port in (tables.data_port, *lane_ports(tables.data_port))}
    reserved.add(("tcp", tables.control_port))
    return tuple(
        RelayPort(port.protocol, port.published, address, _ipv6_ranges(service, port))
        for service in tables.services.values()
        for group in service.port_groups
        if (address := group.ipv6_listen_address)
        for port in group.ports
        if port.protocol in {"tcp", "udp"} and (port.protocol, port.published) not in reserved
    )


def unlimited_ports(tables: ForwardingTables) -> dict[RelayPort, str]:
    """The relayed ports that any other machine may use, with the names of their services."""
    names = {
        (p.protocol, p.published): s.name for s in tables.services.values() for p in s.all_ports
    }
    return {
        port: names[port.protocol, port.port]
        for port in relay_ports(tables)
        if port.allowed is None and port.address != "::1"
    }


def _ipv6_ranges(service: ServiceRecord, port: PublishedPort) -> tuple[str, ...] | None:
    """The IPv6 ranges that a port and its policy allow; None for all. The relay resets the rest."""
    allowed = None if port.allowed is None else tuple(text for text in port.allowed if ":" in text)
    policy = service.policy
    if not policy or policy.sources is None or policy.counts_only or port.protocol != "tcp":
        return allowed
    rules = (rule for rule in policy.sources if rule.has_port("tcp", port.target))
    ranges = (network for rule in rules for network in address_ranges(rule))
    pairs = product(ranges, map(IPv6Network, ("::/0",) if allowed is None else allowed))
    common = tuple(str(max(a, b, key=lambda n: n.prefixlen)) for a, b in pairs if a.overlaps(b))
    return None if "::/0" in common else common


def source_address(client: str) -> str:
    """The IPv4 loopback address from which the relay connects on behalf of an IPv6 client.

    It is the same on every node, so sticky balancing keeps each client on one task.
    """
    number = _FIRST_SOURCE + zlib.crc32(client.encode()) % _SOURCES
    return ".".join(map(str, number.to_bytes(4, "big")))
