"""Whether two nodes exchange overlay traffic as plain VXLAN, through a tunnel, or not at all."""

import enum
import ipaddress
from collections.abc import Collection, Sequence
from typing import Final

from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import PeerRecord

#: Nodes of this version send any network through tunnels, and answer probes past a firewall.
NETWORK_VERSION: Final = 1

#: An expected obstacle, not a fault: no relay connects two nodes behind NAT.
BOTH_BEHIND_NAT: Final = "both are behind NAT"

#: Why a node cannot use an IPv6 address, and the remedy.
NEEDS_IPV4: Final = "packets of networks pass between nodes over IPv4 only"
GIVE_IPV4: Final = (
    "give each node an IPv4 address that the others reach (a private network or a VPN will do), "
    "and name it with --advertise-addr"
)

#: The likely remedy if a node with a private address cannot reach one with a public address.
GIVE_PUBLIC: Final = (
    "if the private address is translated (1:1 NAT), give that node its public one with "
    "--advertise-addr, or with advertise_addr in swarmletd.toml and a restart"
)

#: Maximum number of nodes that a message lists.
_NAMED: Final = 5

#: Ranges that the internet does not route (RFC 1918, 6598, 2544, 3927, 1122).
_PRIVATE: Final = tuple(
    ipaddress.IPv4Network(subnet)
    for subnet in (
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"),
        *("198.18.0.0/15", "169.254.0.0/16", "127.0.0.0/8"),
    )
)


class PeerPath(enum.Enum):
    PLAIN = "plain"
    TUNNEL = "tunnel"
    NONE = "none"


class ObstacleKind(enum.StrEnum):
    """Why two nodes cannot exchange overlay traffic."""

    BOTH_BEHIND_NAT = "both-behind-nat"
    #: They need a tunnel, and one of them has no WireGuard or runs an older release.
    NO_TUNNEL = "no-tunnel"
    #: One of them has an IPv6 address (:func:`ipv4_lack`).
    NO_IPV4 = "no-ipv4"


def path_between(first: PeerRecord | None, second: PeerRecord) -> PeerPath:
    """The path between two nodes, in either order. ``first`` is None if its record is missing."""
    if not needs_tunnel(first or second, second):
        return PeerPath.PLAIN
    return PeerPath.NONE if first is None or obstacle_kind(first, second) else PeerPath.TUNNEL


def needs_tunnel(first: PeerRecord, second: PeerRecord) -> bool:
    """Whether plain VXLAN cannot, or must not, pass between two nodes."""
    return first.behind_nat or second.behind_nat or first.encryption >= Encryption.SEND


def obstacle_kind(first: PeerRecord, second: PeerRecord) -> ObstacleKind | None:
    """Why two nodes cannot have the tunnel that they need; None if they have a path."""
    if not needs_tunnel(first, second):
        return None
    if first.behind_nat and second.behind_nat:
        return ObstacleKind.BOTH_BEHIND_NAT
    if tunnel_lack(first) or tunnel_lack(second):
        return ObstacleKind.NO_TUNNEL
    return None


def obstacle(first: PeerRecord, second: PeerRecord) -> str:
    """Explain why two nodes cannot have the tunnel that they need; "" if they can."""
    kind = obstacle_kind(first, second)
    if kind is None:
        return ""
    if kind is ObstacleKind.BOTH_BEHIND_NAT:
        return BOTH_BEHIND_NAT
    cause = "NAT" if first.behind_nat or second.behind_nat else "encryption"
    return f"{cause} needs a tunnel, but {tunnel_lack(first) or tunnel_lack(second)}"


def ipv4_lack(*peers: PeerRecord) -> str:
    """An error if one of these nodes has an IPv6 address, as overlays need IPv4; otherwise ""."""
    peer = next((peer for peer in peers if ":" in peer.addr), None)
    if peer is None:
        return ""
    return f"{peer.hostname or peer.id} has the IPv6 address {peer.addr}, but {NEEDS_IPV4}"


def tunnel_lack(peer: PeerRecord) -> str:
    """Why a node cannot use WireGuard tunnels for all its overlay networks, or ""."""
    name = peer.hostname or peer.id
    if peer.network_version < NETWORK_VERSION:
        return f"{name} runs an older release of swarmlet"
    return "" if peer.tunnel and peer.tunnel.usable else f"{name} has no WireGuard"


def name_some(names: Collection[str]) -> str:
    """The first few node names in sorted order, and the number of the others."""
    return name_first(sorted(names))


def name_first(names: Sequence[str], limit: int = _NAMED) -> str:
    """Join the first ``limit`` names in their order, and count the rest: ``a, b and 3 more``."""
    more = len(names) - limit
    return ", ".join(names[:limit]) + (f" and {more} more" if more > 0 else "")


def is_public(host: str) -> bool:
    """Whether ``host`` is an IPv4 address outside the private ranges."""
    try:
        address = ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return not any(address in subnet for subnet in _PRIVATE)
