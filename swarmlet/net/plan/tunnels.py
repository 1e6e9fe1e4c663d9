"""Encrypted networks: VXLAN inside WireGuard, and no way beside it.

Their packets have a VXLAN device of their own. It sends to other nodes' addresses inside of
tunnels, to which no other way leads; replies to the node that a client came in by have policy rules
of their own, which refuse what finds no route. Rules that stop what would leave, or comes, any
other way are in :mod:`swarmlet.net.plan.filtering`.

Other networks use the same device towards nodes behind NAT, and in a cluster that encrypts all.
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

_LANE_PLACES: Final = (NodeAddressKind.FIRST_LANE, NodeAddressKind.SECOND_LANE)

#: Seconds: tunnels in use, and of a lane that is about to be used, are kept ready, so that the
#: first packet waits for no handshake (WireGuard forgets one after 180). And an interface that is
#: new, as its host has booted, greets the others at once: they would go on with the old tunnel, and
#: were seen to do so for 27.
KEEPALIVE: Final = 20

#: Seconds, for a node behind NAT: only its own packets open its router, and show the others a new
#: address or port.
NAT_KEEPALIVE: Final = 5

#: Where a packet to another node's tunnel goes that finds no tunnel.
_UNREACHABLE_ROUTE: Final = Destination(LANE_POOL, kind="unreachable")


def tunnel_problems(
    topology: Topology, no_tunnel: str, hosting_nodes: AbstractSet[int]
) -> Iterator[str]:
    """Why tasks of encrypted networks, on these nodes, are not reached: one sentence for each.

    ``no_tunnel`` says why this node has no keys, where it has none.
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
def plan_tunnel_links(topology: Topology, underlay_mtu: int, *, required: bool) -> LinkState:
    """What is there for encrypted networks, beside their bridges.

    ``required``: packets of them may have to go to other nodes, or come from there.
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
    tunnels = dict(_tunnels(topology, underlay_mtu, own_tunnel))
    own_address = node_address(topology.me, _LANE_PLACES[own_tunnel.keys.lane])
    lane_device = LANE_DEVICES[own_tunnel.keys.lane]
    for n, lane in _peer_lanes(topology):
        routes[node_address(n, _LANE_PLACES[lane])] = NextHop(lane_device, source=own_address)
    return LinkState(
        devices={
            device: Vxlan(
                vni=ENCRYPTED_VNI,
                port=topology.data_port,
                local="",
                mac=vtep_mac(topology.me),
                mtu=underlay_mtu - ENCRYPTION_OVERHEAD - VXLAN_OVERHEAD,
            )
        },
        tunnels=tunnels,
        addresses=frozenset([OnDevice(f"{vtep}/32", device)])
        | {
            OnDevice(f"{node_address(topology.me, _LANE_PLACES[lane])}/32", LANE_DEVICES[lane])
            for lane in LANES
            if LANE_DEVICES[lane] in tunnels
        },
        fdb={
            OnDevice(vtep_mac(n), device): node_address(n, _LANE_PLACES[peer.tunnel.lane])
            for n, peer in topology.keyed.items()
            if peer.tunnel
        },
        neighbours={OnDevice(a, device): vtep_mac(n) for n, a in vteps.items()},
        routes=routes,
    )


def _tunnels(
    topology: Topology, underlay_mtu: int, own_tunnel: LocalTunnel
) -> Iterator[tuple[str, Tunnel]]:
    """An interface for each lane of this node, which knows both lanes of the others."""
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
                mtu=underlay_mtu - ENCRYPTION_OVERHEAD,
                peers={
                    peer.tunnel.lanes[peer_lane]: TunnelPeer(
                        endpoint="" if peer.behind_nat else f"{peer.addr}:{ports[peer_lane]}",
                        address=node_address(n, _LANE_PLACES[peer_lane]),
                        keepalive=_keepalive(topology, peer, peer_lane) if is_active else 0,
                    )
                    for n, peer_lane in _peer_lanes(topology)
                    for peer in (topology.keyed[n],)
                    if peer.tunnel
                },
            ),
        )


def lanes_across_nat(topology: Topology) -> list[str]:
    """The addresses inside the tunnels of peers, where one of the two ends is behind NAT."""
    return [
        node_address(n, place)
        for n, peer in topology.keyed.items()
        if topology.behind_nat or peer.behind_nat
        for place in _LANE_PLACES
    ]


def _keepalive(topology: Topology, peer: PeerRecord, lane: int) -> int:
    """A node behind NAT keeps both lanes of a peer open, which cannot open its next one."""
    if topology.behind_nat:
        return NAT_KEEPALIVE
    return KEEPALIVE if peer.tunnel and lane == peer.tunnel.lane and not peer.behind_nat else 0


def _peer_lanes(topology: Topology) -> Iterator[tuple[int, int]]:
    for n, peer in topology.keyed.items():
        for lane in LANES:
            if peer.tunnel and is_key(peer.tunnel.lanes[lane]):
                yield n, lane
