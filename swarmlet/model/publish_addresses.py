"""The node addresses at which a service's ports are published (docs/hosts.md).

The label is a list such as ``192.0.2.1,9091=127.0.0.1``. A port that has entries of its own is
published only at their addresses; entries without a port apply to all other ports.
"""

import functools
import ipaddress
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, one_of
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import ServiceSpec

ANY_IPV4: Final = "0.0.0.0"  # noqa: S104 - nobody listens here
ANY_IPV6: Final = "::"

#: The loopback address at which the relay for IPv6 clients connects to a node's published ports.
RELAY_TARGET: Final = "127.0.6.4"

_PORT: Final = re.compile(r"([1-9][0-9]{0,4})(?:/(tcp|udp|sctp))?")

#: A protocol ("" for all) and a published number.
NamedPort = tuple[str, int]

#: Stands for all ports that have no entry of their own.
OTHER_PORTS: Final[NamedPort] = ("", 0)


class PublishAddresses(NamedTuple):
    """The IPv4 and IPv6 address of published ports; "" if that family is not served."""

    ipv4: str = ANY_IPV4
    ipv6: str = ANY_IPV6

    @property
    def shown(self) -> list[str]:
        """The addresses as they are written before a port: IPv6 in brackets."""
        return [*filter(None, (self.ipv4, self.ipv6 and f"[{self.ipv6}]"))]


EVERYWHERE: Final = PublishAddresses()
_NOWHERE: Final = PublishAddresses("", "")


def parse_addresses(text: str) -> PublishAddresses:
    """Parse one address, or one of each family separated by a comma. Raises ValueError."""
    by_version: dict[int, str] = {}
    for word in text.split(","):
        try:
            address = ipaddress.ip_address(word.strip().strip("[]"))
        except ValueError:
            address = None
        if address is None or address.version in by_version:
            raise ValueError("an IPv4 address of a node is needed, an IPv6 address, or one of each")
        if isinstance(address, ipaddress.IPv6Address) and (
            address.is_link_local or address.is_multicast or address.ipv4_mapped or address.scope_id
        ):
            raise ValueError("an IPv6 address must be global, unique local or ::1")
        by_version[address.version] = str(address)
    return PublishAddresses(by_version.get(4, ""), by_version.get(6, ""))


def parse_port(text: str) -> NamedPort:
    """Parse the port of a list's entry, such as ``8080`` or ``53/udp``. Raises ValueError."""
    match = _PORT.fullmatch(text)
    if match is None or int(match[1]) > 65_535:
        raise ValueError(f"{quote_input(text)} is not a published port, such as 8080 or 53/udp")
    return match[2] or "", int(match[1])


def not_published(protocol: str, number: int) -> str:
    name = f"{number}/{protocol}".rstrip("/")
    return f"the service does not publish port {name}; name the port that clients connect to"


@functools.lru_cache(maxsize=16)  # it is read for each port, and a range can have thousands
def _parse_address_label(text: str) -> Mapping[NamedPort, PublishAddresses]:
    words = defaultdict[NamedPort, list[str]](list)
    try:
        for entry in text.split(","):
            port, has_port, address = entry.rpartition("=")
            words[parse_port(port.strip()) if has_port else OTHER_PORTS].append(address)
        return {port: parse_addresses(",".join(texts)) for port, texts in words.items()}
    except ValueError as exc:
        raise ValueError(f'"{text}": {exc}') from None


def _parse_override(text: str) -> bool:
    if text != "true":
        raise ValueError('the value must be "true"; remove the label if you do not want it')
    return True


ADDRESS: Final = Label(
    "swarmlet.publish.address",
    _parse_address_label,
    help="Publish the ports only at this address: IPv4, IPv6, or one of each with a comma. "
    "PORT=ADDRESS is for one port.",
    strict=True,
)
OVERRIDE: Final = Label(
    "swarmlet.publish.override",
    _parse_override,
    help="With true, the service may publish ports that programs on the nodes use, including "
    "ssh's.",
    strict=True,
    since="0.2",
)
IPV6: Final = Label(
    "swarmlet.publish.ipv6",
    one_of("true", "false"),
    "--publish-ipv6",
    "true|false",
    "Whether the published ports serve IPv6 clients (default: true).",
    since="0.3",
)


def named_addresses(
    labels: Mapping[str, str], port: NamedPort = OTHER_PORTS
) -> PublishAddresses | None:
    """The addresses that the address label sets for a port; None if it sets none.

    A malformed label publishes the port nowhere.
    """
    if ADDRESS.name not in labels:
        return None
    entries = ADDRESS.read(labels)
    if entries is None:
        return _NOWHERE
    _, number = port
    return entries.get(port) or entries.get(("", number)) or entries.get(OTHER_PORTS)


def publish_addresses(labels: Mapping[str, str], port: NamedPort = OTHER_PORTS) -> PublishAddresses:
    """Where a service with these labels publishes a port."""
    named = named_addresses(labels, port)
    addresses = named or EVERYWHERE
    # The relay would keep a program of the host that starts later from listening on IPv6.
    default = "false" if OVERRIDE.name in labels and named is None else "true"
    return addresses if labels.get(IPV6.name, default) == "true" else addresses._replace(ipv6="")


def ports_by_addresses(
    labels: Mapping[str, str], ports: Iterable[NamedPort]
) -> dict[PublishAddresses, set[NamedPort]]:
    """Group the ports of a service by where they are published."""
    groups: dict[PublishAddresses, set[NamedPort]] = {}
    for port in ports:
        groups.setdefault(publish_addresses(labels, port), set()).add(port)
    return groups


def names_single_ports(labels: Mapping[str, str]) -> bool:
    """Whether a port has addresses of its own."""
    return "=" in labels.get(ADDRESS.name, "")


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    entries = ADDRESS.read(spec.labels) or {}
    published = {OTHER_PORTS}
    for port in spec.ports:
        published |= {port.key, ("", port.published_port)}
    # Such an entry is meant for a port that has got another number, and would now be public.
    for protocol, number in sorted(entries.keys() - published):
        yield ADDRESS.name, not_published(protocol, number)
    if IPV6.name in spec.labels and entries:
        has_ipv6 = any(addresses.ipv6 for addresses in entries.values())
        is_wanted = IPV6.read(spec.labels) == "true"
        is_possible = has_ipv6 or OTHER_PORTS not in entries
        if is_wanted and not is_possible:
            yield IPV6.name, f"{ADDRESS.name} names no IPv6 address; remove one of the two labels"
        if has_ipv6 and not is_wanted:
            yield IPV6.name, f"{ADDRESS.name} names an IPv6 address; remove one of the two labels"


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if IPV6.name in spec.labels and spec.has_host_ports:
        yield IPV6.name, "has no effect on ports in mode host, which the engine opens"


GROUP: Final = LabelGroup((ADDRESS, OVERRIDE, IPV6), problems=_problems, warnings=_warnings)
