"""What a node's kernel holds beside the nft tables, as a value; and the commands between two.

The same type holds what is wanted and what was observed. Commands are lines for ``ip -batch``
and ``bridge -batch``; every one of them may be repeated.
"""

from collections.abc import Mapping
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.net.plan.constants import PROTOCOL
from swarmlet.net.plan.revisions import diff
from swarmlet.runtime.checkpoints import paced

K = TypeVar("K")


class Vxlan(msgspec.Struct, frozen=True):
    """A VXLAN device. ``local`` "" leaves the choice of the outer source to the kernel."""

    vni: int
    port: int
    local: str
    mac: str
    mtu: int
    up: bool = True


class TunnelPeer(msgspec.Struct, frozen=True):
    """A lane of another node: where its host takes packets, and its address inside.

    ``endpoint`` is "" where WireGuard must learn it from the peer's packets.
    ``keepalive`` are the seconds after which an idle tunnel says something, 0 for never.
    """

    endpoint: str
    address: str
    keepalive: int = 0


class Tunnel(msgspec.Struct, frozen=True):
    """A WireGuard interface. ``key`` is its own public key; ``peers`` are by theirs."""

    key: str
    port: int
    mtu: int
    up: bool = True
    peers: dict[str, TunnelPeer] = msgspec.field(default_factory=dict[str, TunnelPeer])


class LinkState(msgspec.Struct, frozen=True, kw_only=True):
    """Links, addresses, routes and settings.

    ``devices`` are VXLAN, ``tunnels`` WireGuard, by name. Keys of the others are as ``ip`` takes
    them: ``addresses`` have their device behind them; so have the peers' MACs of ``fdb``, which
    leads to their hosts, and the peers' overlay addresses of ``neighbours``, which leads to MACs.
    Keys of ``routes`` are a destination, with its table if that is not the main one; keys of
    ``rules`` are a preference and whom it is about; values are the rest. ``accept`` are the
    iptables chains that hold our rule, ``hairpin`` the bridge ports that may send a packet back
    where it came from.
    """

    devices: dict[str, Vxlan] = msgspec.field(default_factory=dict[str, Vxlan])
    tunnels: dict[str, Tunnel] = msgspec.field(default_factory=dict[str, Tunnel])
    addresses: frozenset[str] = frozenset()
    fdb: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    neighbours: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    rules: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    routes: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    sysctls: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    accept: frozenset[str] = frozenset()
    hairpin: frozenset[str] = frozenset()


class TunnelChange(msgspec.Struct, frozen=True, kw_only=True):
    """What must be done to a WireGuard interface: made anew first, or (``wanted`` None) removed.

    ``peers`` are those that are new or differ, ``gone`` the keys of those that must go.
    """

    name: str
    wanted: Tunnel | None
    exists: bool
    anew: bool = False
    peers: dict[str, TunnelPeer] = msgspec.field(default_factory=dict[str, TunnelPeer])
    gone: tuple[str, ...] = ()


class LinkChanges(msgspec.Struct, frozen=True, kw_only=True):
    """Commands, in the order of their fields; ``removals`` come when the nft tables are changed.

    A route must be there before connections are sent to it, and go after them.
    """

    tunnels: list[TunnelChange] = msgspec.field(default_factory=list[TunnelChange])
    ip: list[str] = msgspec.field(default_factory=list[str])
    bridge: list[str] = msgspec.field(default_factory=list[str])
    sysctls: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    accept: list[str] = msgspec.field(default_factory=list[str])
    removals: list[str] = msgspec.field(default_factory=list[str])
    gone_tunnels: list[TunnelChange] = msgspec.field(default_factory=list[TunnelChange])
    no_accept: list[str] = msgspec.field(default_factory=list[str])


