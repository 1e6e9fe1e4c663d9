"""Plans the links of encrypted networks: VXLAN inside WireGuard, with no unencrypted fallback.

They have their own VXLAN device, which sends to addresses that only the tunnels reach. Replies to a
client's entry node have their own policy rules, which refuse a packet without a route. The rules
against leaks are in :mod:`swarmlet.net.plan.filtering`.

Other networks use the same device towards nodes behind NAT, and if all traffic is encrypted.
"""

import functools
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import Final

from swarmlet.model.forwarding import PeerRecord
from swarmlet.model.networks import LANE_POOL, NodeAddressKind, node_address
from swarmlet.model.tunnels import LANES, is_key, lane_ports
from swarmlet.net.plan.constants import (
    ENCRYPTED_DEVICE,
    ENCRYPTED_VNI,
    ENCRYPTION_OVERHEAD,
    FIRST_ENCRYPTED_TABLE,
    LANE_DEVICES,
    VXLAN_OVERHEAD,
    vtep_mac,
)
from swarmlet.net.plan.facts import LocalTunnel
from swarmlet.net.plan.links import (
    Destination,
    LinkState,
    NextHop,
    OnDevice,
    Routes,
    Tunnel,
    TunnelPeer,
    Vxlan,
)
from swarmlet.net.plan.routing import reply_route, via_node
from swarmlet.net.plan.topology import Topology, reply_mtu

_LANE_ADDRESS_KINDS: Final = (NodeAddressKind.FIRST_LANE, NodeAddressKind.SECOND_LANE)

#: Keepalive interval in seconds, so that no packet waits for a handshake (a session lasts 180 s).
#: It also makes a rebooted host shake hands at once; peers kept using the old session for 27 s.
KEEPALIVE: Final = 20

#: Keepalive interval behind NAT: only the node's packets open its router and announce its address.
NAT_KEEPALIVE: Final = 5

#: The fallback route for tunnel addresses while their tunnel is missing.
_UNREACHABLE_ROUTE: Final = Destination(LANE_POOL, kind="unreachable")


def tunnel_problems(
    topology: Topology, no_tunnel: str, hosting_nodes: AbstractSet[int]
) -> Iterator[str]:
    """Describe why encrypted tasks on these nodes are unreachable.

    ``no_tunnel`` is the reason why this node has no keys, if it has none.
    """
    if not topology.has_tunnels:
        return
    if topology.own is None:
        if no_tunnel:
            scope = "through tunnels" if topology.keeps_tunnels else "in encrypted networks"
            yield f"this node cannot reach other nodes {scope}: {no_tunnel}"
        return
    for number in sorted(hosting_nodes - {topology.me} - topology.keyed.keys()):
        peer = topology.peers.get(number)
        if peer and peer.behind_nat and topology.behind_nat:
            continue
        name = (peer.hostname or peer.id) if peer else str(number)
        yield (
            f"node {name} has no tunnel key: this node cannot reach its tasks in encrypted networks"
        )


@functools.lru_cache(maxsize=8)
def plan_tunnel_links(topology: Topology, *, required: bool) -> LinkState:
    """The devices, tunnels and routes for encrypted networks.

    ``required``: their packets may have to pass between this node and others.
    """
    if not topology.has_tunnels:
        return LinkState()
    own_tunnel = topology.own
    if own_tunnel is None or not (required or topology.keeps_tunnels):
        return LinkState(routes={_UNREACHABLE_ROUTE: NextHop()})
    vtep = node_address(topology.me, NodeAddressKind.ENCRYPTED)
    vteps = {n: node_address(n, NodeAddressKind.ENCRYPTED) for n in topology.keyed}
    device = ENCRYPTED_DEVICE
    routes: Routes = {_UNREACHABLE_ROUTE: NextHop()}
    routes |= dict.fromkeys(vteps.values(), NextHop(device, source=vtep))
    mtu = reply_mtu(topology, encrypted=True)
    routes |= {reply_route(FIRST_ENCRYPTED_TABLE + n): via_node(n, device, mtu=mtu) for n in vteps}
    tunnels = dict(_tunnels(topology, own_tunnel))
    own_address = node_address(topology.me, _LANE_ADDRESS_KINDS[own_tunnel.keys.lane])
    lane_device = LANE_DEVICES[own_tunnel.keys.lane]
    for n, lane in _peer_lanes(topology):
        routes[node_address(n, _LANE_ADDRESS_KINDS[lane])] = NextHop(
            lane_device, source=own_address
        )
    return LinkState(
        devices={
            device: Vxlan(
                vni=ENCRYPTED_VNI,
                port=topology.data_port,
                local="",
                mac=vtep_mac(topology.me),
                mtu=topology.underlay_mtu - ENCRYPTION_OVERHEAD - VXLAN_OVERHEAD,
            )
        },
        tunnels=tunnels,
        addresses=frozenset([OnDevice(f"{vtep}/32", device)])
        | {
            OnDevice(
                f"{node_address(topology.me, _LANE_ADDRESS_KINDS[lane])}/32", LANE_DEVICES[lane]
            )
            for lane in LANES
            if LANE_DEVICES[lane] in tunnels
        },
        fdb={
            OnDevice(vtep_mac(n), device): node_address(n, _LANE_ADDRESS_KINDS[peer.tunnel.lane])
            for n, peer in topology.keyed.items()
            if peer.tunnel
        },
        neighbours={OnDevice(a, device): vtep_mac(n) for n, a in vteps.items()},
        routes=routes,
    )


def _tunnels(topology: Topology, own_tunnel: LocalTunnel) -> Iterator[tuple[str, Tunnel]]:
    """This node's WireGuard interfaces, one per key (two in a rotation), with all peers' keys."""
    ports = lane_ports(topology.data_port)
    for lane, key in enumerate(own_tunnel.keys.lanes):
        if not key:
            continue
        is_active = own_tunnel.warming or lane == own_tunnel.keys.lane
        yield (
            LANE_DEVICES[lane],
            Tunnel(
                key=key,
                port=ports[lane],
                mtu=topology.underlay_mtu - ENCRYPTION_OVERHEAD,
                peers={
                    peer.tunnel.lanes[peer_lane]: TunnelPeer(
                        endpoint="" if peer.behind_nat else f"{peer.addr}:{ports[peer_lane]}",
                        address=node_address(n, _LANE_ADDRESS_KINDS[peer_lane]),
                        keepalive=_keepalive(topology, peer, peer_lane) if is_active else 0,
                    )
                    for n, peer_lane in _peer_lanes(topology)
                    for peer in (topology.keyed[n],)
                    if peer.tunnel
                },
            ),
        )


def lanes_across_nat(topology: Topology) -> list[str]:
    """The peers' inner WireGuard addresses, for tunnels with at least one end behind NAT."""
    return [
        node_address(n, kind)
        for n, peer in topology.keyed.items()
        if topology.behind_nat or peer.behind_nat
        for kind in _LANE_ADDRESS_KINDS
    ]


def _keepalive(topology: Topology, peer: PeerRecord, lane: int) -> int:
    """The keepalive in seconds for a peer's key: for its active one, or behind NAT for both."""
    if topology.behind_nat:
        return NAT_KEEPALIVE
    return KEEPALIVE if peer.tunnel and lane == peer.tunnel.lane and not peer.behind_nat else 0


def _peer_lanes(topology: Topology) -> Iterator[tuple[int, int]]:
    for n, peer in topology.keyed.items():
        for lane in LANES:
            if peer.tunnel and is_key(peer.tunnel.lanes[lane]):
                yield n, lane
