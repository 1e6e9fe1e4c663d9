"""Plans the VXLAN device, neighbours, routes, policy rules and sysctls of a node."""

import functools
import ipaddress
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmlet.model.forwarding import Reachability
from swarmlet.model.networks import NODE_ADDRESSES, NodeAddressKind, node_address
from swarmlet.net.plan.constants import (
    BEFORE_ENGINE_CHAIN,
    DEVICE,
    ENCRYPTED,
    ENCRYPTED_DEVICE,
    ENGINE_CHAIN,
    ENTRY,
    FIRST_ENCRYPTED_TABLE,
    FIRST_RULE,
    FIRST_TABLE,
    FORWARD_CHAIN,
    INPUT_CHAIN,
    REPLY,
    RULE_PRIORITIES,
    TUNNEL_INPUT,
    VNI,
    VXLAN_OVERHEAD,
    vtep_mac,
)
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.links import (
    Destination,
    LinkState,
    NextHop,
    OnDevice,
    Routes,
    RuleMatch,
    Vxlan,
)
from swarmlet.net.plan.topology import Bridge, Topology, path_mtu, reply_mtu


def plan_links(
    topology: Topology,
    host: HostNetworkFacts,
    bridges: Iterable[Bridge],
    encrypted: LinkState,
) -> LinkState:
    """A node's link state without the routes to tasks. It includes the ``encrypted`` links."""
    own_peer = topology.peers.get(topology.me)
    device = Vxlan(
        vni=VNI,
        port=topology.data_port,
        local=own_peer.addr if own_peer and host.has_address else "",
        mac=vtep_mac(topology.me),
        mtu=host.underlay_mtu - VXLAN_OVERHEAD,
    )
    sysctls = host_sysctls()
    for bridge in bridges:
        sysctls |= bridge_sysctls(bridge.name)
    for name in (DEVICE, *encrypted.devices, *encrypted.tunnels):
        sysctls |= _device_sysctls(name)
    peers = _peer_links(topology)
    return LinkState(
        devices={DEVICE: device} | encrypted.devices,
        tunnels=encrypted.tunnels,
        addresses=peers.addresses | encrypted.addresses,
        fdb=peers.fdb | encrypted.fdb,
        neighbours=peers.neighbours | encrypted.neighbours,
        rules=_policy_rules(topology, host.first_rule, encrypts=bool(encrypted.devices)),
        routes=peers.routes | encrypted.routes,
        sysctls=sysctls,
        accept=_accept(host, has_tunnels=bool(encrypted.tunnels)),
        hairpin=frozenset(host.ports) if host.bridge_nf else frozenset(),
    )


def _accept(host: HostNetworkFacts, *, has_tunnels: bool) -> frozenset[str]:
    """The places in iptables that need our accept rule, or our packets would be dropped."""
    places = host.guarded
    if has_tunnels and INPUT_CHAIN in places:
        places |= {TUNNEL_INPUT}
    if host.accept_chain == ENGINE_CHAIN:
        return places | {BEFORE_ENGINE_CHAIN, FORWARD_CHAIN}
    return places | frozenset(filter(None, [host.accept_chain]))


@functools.lru_cache(maxsize=8)
def _peer_links(topology: Topology) -> LinkState:
    """The routes, neighbours and FDB entries for other nodes, and the reply routes through them."""
    vtep = node_address(topology.me)
    peers = {n: peer for n, peer in topology.peers.items() if n != topology.me}
    vteps = {n: node_address(n) for n in peers}
    routes: Routes = dict.fromkeys(vteps.values(), NextHop(DEVICE, source=vtep))
    mtu = reply_mtu(topology, encrypted=False)
    routes |= {reply_route(FIRST_TABLE + n): via_node(n, DEVICE, mtu=mtu) for n in peers}
    mtu = reply_mtu(topology, encrypted=False, tunnelled=True)
    for n in sorted(topology.tunnelled):
        routes[vteps[n]] = via_node(n, ENCRYPTED_DEVICE, source=vtep)
        routes[reply_route(FIRST_TABLE + n)] = via_node(n, ENCRYPTED_DEVICE, mtu=mtu)
    return LinkState(
        addresses=frozenset([OnDevice(f"{vtep}/32", DEVICE)]),
        # The device drops packets for all other nodes.
        fdb={OnDevice(vtep_mac(n), DEVICE): peers[n].addr for n in peers if n in topology.plain},
        neighbours={OnDevice(a, DEVICE): vtep_mac(n) for n, a in vteps.items()},
        routes=routes,
    )


def reply_route(table: int) -> Destination:
    """The default route in a peer's routing table, for replies to clients who came through it."""
    return Destination("default", str(table))


def via_node(node: int, device: str, *, source: str = "", mtu: int = 0) -> NextHop:
    """The next hop that is a node's address on one of the two VXLAN devices."""
    kind = NodeAddressKind.OVERLAY if device == DEVICE else NodeAddressKind.ENCRYPTED
    return NextHop(device, node_address(node, kind), source, mtu, onlink=True)


