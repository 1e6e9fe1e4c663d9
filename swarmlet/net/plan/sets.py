"""The elements of the sets and maps that :mod:`swarmlet.net.plan.filtering` refers to."""

import functools
from collections.abc import Collection, Iterable, Iterator, Mapping

from swarmlet.model.encryption import Encryption
from swarmlet.net.plan.constants import (
    DEVICE,
    ENCRYPTED_DEVICE,
    FLOW_TARGETS,
    LANE_DEVICES,
    REDIRECTED_PORTS,
    REPLY,
    UDP_TARGETS,
    bridge_name,
    vtep_mac,
)
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.filtering import FROM_PEER, FROM_PLAIN, FROM_TASK, FROM_TUNNEL
from swarmlet.net.plan.frontends import Frontends
from swarmlet.net.plan.ruleset import NftSet
from swarmlet.net.plan.topology import Bridge, Topology

#: Addresses of this node's tasks, by task and network.
LocalAddresses = Mapping[str, Mapping[str, str]]


def _set(kind: str, items: Iterable[str]) -> NftSet:
    return NftSet(f"type {kind}", dict.fromkeys(items, ""))


def _ranges(kind: str, items: Iterable[str]) -> NftSet:
    return NftSet(f"type {kind}; flags interval", dict.fromkeys(items, ""))


def allowed_sources(local: LocalAddresses) -> dict[str, frozenset[str]]:
    """For each address of a task of this node, all addresses of that task.

    A task in several networks answers by its default route, with the address it was asked by.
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
    """Those of table ``ip swarmlet`` that are the same whatever runs on other nodes."""
    names = [f'"{bridge.name}"' for bridge in bridges]
    input_verdicts = _overlay_inputs(topology) | dict.fromkeys(names, f"goto {FROM_TASK}")
    hairpins = (f"{a} . {b}" for a, all_ in allowed_sources(local).items() for b in all_)
    sets = _topology_sets(topology) | {
        "bridges": _set("ifname", names),
        "gateways": _set("ipv4_addr", (bridge.gateway for bridge in bridges)),
        "doors": NftSet("type ifname : verdict", input_verdicts),
        "selves": _set("ipv4_addr . ipv4_addr", hairpins),
        # Rules add the targets of redirected flows. The kernel limits each set to 65,535 elements;
        # with a stated size it would allocate all buckets at once, and scan them every second.
        UDP_TARGETS: NftSet("type ipv4_addr; flags dynamic", {}),
        FLOW_TARGETS: NftSet("type ipv4_addr; flags dynamic", {}),
        REDIRECTED_PORTS: NftSet("type ipv4_addr . inet_service; flags dynamic", {}),
        "sources": _set("ifname . ipv4_addr", _sources(local)),
        "egress": _set("ipv4_addr", _egress(topology, local)),
    }
    if topology.has_tunnels:
        # By which links may leave what is encrypted.
        sets["inside"] = _set("ifname", ('"lo"', f'"{ENCRYPTED_DEVICE}"', *names))
    return sets


@functools.lru_cache(maxsize=8)
def _topology_sets(topology: Topology) -> dict[str, NftSet]:
    """Networks and nodes."""
    networks = topology.networks.values()
    subnets = [network.subnet for network in networks]
    macs = [n for n in topology.peers if n != topology.me]
    sets = {
        "overlay": _ranges("ipv4_addr", subnets),
        "pairs": _ranges("ipv4_addr . ipv4_addr", (f"{s} . {s}" for s in subnets)),
        "internal": _ranges("ipv4_addr", (n.subnet for n in networks if n.internal)),
        # Everybody behind a node's router has that router's address.
        "peers": _set("ipv4_addr", (p.addr for p in topology.peers.values() if not p.behind_nat)),
        "zones": NftSet(
            "typeof ether saddr : ct original zone", {vtep_mac(n): str(n) for n in macs}
        ),
        "entries": NftSet(
            "typeof ct original zone : meta mark", {str(n): f"{REPLY | n:#x}" for n in macs}
        ),
    }
    if topology.has_tunnels:
        sets["encrypted"] = _ranges("ipv4_addr", (n.subnet for n in networks if n.encrypted))
    return sets


def live_set(addresses: Mapping[str, str]) -> dict[str, NftSet]:
    """Who is not dead."""
    return {"live": NftSet("type ipv4_addr", addresses)}


def frontend_maps(frontends: Frontends) -> dict[str, NftSet]:
    """Which chain each virtual address and port goes to."""
    return {
        "vips": NftSet("type ipv4_addr : verdict", frontends.vips),
        "pub": NftSet("type inet_proto . inet_service : verdict", frontends.ports),
        "pub_at": NftSet(
            "type ipv4_addr . inet_proto . inet_service : verdict", frontends.ports_at
        ),
    }


def _overlay_inputs(topology: Topology) -> dict[str, str]:
    """Where packets of other nodes come in."""
    if not topology.has_tunnels:
        return {f'"{DEVICE}"': f"goto {FROM_PEER}"}
    tunnels = {f'"{name}"': f"goto {FROM_TUNNEL}" for name in LANE_DEVICES}
    accepts_plain = topology.encryption is not Encryption.ON and not topology.behind_nat
    return tunnels | {
        f'"{DEVICE}"': f"goto {FROM_PLAIN}" if accepts_plain else "drop",
        f'"{ENCRYPTED_DEVICE}"': f"goto {FROM_PEER}",
    }


def _egress(topology: Topology, local: LocalAddresses) -> Iterator[str]:
    """Addresses in internal networks whose tasks have a way out, by another network.

    The engine may lead the default route of such a task through the internal one.
    """
    for addresses in local.values():
        internal = [
            addresses[network] for network in addresses if topology.networks[network].internal
        ]
        if len(internal) < len(addresses):
            yield from internal


def _sources(local: LocalAddresses) -> Iterator[str]:
    """Which source addresses a bridge may bring: all of every task that is plugged into it."""
    for addresses in local.values():
        for network in addresses:
            for address in addresses.values():
                yield f'"{bridge_name(network)}" . {address}'


def bridge_sets(host: HostNetworkFacts, local: LocalAddresses) -> dict[str, NftSet]:
    """Whose a port is, and what it may bring; and what the others may not, or may."""
    task_sources = allowed_sources(local)
    owners = {name: port.owner for name, port in sorted(host.ports.items()) if port.owner}
    owned = {owner.address for owner in owners.values()}
    return {
        "owned": _set("ifname", (f'"{name}"' for name in owners)),
        "pins": _set(
            "ifname . ipv4_addr",
            (
                f'"{name}" . {address}'
                for name, owner in owners.items()
                for address in sorted(task_sources.get(owner.address, {owner.address}))
            ),
        ),
        "macs": _set("ifname . ether_addr", (f'"{n}" . {o.mac}' for n, o in owners.items())),
        "taken": _set("ether_addr", (owner.mac for owner in owners.values())),
        "gateways": _set("ether_addr", sorted(host.gateways)),
        "unclaimed": _set(
            "ipv4_addr", (address for address in task_sources if address not in owned)
        ),
    }
