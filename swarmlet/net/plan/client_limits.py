"""Rules for published ports that only some clients may use.

They come before the port's own chain, so a refused client wakes no service that is scaled to zero.
They do not apply to processes of this host.
"""

import functools
import ipaddress
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from swarmlet.model.forwarding import ServiceRecord
from swarmlet.model.networks import is_address
from swarmlet.net.plan.constants import EMPTY, PROTOCOL_NUMBERS
from swarmlet.net.plan.ruleset import NftChain

LIMIT_CLIENTS: Final = "limit_clients"
LIMIT_SOURCE_PORTS: Final = "limit_source_ports"


class ClientLimit(NamedTuple):
    """The IPv4 ranges that may use a port. ``address`` is "" for all addresses of the host."""

    protocol: str
    port: int
    address: str
    ranges: tuple[str, ...]


def client_limits(services: Iterable[ServiceRecord]) -> tuple[ClientLimit, ...]:
    """The client limits of these services' published ports, sorted."""
    limits = (
        ClientLimit(port.protocol, port.published, group.publish_address, _ipv4(port.allowed))
        for service in services
        for group in service.port_groups
        for port in group.ports
        if port.allowed is not None
        and port.protocol in PROTOCOL_NUMBERS
        and (not group.publish_address or is_address(group.publish_address))
    )
    return tuple(sorted(limits))


@functools.lru_cache(maxsize=1024)
def _ipv4(ranges: tuple[str, ...]) -> tuple[str, ...]:
    networks: list[ipaddress.IPv4Network] = []
    for text in ranges:
        with suppress(ValueError):
            networks.append(ipaddress.IPv4Network(text))
    return tuple(map(str, ipaddress.collapse_addresses(networks)))


@functools.lru_cache(maxsize=2)
def limit_chains(limits: tuple[ClientLimit, ...]) -> dict[str, NftChain]:
    """The chains that refuse other clients, and that change the source port of tasks' packets."""
    return {
        LIMIT_CLIENTS: NftChain(tuple(_refusals(limits))),
        LIMIT_SOURCE_PORTS: NftChain(tuple(_source_port_changes(limits))),
    }


def _refusals(limits: Iterable[ClientLimit]) -> Iterator[str]:
    """Rules that refuse other clients in the same way as a port without backends does."""
    for limit in limits:
        address = f"ip daddr {limit.address} " if limit.address else ""
        yield (
            f"{address}{limit.protocol} dport {limit.port} {_outside('saddr', limit)}"
            f"ct mark set ct mark or {EMPTY:#x} accept"
        )


def _source_port_changes(limits: Iterable[ClientLimit]) -> Iterator[str]:
    """Rules that keep a task from opening a restricted port to anyone by sending from it."""
    for limit in limits:
        yield f"{limit.protocol} sport {limit.port} {_outside('daddr', limit)}masquerade random"


def _outside(field: str, limit: ClientLimit) -> str:
    return f"ip {field} != {{ {', '.join(limit.ranges)} }} " if limit.ranges else ""
