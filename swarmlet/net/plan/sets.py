"""The elements of the sets and maps that :mod:`swarmlet.net.plan.filtering` refers to."""

import functools
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from swarmlet.model.encryption import Encryption
from swarmlet.net.plan.constants import (
    ABANDONED,
    DEVICE,
    ENCRYPTED_DEVICE,
    FLOW_TARGETS,
    LANE_DEVICES,
    REDIRECTED_PORTS,
    UDP_TARGETS,
    bridge_name,
)
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.filtering import FROM_PEER, FROM_PLAIN, FROM_TASK, FROM_TUNNEL
from swarmlet.net.plan.frontends import Frontends
from swarmlet.net.plan.ruleset import Goto, NftSet, NftType, SetOption
from swarmlet.net.plan.topology import Bridge, Topology

#: Addresses of this node's tasks, by task and network.
LocalAddresses = Mapping[str, Mapping[str, str]]


_ADDRESS: Final = (NftType.ADDRESS,)
_ADDRESS_PAIR: Final = (NftType.ADDRESS, NftType.ADDRESS)
_ADDRESS_AND_PORT: Final = (NftType.ADDRESS, NftType.PORT)
_INTERFACE: Final = (NftType.INTERFACE,)
_PORT: Final = (NftType.PROTOCOL, NftType.PORT)


def _set(types: tuple[NftType, ...], keys: Iterable[object]) -> NftSet:
    return NftSet(types, dict.fromkeys(keys, ""))


def _ranges(types: tuple[NftType, ...], keys: Iterable[object]) -> NftSet:
    return NftSet(types, dict.fromkeys(keys, ""), option=SetOption.INTERVAL)


def allowed_sources(local: LocalAddresses) -> dict[str, frozenset[str]]:
    """Map each address of a local task to all addresses of that task.

    A task in several networks replies by its default route, from the address that was contacted.
    """
    return {
        address: addresses
        for by_network in local.values()
        for addresses in (frozenset(by_network.values()),)
        for address in addresses
    }


def ip_sets(
    topology: Topology, bridges: Collection[Bridge], local: LocalAddresses
) -> dict[str, NftSet]:
    """The sets of table ``ip swarmlet`` that do not depend on the tasks of other nodes."""
    names = [bridge.name for bridge in bridges]
    input_verdicts = _overlay_inputs(topology) | dict.fromkeys(names, Goto(FROM_TASK))
    hairpins = ((a, b) for a, all_ in allowed_sources(local).items() for b in all_)
    sets = _topology_sets(topology) | {
        "bridges": _set(_INTERFACE, names),
        "gateways": _set(_ADDRESS, (bridge.gateway for bridge in bridges)),
        "doors": NftSet(_INTERFACE, input_verdicts, NftType.VERDICT),
        "selves": _set(_ADDRESS_PAIR, hairpins),
        # Rules add the targets of redirected flows. The kernel limits each set to 65,535 elements;
        # with a stated size it would allocate all buckets at once, and scan them every second.
        UDP_TARGETS: NftSet(_ADDRESS, {}, option=SetOption.DYNAMIC),
        FLOW_TARGETS: NftSet(_ADDRESS, {}, option=SetOption.DYNAMIC),
        REDIRECTED_PORTS: NftSet(_ADDRESS_AND_PORT, {}, option=SetOption.DYNAMIC),
        ABANDONED: NftSet(2 * _ADDRESS_AND_PORT, {}, option=SetOption.CACHE),
        "sources": _set((NftType.INTERFACE, NftType.ADDRESS), _sources(local)),
        "egress": _set(_ADDRESS, _egress(topology, local)),
    }
    if topology.has_tunnels:
        # The links by which packets of encrypted networks may leave.
        sets["inside"] = _set(_INTERFACE, ("lo", ENCRYPTED_DEVICE, *names))
    return sets


@functools.lru_cache(maxsize=8)
def _topology_sets(topology: Topology) -> dict[str, NftSet]:
    networks = topology.networks.values()
    subnets = [network.subnet for network in networks]
    sets = {
        "overlay": _ranges(_ADDRESS, subnets),
        "pairs": _ranges(_ADDRESS_PAIR, ((s, s) for s in subnets)),
        "internal": _ranges(_ADDRESS, (n.subnet for n in networks if n.internal)),
        # A peer behind NAT shares its address with all machines behind that router.
        "peers": _set(_ADDRESS, (p.addr for p in topology.peers.values() if not p.behind_nat)),
    }
    if topology.has_tunnels:
        sets["encrypted"] = _ranges(_ADDRESS, (n.subnet for n in networks if n.encrypted))
    return sets


def service_sets(live: Mapping[str, str], frontends: Frontends) -> dict[str, NftSet]:
    """The set of live tasks, and the maps from virtual addresses and ports to their chains."""
    return {
        "live": NftSet(_ADDRESS, live),
        "vips": NftSet(_ADDRESS, frontends.vips, NftType.VERDICT),
        "pub": NftSet(_PORT, frontends.ports, NftType.VERDICT),
        "pub_at": NftSet((NftType.ADDRESS, *_PORT), frontends.ports_at, NftType.VERDICT),
    }


def _overlay_inputs(topology: Topology) -> dict[str, str | Goto]:
    """For each VXLAN or WireGuard device, the nft chain that checks its input, or "drop"."""
    if not topology.has_tunnels:
        return {DEVICE: Goto(FROM_PEER)}
    accepts_plain = topology.encryption is not Encryption.ON and not topology.behind_nat
    return {
        **dict.fromkeys(LANE_DEVICES, Goto(FROM_TUNNEL)),
        DEVICE: Goto(FROM_PLAIN) if accepts_plain else "drop",
        ENCRYPTED_DEVICE: Goto(FROM_PEER),
    }


def _egress(topology: Topology, local: LocalAddresses) -> Iterator[str]:
    """Addresses in internal networks whose tasks also have a non-internal network.

    The engine may put the default route of such a task on the internal network.
    """
    for addresses in local.values():
        internal = [
            addresses[network] for network in addresses if topology.networks[network].internal
        ]
        if len(internal) < len(addresses):
            yield from internal


def _sources(local: LocalAddresses) -> Iterator[tuple[str, str]]:
    """The allowed source addresses on each bridge: all addresses of its connected tasks."""
    for addresses in local.values():
        for network in addresses:
            for address in addresses.values():
                yield bridge_name(network), address


def bridge_sets(host: HostNetworkFacts, local: LocalAddresses) -> dict[str, NftSet]:
    """The anti-spoofing nft sets: the IP and MAC addresses that each bridge port may use."""
    task_sources = allowed_sources(local)
    owners = {name: port.owner for name, port in sorted(host.ports.items()) if port.owner}
    owned = {owner.address for owner in owners.values()}
    pins = (
        (name, address)
        for name, owner in owners.items()
        for address in sorted(task_sources.get(owner.address, {owner.address}))
    )
    return {
        "owned": _set(_INTERFACE, owners),
        "pins": _set((NftType.INTERFACE, NftType.ADDRESS), pins),
        "macs": _set((NftType.INTERFACE, NftType.MAC), ((n, o.mac) for n, o in owners.items())),
        "taken": _set((NftType.MAC,), (owner.mac for owner in owners.values())),
        "gateways": _set((NftType.MAC,), sorted(host.gateways)),
        "unclaimed": _set(_ADDRESS, (address for address in task_sources if address not in owned)),
    }