def diff_links(actual: LinkState, desired: LinkState) -> LinkChanges:
    """Everything that must be done to get from ``actual`` to ``desired``."""
    if actual is desired or actual == desired:
        return LinkChanges()
    tunnels, actual = _tunnels(actual, desired)
    ip: list[str] = []
    for name, device in desired.devices.items():
        commands, actual = _device(name, actual, device)
        ip += commands
    ip += [f"address replace {address}" for address in desired.addresses - actual.addresses]
    ip += [
        f"neigh replace {address} lladdr {mac} dev {device} nud permanent"
        for key, mac in _new(actual.neighbours, desired.neighbours)
        for address, device in (key.split(" dev "),)
    ]
    gone_routes, routes = diff(actual.routes, desired.routes)
    ip += [f"route replace {dst} {routes[dst]} proto {PROTOCOL}" for dst in paced(routes)]
    # From the last: the first one's "goto" needs its target.
    for rule, action in sorted(_new(actual.rules, desired.rules), key=_preference, reverse=True):
        ip += [_delete_rule(rule, actual.rules[rule])] if rule in actual.rules else []
        ip.append(f"rule add pref {rule} {action} protocol {PROTOCOL}")
    ip += [
        f"link set {port} type bridge_slave hairpin on" for port in desired.hairpin - actual.hairpin
    ]
    retained = [key for key in actual.fdb if _device_of(key) in desired.devices]
    return LinkChanges(
        tunnels=tunnels,
        ip=ip,
        bridge=[
            f"fdb replace {key} dst {host} self permanent"
            for key, host in _new(actual.fdb, desired.fdb)
        ]
        + [f"fdb del {key} self" for key in retained if key not in desired.fdb],
        sysctls=dict(_new(actual.sysctls, desired.sysctls)),
        accept=sorted(desired.accept - actual.accept),
        removals=_removals(actual, desired, gone_routes),
        gone_tunnels=[
            TunnelChange(name=name, wanted=None, exists=True)
            for name in actual.tunnels
            if name not in desired.tunnels
        ],
        no_accept=sorted(actual.accept - desired.accept),
    )


def _preference(rule: tuple[str, str]) -> int:
    return int(rule[0].split()[0])


def _delete_rule(rule: str, action: str) -> str:
    # All of it: by its preference alone somebody else's might be meant.
    return f"rule del pref {rule} {action} protocol {PROTOCOL}"


def _removals(actual: LinkState, desired: LinkState, routes: list[str]) -> list[str]:
    lines = [f"route del {dst} proto {PROTOCOL}" for dst in paced(routes)]
    # From the first: once the skip is gone, nothing points at its target.
    lines += [
        _delete_rule(rule, action)
        for rule, action in sorted(actual.rules.items(), key=_preference)
        if rule not in desired.rules
    ]
    lines += [f"link del {name}" for name in actual.devices if name not in desired.devices]
    # With a device everything goes that is on it.
    retained = desired.devices.keys() | desired.tunnels.keys()
    lines += [
        f"neigh del {key}"
        for key in actual.neighbours
        if key not in desired.neighbours and _device_of(key) in retained
    ]
    lines += [
        f"address del {address}"
        for address in actual.addresses - desired.addresses
        if _device_of(address) in retained
    ]
    return lines


def _device(name: str, actual: LinkState, desired: Vxlan) -> tuple[list[str], LinkState]:
    """Commands for a VXLAN device, and what is left of ``actual`` after them."""
    existing = actual.devices.get(name)
    if existing == desired:
        return [], actual
    # A device's identity cannot be changed; a new one starts with nothing. A new hardware address
    # takes all neighbours along, and an old number's address may be another node's by now.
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
    """Changes of tunnels that shall be, and what is left of ``actual`` after them."""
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
        changed.append(
            TunnelChange(
                name=name,
                wanted=tunnel,
                exists=existing is not None,
                anew=recreate,
                peers={k: peer for k, peer in tunnel.peers.items() if old_peers.get(k) != peer},
                gone=tuple(key for key in old_peers if key not in tunnel.peers),
            )
        )
    return changed, actual


def without_device(links: LinkState, device: str) -> LinkState:
    """What is left when a device goes: a new one in its place starts with nothing."""
    return replace(
        links,
        addresses=frozenset(a for a in links.addresses if _device_of(a) != device),
        fdb={k: v for k, v in links.fdb.items() if _device_of(k) != device},
        neighbours={k: v for k, v in links.neighbours.items() if _device_of(k) != device},
        routes={k: v for k, v in paced(links.routes.items()) if f"dev {device} " not in f"{v} "},
        sysctls={k: v for k, v in links.sysctls.items() if f"/{device}/" not in k},
    )


def _device_of(key: str) -> str:
    return key.rpartition(" dev ")[2]


def _new(actual: Mapping[K, str], desired: Mapping[K, str]) -> list[tuple[K, str]]:
    return [(key, value) for key, value in desired.items() if actual.get(key) != value]