@functools.lru_cache(maxsize=8)
def next_hops(topology: Topology) -> dict[str, dict[int, NextHop | None]]:
    """For each network, the next hop to each reachable node; None for this node.

    A lost node is left out unless it is awaited, so connections to its tasks are refused at once.
    """
    reachable = [
        n
        for n in topology.peers
        if n in topology.stalled or topology.reachability(n) is not Reachability.LOST
    ]
    source = node_address(topology.me)
    plain = {
        n: via_node(n, ENCRYPTED_DEVICE if n in topology.tunnelled else DEVICE, source=source)
        for n in reachable
    } | {topology.me: None}
    source = node_address(topology.me, NodeAddressKind.ENCRYPTED)
    encrypted = {
        n: via_node(n, ENCRYPTED_DEVICE, source=source) for n in topology.keyed.keys() & reachable
    } | {topology.me: None}
    by_network = {n: encrypted if n in topology.encrypted else plain for n in topology.networks}
    for n, network in topology.networks.items():
        if network.mtu:
            mtu = functools.partial(path_mtu, network, topology.underlay_mtu)
            by_network[n] = {
                node: hop and replace(hop, mtu=mtu(tunnelled=node in topology.tunnelled))
                for node, hop in by_network[n].items()
            }
    return by_network


#: Connection tracking forgets a silent half-closed connection after a minute by default.
MINIMUM_SYSCTLS: Final = {"net/netfilter/nf_conntrack_tcp_timeout_close_wait": "3600"}


def host_sysctls() -> dict[str, str]:
    """The host-wide sysctls that forwarding needs. They are restored when the node leaves."""
    return {"net/ipv4/ip_forward": "1", "net/ipv4/conf/all/send_redirects": "0"} | MINIMUM_SYSCTLS


def _device_sysctls(device: str) -> dict[str, str]:
    conf = f"net/ipv4/conf/{device}"
    return {
        f"{conf}/forwarding": "1",
        # Loose mode: a reply may leave by another device than its request arrived on.
        f"{conf}/rp_filter": "2",
        f"{conf}/send_redirects": "0",
        # For this host's own connections from 127.0.0.1 to published ports.
        f"{conf}/route_localnet": "1",
        # Our rules filter only IPv4.
        f"net/ipv6/conf/{device}/disable_ipv6": "1",
    }


def bridge_sysctls(device: str) -> dict[str, str]:
    """The sysctls of a bridge. It answers every ARP request at once, so all packets are routed."""
    conf = f"net/ipv4/conf/{device}"
    return _device_sysctls(device) | {
        f"{conf}/proxy_arp": "1",
        f"{conf}/proxy_arp_pvlan": "1",
        f"net/ipv4/neigh/{device}/proxy_delay": "0",
    }


# --- policy rules -------------------------------------------------------------------------------
# Replies return through the node that their client came in by. A VPN's rules catch packets whatever
# their marks, so ours come before those of other programs.

#: We do not overtake rules below this priority. A rule that is added without a priority goes before
#: the host's first one, and wg-quick needs two free numbers there to keep its order.
_LOWEST_OVERTAKEN: Final = 32


def first_priority(foreign: Iterable[int]) -> int:
    """The priority of our first policy rule, given the priorities of other programs' rules."""
    earlier = (priority - RULE_PRIORITIES for priority in foreign if priority >= _LOWEST_OVERTAKEN)
    return min(FIRST_RULE, min(earlier, default=FIRST_RULE))


@functools.lru_cache(maxsize=8)
def _policy_rules(topology: Topology, first: int, *, encrypts: bool) -> dict[RuleMatch, str]:
    """Our policy rules from priority ``first`` on. Unmarked packets skip the rules for peers."""
    subnets = (network.subnet for network in topology.networks.values())
    rules = _main_table_rules(first + 4, subnets) if first < FIRST_RULE else {}
    peers = [n for n in topology.peers if n != topology.me]
    if not peers:
        return rules
    encrypted = REPLY | ENCRYPTED
    rules |= {
        RuleMatch(first, f"fwmark 0/{REPLY:#x}"): f"goto {first + 3}",
        # Encrypted replies must not fall through to the main table.
        RuleMatch(first + 2, f"fwmark {encrypted:#x}/{encrypted:#x}"): "unreachable",
        RuleMatch(first + 3): "nop",
    }
    rules |= {return_path_rule(first, n): f"lookup {FIRST_TABLE + n}" for n in peers}
    return rules | {
        return_path_rule(first, ENCRYPTED | n): f"lookup {FIRST_ENCRYPTED_TABLE + n}"
        for n in (topology.keyed if encrypts else ())
    }


def return_path_rule(first: int, number: int) -> RuleMatch:
    """The policy rule that matches replies to clients who entered through node ``number``."""
    return RuleMatch(first + 1, f"fwmark {REPLY | number:#x}/{REPLY | ENCRYPTED | ENTRY:#x}")


def _main_table_rules(priority: int, subnets: Iterable[str]) -> dict[RuleMatch, str]:
    """Policy rules that give our routes to tasks and nodes precedence over a VPN's routes."""
    ranges = ipaddress.collapse_addresses(map(ipaddress.IPv4Network, subnets))
    suppressed = {str(block): max(block.prefixlen - 1, 0) for block in ranges}
    # Only routes to single nodes: a tailnet may have other addresses of that range.
    suppressed[NODE_ADDRESSES] = 31
    return {
        RuleMatch(priority, f"to {block}"): f"lookup main suppress_prefixlength {length}"
        for block, length in suppressed.items()
    }
