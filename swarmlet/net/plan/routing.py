"""How packets get to other nodes and back: device, neighbours, routes, policy and settings."""

import functools
from collections.abc import Iterable

from swarmlet.model.forwarding import Reachability
from swarmlet.model.networks import NodeAddressKind, node_address
from swarmlet.net.plan.constants import (
    BEFORE_ENGINE_CHAIN,
    DEVICE,
    ENCRYPTED_DEVICE,
    ENGINE_CHAIN,
    FIRST_TABLE,
    FORWARD_CHAIN,
    INPUT_CHAIN,
    TUNNEL_INPUT,
    VNI,
    VXLAN_OVERHEAD,
    vtep_mac,
)
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.links import LinkState, Vxlan
from swarmlet.net.plan.policy_rules import policy_rules
from swarmlet.net.plan.topology import Bridge, Topology, path_mtu, reply_mtu


def plan_links(
    topology: Topology,
    host: HostNetworkFacts,
    bridges: Iterable[Bridge],
    encrypted: LinkState,
) -> LinkState:
    """Everything beside the nft tables but the routes to tasks; ``encrypted`` is part of it."""
    own_peer = topology.peers.get(topology.me)
    device = Vxlan(
        vni=VNI,
        port=topology.data_port,
        local=own_peer.addr if own_peer and host.has_address else "",
        mac=vtep_mac(topology.me),
        mtu=host.underlay_mtu - VXLAN_OVERHEAD,
    )
    sysctls = host_sysctls() | _bridges_sysctls(bridges)
    for name in (DEVICE, *encrypted.devices, *encrypted.tunnels):
        sysctls |= _device_sysctls(name)
    peers = _peer_links(topology)
    return LinkState(
        devices={DEVICE: device} | encrypted.devices,
        tunnels=encrypted.tunnels,
        addresses=peers.addresses | encrypted.addresses,
        fdb=peers.fdb | encrypted.fdb,
        neighbours=peers.neighbours | encrypted.neighbours,
        rules=_rules(topology, host.first_rule, encrypts=bool(encrypted.devices)),
        routes=peers.routes | encrypted.routes,
        sysctls=sysctls,
        accept=_accept(host, has_tunnels=bool(encrypted.tunnels)),
        hairpin=frozenset(host.ports) if host.bridge_nf else frozenset(),
    )


def _accept(host: HostNetworkFacts, *, has_tunnels: bool) -> frozenset[str]:
    """The places in iptables where a rule of ours must keep others from refusing our packets."""
    places = host.guarded
    if has_tunnels and INPUT_CHAIN in places:
        places |= {TUNNEL_INPUT}
    if host.accept_chain == ENGINE_CHAIN:
        return places | {BEFORE_ENGINE_CHAIN, FORWARD_CHAIN}
    return places | frozenset(filter(None, [host.accept_chain]))


@functools.lru_cache(maxsize=8)
def _rules(topology: Topology, first: int, *, encrypts: bool) -> dict[str, str]:
    return policy_rules(
        first,
        [n for n in topology.peers if n != topology.me],
        topology.keyed if encrypts else (),
        (network.subnet for network in topology.networks.values()),
    )


@functools.lru_cache(maxsize=8)
def _peer_links(topology: Topology) -> LinkState:
    """The ways to the other nodes, and back to clients that came in by them."""
    vtep = node_address(topology.me)
    peers = {n: peer for n, peer in topology.peers.items() if n != topology.me}
    vteps = {n: node_address(n) for n in peers}
    routes = {f"{a}/32": f"dev {DEVICE} src {vtep}" for a in vteps.values()}
    limit = reply_mtu(topology, encrypted=False)
    routes |= {
        f"default table {FIRST_TABLE + n}": f"via {a} dev {DEVICE} onlink{limit}"
        for n, a in vteps.items()
    }
    limit = reply_mtu(topology, encrypted=False, tunnelled=True)
    for n in sorted(topology.tunnelled):
        via = _through_tunnel(n)
        routes[f"{vteps[n]}/32"] = f"{via} src {vtep}"
        routes[f"default table {FIRST_TABLE + n}"] = f"{via}{limit}"
    return LinkState(
        addresses=frozenset([f"{vtep}/32 dev {DEVICE}"]),
        # The device drops what is for any other node.
        fdb={f"{vtep_mac(n)} dev {DEVICE}": peers[n].addr for n in peers if n in topology.plain},
        neighbours={f"{a} dev {DEVICE}": vtep_mac(n) for n, a in vteps.items()},
        routes=routes,
    )


def _through_tunnel(node: int) -> str:
    return f"via {node_address(node, NodeAddressKind.ENCRYPTED)} dev {ENCRYPTED_DEVICE} onlink"


@functools.lru_cache(maxsize=8)
def next_hops(topology: Topology) -> dict[str, dict[int, str]]:
    """How packets of each network get to the nodes whose tasks can be reached, "" to this one.

    There is none to a node that is lost: its tasks are refused at once.
    """
    reachable = [n for n in topology.peers if topology.reachability(n) is not Reachability.LOST]
    unencrypted = _nexthops(topology.me, reachable, NodeAddressKind.OVERLAY, DEVICE)
    unencrypted |= {
        n: f"{_through_tunnel(n)} src {node_address(topology.me)}"
        for n in topology.tunnelled.intersection(reachable)
    }
    keyed = topology.keyed.keys() & reachable
    sealed = _nexthops(topology.me, keyed, NodeAddressKind.ENCRYPTED, ENCRYPTED_DEVICE)
    by_network = {n: sealed if n in topology.encrypted else unencrypted for n in topology.networks}
    for n, network in topology.networks.items():
        if network.mtu:
            mtu = functools.partial(path_mtu, network, topology.underlay_mtu)
            by_network[n] = {
                node: nexthop and f"{nexthop} mtu {mtu(tunnelled=node in topology.tunnelled)}"
                for node, nexthop in by_network[n].items()
            }
    return by_network


def _nexthops(
    own_number: int, nodes: Iterable[int], location: NodeAddressKind, device: str
) -> dict[int, str]:
    source = node_address(own_number, location)
    by_node = {
        n: f"via {node_address(n, location)} dev {device} onlink src {source}" for n in nodes
    }
    return by_node | {own_number: ""}


def host_sysctls() -> dict[str, str]:
    """Settings of the whole host; who leaves puts back what was there."""
    return {"net/ipv4/ip_forward": "1", "net/ipv4/conf/all/send_redirects": "0"}


def _device_sysctls(device: str) -> dict[str, str]:
    conf = f"net/ipv4/conf/{device}"
    return {
        f"{conf}/forwarding": "1",
        # Loose: an answer may leave by another device than the question came in by.
        f"{conf}/rp_filter": "2",
        f"{conf}/send_redirects": "0",
        # For this host's own connections from 127.0.0.1 to published ports.
        f"{conf}/route_localnet": "1",
        # Only what the rules see passes, and they are for IPv4.
        f"net/ipv6/conf/{device}/disable_ipv6": "1",
    }


def bridge_sysctls(device: str) -> dict[str, str]:
    """Settings of a bridge: it answers every ARP question at once, so all packets are routed."""
    conf = f"net/ipv4/conf/{device}"
    return _device_sysctls(device) | {
        f"{conf}/proxy_arp": "1",
        f"{conf}/proxy_arp_pvlan": "1",
        f"net/ipv4/neigh/{device}/proxy_delay": "0",
    }


def _bridges_sysctls(bridges: Iterable[Bridge]) -> dict[str, str]:
    settings: dict[str, str] = {}
    for bridge in bridges:
        settings |= bridge_sysctls(bridge.name)
    return settings
