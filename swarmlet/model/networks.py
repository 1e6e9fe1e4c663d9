"""The network spec in the Engine API's format, with its defaults and address helpers.

Source: Engine API v1.41 to v1.47, ``NetworkCreate``. Subnets and addresses are IPv4 texts.
"""

import enum
import ipaddress
import re
from typing import Final

import msgspec

from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import Labels, Spec

#: The pools of subnets if a user configures none (Docker's default).
DEFAULT_POOLS: Final = ("10.0.0.0/8",)
DEFAULT_SUBNET_SIZE: Final = 24

#: The start of that pool, where clouds, offices and VPNs begin too. New subnets avoid it.
CROWDED_SUBNETS: Final = ("10.0.0.0/10", "10.64.0.0/13", "10.72.0.0/14")

#: TCP port on which the nodes talk to each other.
DEFAULT_CONTROL_PORT: Final = 2377

#: UDP port of the data path between nodes (VXLAN, RFC 7348).
DEFAULT_DATA_PORT: Final = 4789

#: A host's subnet with a shorter prefix may be a summary route. The host then also reports its own
#: addresses and gateways inside that subnet.
LAN_LENGTH: Final = 24

#: The prefix length of the largest local link. A wider subnet is a route to many networks.
LINK_LENGTH: Final = 16

#: Addresses of the nodes themselves inside the overlay (RFC 6598, shared address space).
NODE_POOL: Final = "100.64.0.0/16"

#: The part of that pool that is in use: 4,096 addresses for each :class:`NodeAddressKind`.
NODE_ADDRESSES: Final = "100.64.0.0/18"

#: The network of published ports whose service is in no other network.
INGRESS: Final = "ingress"

#: Networks that every engine has. A task in one of them joins no overlay network.
NODE_LOCAL: Final = ("bridge", "host", "none")

#: Option of a network whose packets are encrypted between nodes; present means yes, as in Docker.
ENCRYPTED: Final = "encrypted"

#: Option of a network: the size of its largest packet, in containers and between nodes.
MTU: Final = "com.docker.network.driver.mtu"

#: The MTU that every host must accept (RFC 791), and the largest IPv4 packet.
MIN_MTU: Final = 576
MAX_MTU: Final = 65_535


class IpamConfig(Spec, frozen=True):
    """One range of addresses. ``ip_range`` is the part of ``subnet`` that tasks get."""

    subnet: str = ""
    ip_range: str = ""
    gateway: str = ""
    auxiliary_addresses: dict[str, str] = msgspec.field(default_factory=dict)


class Ipam(Spec, frozen=True):
    """A network's IP address management. Managers assign the addresses, whatever the driver."""

    driver: str = ""
    options: dict[str, str] = msgspec.field(default_factory=dict)
    config: tuple[IpamConfig, ...] = ()


class NetworkSpec(Spec, frozen=True):
    name: str = ""
    labels: Labels = msgspec.field(default_factory=dict[str, str])
    driver: str = ""
    options: dict[str, str] = msgspec.field(default_factory=dict)
    scope: str = ""
    internal: bool = False
    attachable: bool = False
    ingress: bool = False
    ipam: Ipam | None = msgspec.field(default=None, name="IPAM")
    enable_ipv6: bool = msgspec.field(default=False, name="EnableIPv6")
    config_only: bool = False

    @property
    def addresses(self) -> IpamConfig:
        return self.ipam.config[0] if self.ipam and self.ipam.config else IpamConfig()

    @property
    def encrypted(self) -> bool:
        return ENCRYPTED in self.options

    @property
    def mtu(self) -> int:
        """The network's MTU option; 0 (automatic) if it is absent or malformed."""
        try:
            return parse_mtu(self.options.get(MTU, "0"))
        except ValueError:
            return 0  # stored before the option was validated


def parse_mtu(text: str) -> int:
    """Parse a network's MTU option; 0 means automatic. Raises ValueError."""
    if not (text.isascii() and text.isdigit()):
        raise ValueError(text)
    size = int(text[:9])
    if size and not MIN_MTU <= size <= MAX_MTU:
        raise ValueError(text)
    return size


class NodeAddressKind(enum.IntEnum):
    """The purpose of a node's internal address. Each kind has 4,096, one for each node number."""

    OVERLAY = 0
    ENCRYPTED = 1  # in the overlay of encrypted networks
    FIRST_LANE = 2  # in the tunnels that carry encrypted networks
    SECOND_LANE = 3


#: All addresses of nodes inside tunnels.
LANE_POOL: Final = "100.64.32.0/19"


def node_address(number: int, location: NodeAddressKind = NodeAddressKind.OVERLAY) -> str:
    """The address of a node inside the overlay (its VTEP), or its address of another kind."""
    return str(ipaddress.IPv4Address(_FIRST_ADDRESS + location * 4096 + number))


def node_number(address: str) -> int:
    """The node number from which an address was computed by :func:`node_address`."""
    return (int(ipaddress.IPv4Address(address)) - _FIRST_ADDRESS) % 4096


_FIRST_ADDRESS: Final = int(ipaddress.IPv4Network(NODE_POOL)[0])


def find_overlap(subnet: str, others: list[str]) -> str:
    """The first of ``others`` that overlaps ``subnet``, or ""."""
    network = ipaddress.IPv4Network(subnet)
    return next((o for o in others if network.overlaps(ipaddress.IPv4Network(o))), "")


_OCTET: Final = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_ADDRESS: Final = re.compile(rf"{_OCTET}(?:\.{_OCTET}){{3}}")


def is_address(text: str) -> bool:
    """Whether a text is an IPv4 address, and so is safe to put into a command."""
    return _ADDRESS.fullmatch(text) is not None


def is_ip_address(text: str) -> bool:
    """Whether a text is an IPv4 or an IPv6 address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


AddressRange = ipaddress.IPv4Network | ipaddress.IPv6Network

#: The most ranges in a setting of routes.
MAX_RANGES: Final = 100


def parse_range(text: str, example: str) -> AddressRange:
    """Parse an address or a range. ``example`` ends the message for text that is neither."""
    try:
        written = ipaddress.ip_interface(text)
    except ValueError:
        written = None
    if written is None or "%" in text:
        raise ValueError(f"{quote_input(text)} is not an address or a range, {example}")
    if written.ip != written.network.network_address:
        raise ValueError(
            f"{text} is not the start of its range; write {written.network} for the range, "
            f"or {written.ip} for one address"
        )
    if isinstance(written, ipaddress.IPv6Interface) and written.ipv4_mapped:
        raise ValueError(f"{text} stands for IPv4 clients; write their IPv4 range")
    return written.network


def parse_ranges(text: str) -> tuple[str, ...]:
    entries = text.replace(",", " ").split()
    if not 1 <= len(entries) <= MAX_RANGES:
        raise ValueError(f"1 to {MAX_RANGES} addresses or ranges are wanted")
    ranges = (parse_range(entry, "such as 192.0.2.0/24 or 2001:db8::/32") for entry in entries)
    return tuple(dict.fromkeys(map(str, ranges)))
