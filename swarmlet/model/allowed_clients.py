"""Which clients may use the published ports of a service (docs/hosts.md).

The label is a list such as ``192.0.2.0/24,2001:db8::/32,5432=198.51.100.7``. A port that has
entries of its own allows only their ranges; entries without a port apply to all other ports.
"""

import ipaddress
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model.https.routes import has_routes
from swarmlet.model.labels import Label, LabelGroup
from swarmlet.model.networks import AddressRange, parse_range
from swarmlet.model.publish_addresses import not_published, parse_port
from swarmlet.model.specs import ServiceSpec

_EXAMPLE: Final = "such as 192.0.2.0/24, 2001:db8::/32 or, for one port, 8080=192.0.2.7"


class AllowedRange(NamedTuple):
    """An allowed range of clients. ``port`` 0 means all ports, ``protocol`` "" all protocols."""

    clients: AddressRange
    port: int = 0
    protocol: str = ""

    def names(self, protocol: str, port: int) -> bool:
        """Whether this allow-list entry names the given port, rather than applying to all."""
        return bool(port) and self.port == port and self.protocol in {"", protocol}


def _parse(text: str) -> tuple[AllowedRange, ...]:
    entries = text.replace(",", " ").split()
    if not entries:
        raise ValueError(f"ranges of addresses are wanted, {_EXAMPLE}")
    return tuple(map(_parse_entry, entries))


def _parse_entry(entry: str) -> AllowedRange:
    port, has_port, clients = entry.rpartition("=")
    if not has_port:
        return AllowedRange(parse_range(clients, _EXAMPLE))
    protocol, number = parse_port(port)
    return AllowedRange(parse_range(clients, _EXAMPLE), number, protocol)


ALLOW: Final = Label(
    "swarmlet.publish.allow",
    _parse,
    "--publish-allow",
    "[PORT=]RANGE,...",
    "Addresses of the only clients that may use the published ports.",
    since="0.3",
)


def allowed_ranges(labels: Mapping[str, str], protocol: str, port: int) -> tuple[str, ...] | None:
    """The ranges, IPv4 and IPv6, whose clients may use a published port; None if all may.

    They do not overlap. A malformed label, which an older release may have stored, allows nobody.
    """
    if ALLOW.name not in labels:
        return None
    entries = ALLOW.read(labels)
    if entries is None:
        return ()
    ranges = [entry.clients for entry in entries if entry.names(protocol, port)]
    ranges = ranges or [entry.clients for entry in entries if not entry.port]
    ipv4 = ipaddress.collapse_addresses(r for r in ranges if isinstance(r, ipaddress.IPv4Network))
    ipv6 = ipaddress.collapse_addresses(r for r in ranges if isinstance(r, ipaddress.IPv6Network))
    return (*map(str, ipv4), *map(str, ipv6)) or None


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Refuse a client limit that cannot be enforced: the port would silently stay open."""
    for entry in ALLOW.get(spec.labels, ()):
        if entry.port and not any(entry.names(*port.key) for port in spec.ports):
            yield ALLOW.name, not_published(entry.protocol, entry.port)
    for port in spec.ports:
        ranges = allowed_ranges(spec.labels, *port.key)
        if port.publish_mode == "host" and ranges is not None:
            yield (
                ALLOW.name,
                (
                    f"cannot limit port {port.published_port or port.target_port}, which the "
                    "engine opens (mode host); publish it in mode ingress, which also keeps the "
                    "client's address, or limit only other ports (PORT=RANGE)"
                ),
            )
    if spec.is_in_host_network:
        yield (
            ALLOW.name,
            "cannot limit a service in the network host; use the firewall of its nodes",
        )


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if has_routes(spec):
        yield ALLOW.name, "does not limit the service's HTTP routes, which swarmlet.http.allow can"
    elif not spec.ports:
        yield ALLOW.name, "has no effect: the service publishes no port"


GROUP: Final = LabelGroup((ALLOW,), problems=_problems, warnings=_warnings)
