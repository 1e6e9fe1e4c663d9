"""A node's links, addresses and routes as a value, and the commands that turn one into another.

The same type holds the desired and the observed state. Every command may be repeated.
"""

from collections.abc import Mapping
from itertools import starmap
from typing import NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.net.plan.constants import PROTOCOL
from swarmlet.net.plan.revisions import diff
from swarmlet.runtime.checkpoints import paced

K = TypeVar("K")


class OnDevice(NamedTuple):
    address: str
    device: str

    def __str__(self) -> str:
        return f"{self.address} dev {self.device}"


class RuleMatch(NamedTuple):
    """The priority of a policy routing rule, and its selector in the syntax of ``ip rule``."""

    priority: int
    selector: str = ""

    def __str__(self) -> str:
        return f"{self.priority} {self.selector}".rstrip()


class Destination(NamedTuple):
    """The destination of a route. "" is the main ``table``, and the unicast ``kind``."""

    prefix: str
    table: str = ""
    kind: str = ""


class NextHop(msgspec.Struct, frozen=True, gc=False):
    """Where a route leads. All fields are empty for an unreachable route."""

    device: str = ""
    gateway: str = ""
    source: str = ""
    mtu: int = 0
    onlink: bool = False

    def __str__(self) -> str:
        parts = (
            self.gateway and f"via {self.gateway}",
            self.device and f"dev {self.device}",
            "onlink" if self.onlink else "",
            self.source and f"src {self.source}",
            f"mtu {self.mtu}" if self.mtu else "",
        )
        return " ".join(filter(None, parts))


#: Routes by destination. The many routes to one address in the main table have it as their key.
Routes = dict[str | Destination, NextHop]


def destination_text(key: str | Destination) -> str:
    """The key of a route in the syntax of ``ip route``."""
    if isinstance(key, str):
        return f"{key}/32"
    return f"{key.kind} {key.prefix} {key.table and 'table'} {key.table}".strip()


class Vxlan(msgspec.Struct, frozen=True):
    """A VXLAN device. ``local`` "" leaves the choice of the outer source to the kernel."""

    vni: int
    port: int
    local: str
    mac: str
    mtu: int
    up: bool = True


class TunnelPeer(msgspec.Struct, frozen=True):
    """A WireGuard peer: one of another node's two interfaces, with its inner ``address``.

    ``endpoint`` is "" if WireGuard must learn it from the peer's packets. ``keepalive`` is in
    seconds, 0 for none.
    """

    endpoint: str
    address: str
    keepalive: int = 0


class Tunnel(msgspec.Struct, frozen=True):
    """A WireGuard interface with its public ``key``, and its ``peers`` by public key."""

    key: str
    port: int
    mtu: int
    up: bool = True
    peers: dict[str, TunnelPeer] = {}


