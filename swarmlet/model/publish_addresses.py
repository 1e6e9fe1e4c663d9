"""The node addresses at which a service's ports are published (docs/hosts.md)."""

import ipaddress
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, one_of
from swarmlet.model.specs import ServiceSpec

ANY_IPV4: Final = "0.0.0.0"  # noqa: S104 - nobody listens here
ANY_IPV6: Final = "::"

#: The loopback address at which the relay for IPv6 clients connects to a node's published ports.
RELAY_TARGET: Final = "127.0.6.4"


class PublishAddresses(NamedTuple):
    """The IPv4 and IPv6 address of published ports; "" if that family is not served."""

    ipv4: str = ANY_IPV4
    ipv6: str = ANY_IPV6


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


def _parse_address_label(text: str) -> PublishAddresses:
    try:
        return parse_addresses(text)
    except ValueError as exc:
        raise ValueError(f'"{text}": {exc}') from None


def _parse_override(text: str) -> bool:
    if text != "true":
        raise ValueError('the value must be "true"; remove the label if you do not want it')
    return True


ADDRESS: Final = Label(
    "swarmlet.publish.address",
    _parse_address_label,
    help="Publish the ports only at this address: IPv4, IPv6, or one of each with a comma.",
    strict=True,
)
OVERRIDE: Final = Label(
    "swarmlet.publish.override",
    _parse_override,
    help="With true, published ports may be those of programs of the nodes, ssh included.",
    strict=True,
)
IPV6: Final = Label(
    "swarmlet.publish.ipv6",
    one_of("true", "false"),
    "--publish-ipv6",
    "true|false",
    "Whether the published ports serve IPv6 clients (default: true).",
)


def publish_addresses(labels: Mapping[str, str]) -> PublishAddresses:
    """Where a service with these labels publishes; nowhere if its address is malformed."""
    addresses = ADDRESS.get(labels, _NOWHERE) if ADDRESS.name in labels else EVERYWHERE
    # The relay would keep a program of the host that starts later from listening on IPv6.
    default = "false" if OVERRIDE.name in labels and ADDRESS.name not in labels else "true"
    return addresses if labels.get(IPV6.name, default) == "true" else addresses._replace(ipv6="")


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    is_wanted, addresses = IPV6.read(spec.labels) == "true", spec.labels.get(ADDRESS.name)
    if IPV6.name in spec.labels and addresses is not None and is_wanted != (":" in addresses):
        names = "no" if is_wanted else "an"
        yield IPV6.name, f"{ADDRESS.name} names {names} IPv6 address; remove one of the two labels"


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if IPV6.name in spec.labels and spec.has_host_ports:
        yield IPV6.name, "has no effect on ports in mode host, which the engine opens"


GROUP: Final = LabelGroup((ADDRESS, OVERRIDE, IPV6), problems=_problems, warnings=_warnings)