class LinkState(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a node's kernel state that is not in the nft tables.

    ``devices`` are VXLAN devices and ``tunnels`` WireGuard interfaces, by name. ``fdb`` maps peers'
    MACs to their hosts, ``neighbours`` their overlay addresses to MACs, and ``rules`` has the
    action of each policy rule. ``accept`` are the places in iptables that have our rule; at the
    ``misplaced`` ones another program has changed the order. ``hairpin`` are the bridge ports that
    may send a packet back to its sender.
    """

    devices: dict[str, Vxlan] = {}
    tunnels: dict[str, Tunnel] = {}
    addresses: frozenset[OnDevice] = frozenset()
    fdb: dict[OnDevice, str] = {}
    neighbours: dict[OnDevice, str] = {}
    rules: dict[RuleMatch, str] = {}
    routes: Routes = {}
    sysctls: dict[str, str] = {}
    accept: frozenset[str] = frozenset()
    misplaced: frozenset[str] = frozenset()
    hairpin: frozenset[str] = frozenset()


class RouteCommand(msgspec.Struct, frozen=True, gc=False):
    """A command that sets a route, or deletes it if there is no ``next_hop``."""

    destination: str | Destination
    next_hop: NextHop | None = None

    def __str__(self) -> str:
        verb, next_hop = ("replace", f" {self.next_hop}") if self.next_hop else ("del", "")
        return f"route {verb} {destination_text(self.destination)}{next_hop} proto {PROTOCOL}"


class EnableHairpin(NamedTuple):
    port: str

    def __str__(self) -> str:
        return f"link set {self.port} type bridge_slave hairpin on"


class SetNeighbour(NamedTuple):
    """A command that sets the ARP entry of a container on its bridge."""

    address: str
    mac: str
    bridge: str

    def __str__(self) -> str:
        return f"neigh replace {self.address} lladdr {self.mac} dev {self.bridge} nud stale"


class PinMac(NamedTuple):
    """A command that ties a container's MAC address to its bridge port."""

    mac: str
    port: str

    def __str__(self) -> str:
        return f"fdb replace {self.mac} dev {self.port} master static"


#: Commands that come with each task are typed, and are sent by netlink. Text is a line for
#: ``ip -batch`` or ``bridge -batch``.
LinkCommand = str | RouteCommand | EnableHairpin | SetNeighbour | PinMac


class TunnelChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change to a WireGuard interface. ``recreate`` replaces it.

    ``peers`` are new or changed; ``same_address`` has the keys of those that keep their inner
    address, and ``gone`` the keys of the peers to remove.
    """

    name: str
    wanted: Tunnel
    exists: bool
    recreate: bool = False
    peers: dict[str, TunnelPeer] = {}
    same_address: frozenset[str] = frozenset()
    gone: tuple[str, ...] = ()


class LinkChanges(msgspec.Struct, frozen=True, kw_only=True):
    """Link commands, run in the order of the fields. The nft tables change before ``removals``.

    So a route exists before connections are sent to it, and until they no longer are.
    """

    tunnels: list[TunnelChange] = []
    ip: list[LinkCommand] = []
    bridge: list[str] = []
    sysctls: dict[str, str] = {}
    accept: list[str] = []
    removals: list[LinkCommand] = []
    gone_tunnels: list[str] = []
    no_accept: list[str] = []


def diff_links(actual: LinkState, desired: LinkState) -> LinkChanges:
    if actual is desired or actual == desired:
        return LinkChanges()
    tunnels, actual = _tunnels(actual, desired)
    ip: list[LinkCommand] = []
    for name, device in desired.devices.items():
        commands, actual = _device(name, actual, device)
        ip += commands
    ip += [f"address replace {address}" for address in desired.addresses - actual.addresses]
    ip += [
        f"neigh replace {address} lladdr {mac} dev {device} nud permanent"
        for (address, device), mac in _new(actual.neighbours, desired.neighbours)
    ]
    gone_routes, routes = diff(actual.routes, desired.routes)
    ip += starmap(RouteCommand, paced(routes.items()))
    # Highest priority number first: the first rule's "goto" needs its target.
    for rule, action in sorted(_new(actual.rules, desired.rules), reverse=True):
        ip += [_delete_rule(rule, actual.rules[rule])] if rule in actual.rules else []
        ip.append(f"rule add pref {rule} {action} protocol {PROTOCOL}")
    ip += map(EnableHairpin, desired.hairpin - actual.hairpin)
    retained = [key for key in actual.fdb if key.device in desired.devices]
    return LinkChanges(
        tunnels=tunnels,
        ip=ip,
        bridge=[
            f"fdb replace {key} dst {host} self permanent"
            for key, host in _new(actual.fdb, desired.fdb)
        ]
        + [f"fdb del {key} self" for key in retained if key not in desired.fdb],
        sysctls=dict(_new(actual.sysctls, desired.sysctls)),
        accept=sorted(desired.accept - (actual.accept - actual.misplaced)),
        removals=[*map(RouteCommand, paced(gone_routes)), *_removals(actual, desired)],
        gone_tunnels=[name for name in actual.tunnels if name not in desired.tunnels],
        no_accept=sorted(actual.accept - desired.accept),
    )


def _delete_rule(rule: RuleMatch, action: str) -> str:
    # The priority alone might match another program's rule.
    return f"rule del pref {rule} {action} protocol {PROTOCOL}"


def _removals(actual: LinkState, desired: LinkState) -> list[str]:
    # Lowest priority number first: the "goto" rule is deleted before its target.
    lines = [
        _delete_rule(rule, action)
        for rule, action in sorted(actual.rules.items())
        if rule not in desired.rules
    ]
    lines += [f"link del {name}" for name in actual.devices if name not in desired.devices]
    # Deleting a device also deletes its neighbours and addresses.
    retained = desired.devices.keys() | desired.tunnels.keys()
    lines += [
        f"neigh del {key}"
        for key in actual.neighbours
        if key not in desired.neighbours and key.device in retained
    ]
    lines += [
        f"address del {address}"
        for address in actual.addresses - desired.addresses
        if address.device in retained
    ]
    return lines


def _device(name: str, actual: LinkState, desired: Vxlan) -> tuple[list[str], LinkState]:
    """The commands that set up a VXLAN device, and the state that remains if it is recreated."""
    existing = actual.devices.get(name)
    if existing == desired:
        return [], actual
    # Other changes need a new device. Changing the MAC would flush the neighbours anyway, and the
    # address of the node's old number may belong to another node by now.
    if existing is not None and replace(existing, mtu=desired.mtu, up=True) == desired:
        return [f"link set {name} mtu {desired.mtu} up"], actual
    kind = f"type vxlan id {desired.vni} dstport {desired.port} nolearning ttl 64"
    kind += f" local {desired.local}" if desired.local else ""
    return [
        *([f"link del {name}"] if existing else []),
        f"link add {name} address {desired.mac} mtu {desired.mtu} {kind}",
        f"link set {name} up",
    ], without_device(actual, name)


def _tunnels(actual: LinkState, desired: LinkState) -> tuple[list[TunnelChange], LinkState]:
    """The changes that create or update tunnels, and ``actual`` minus the recreated tunnels."""
    changed: list[TunnelChange] = []
    for name, tunnel in desired.tunnels.items():
        existing = actual.tunnels.get(name)
        if existing == tunnel:
            continue
        recreate = (
            existing is None
            or replace(existing, mtu=tunnel.mtu, up=True, peers=tunnel.peers) != tunnel
        )
        if recreate:
            actual = without_device(actual, name)
        old_peers = {} if existing is None or recreate else existing.peers
        peers = {key: peer for key, peer in tunnel.peers.items() if old_peers.get(key) != peer}
        same_address = frozenset(
            key for key in peers.keys() & old_peers if peers[key].address == old_peers[key].address
        )
        changed.append(
            TunnelChange(
                name=name,
                wanted=tunnel,
                exists=existing is not None,
                recreate=recreate,
                peers=peers,
                same_address=same_address,
                gone=tuple(key for key in old_peers if key not in tunnel.peers),
            )
        )
    return changed, actual


def without_device(links: LinkState, device: str) -> LinkState:
    """The state without a device's addresses, neighbours, routes and settings."""
    return replace(
        links,
        addresses=frozenset(a for a in links.addresses if a.device != device),
        fdb={k: v for k, v in links.fdb.items() if k.device != device},
        neighbours={k: v for k, v in links.neighbours.items() if k.device != device},
        routes={k: v for k, v in paced(links.routes.items()) if v.device != device},
        sysctls={k: v for k, v in links.sysctls.items() if f"/{device}/" not in k},
    )


def _new(actual: Mapping[K, str], desired: Mapping[K, str]) -> list[tuple[K, str]]:
    return [(key, value) for key, value in desired.items() if actual.get(key) != value]
