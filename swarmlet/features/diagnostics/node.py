"""Checks this node's networks and its connectivity to peers, for ``network doctor``."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import trio
from msgspec.structs import replace

from swarmlet.agent.networks.peer_health import devices_to
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.model.diagnostics import Connectivity, NodeCheck, PeerCheck, clock_offset
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import ForwardingTables, PeerRecord, Reachability
from swarmlet.model.networks import NodeAddressKind, node_address
from swarmlet.model.paths import ObstacleKind, ipv4_lack, needs_tunnel, obstacle, obstacle_kind
from swarmlet.net.kernel.ping import SMALL, TRIES, PingResults, ping_peers
from swarmlet.net.plan import report
from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE
from swarmlet.net.plan.planner import is_large
from swarmlet.rpc.calls import CheckRequest, CheckResponse, ConnectionsRequest, ConnectionsResponse
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.legacy import CHECK, CONNECTIONS
from swarmlet.runtime.pacing import compute

#: Control ports that are probed at the same time.
PARALLEL_PROBES: Final = 32

#: Ping attempts per node, in a small cluster. Busy nodes start their checks seconds apart: the peer
#: may still be repairing itself, and only overlapping pings show which direction is blocked.
PING_TRIES: Final = 10


class NetworkChecker(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._networking = context.agent.networking
        self._nodes = context.nodes
        self._manager = context.manager
        self._probe_daemon = context.agent.probe
        self._now = context.now
        self._rng = context.rng
        context.nodes.handle(CHECK, self._answer_check)
        context.nodes.handle(CONNECTIONS, self._count_connections)

    async def _answer_check(self, request: CheckRequest, _caller: str) -> CheckResponse:
        check = await self.check_local(request.peers, fix=request.fix, quick=request.quick)
        return CheckResponse(check=check)

    async def _count_connections(self, request: ConnectionsRequest, _: str) -> ConnectionsResponse:
        return ConnectionsResponse(tasks=await self._networking.connections(request.tasks))

    async def plan(self) -> tuple[str, dict[str, Any], str]:
        """This node's forwarding plan as text and as JSON, and the error of applying it, or ""."""
        plan, failure = await self._networking.desired_plan()
        text, document = await compute(
            lambda: (report.format_plan(plan), report.plan_to_json(plan)),
            is_long=is_large(plan.tables),
        )
        return text, document, failure

    async def check(self, node_id: str, *, fix: bool) -> NodeCheck:
        """Check the networks of a node. A worker can check only itself. Raises Unavailable."""
        directory = self._nodes.directory
        if self._manager() is None:
            peers = known_peers(self._networking.tables, directory.managers())
            return await self.check_local(peers, fix=fix)
        nodes = {peer.id: peer for peer in await directory.live_nodes()}
        node = nodes.pop(node_id, node_id)
        if node_id == self._nodes.node_id:
            return await self.check_local([*nodes.values()], fix=fix)
        sent, request = self._now(), CheckRequest(peers=tuple(nodes.values()), fix=fix)
        check = (await self._nodes.call(node, CHECK, request)).check
        return replace(check, offset=clock_offset(sent, check.began, check.ended, self._now()))

    async def check_local(
        self, peers: Sequence[Peer], *, fix: bool, quick: bool = False
    ) -> NodeCheck:
        """Check this node's networks, then probe its connectivity to ``peers``."""
        started_at = self._now()
        check = await self._networking.check(fix=fix)
        tables = self._networking.tables
        own = tables.own_peer
        overlay, encrypted = PingResults({}, {}), PingResults({}, {})
        control: dict[str, Connectivity] = {}
        ping = partial(
            self._ping, tries=TRIES if quick or len(peers) > PARALLEL_PROBES else PING_TRIES
        )
        async with trio.open_nursery() as nursery:
            for device, addresses in _overlay_addresses(tables, peers).items():
                mtu = check.mtu if device == DEVICE else check.encrypted_mtu or SMALL
                nursery.start_soon(ping, addresses, mtu, overlay, device)
            if check.encrypted_mtu:
                addresses = _encrypted_addresses(tables, peers)
                mtu = check.encrypted_mtu
                nursery.start_soon(ping, addresses, mtu, encrypted, ENCRYPTED_DEVICE)
            limit = trio.CapacityLimiter(PARALLEL_PROBES)
            for peer in filter(lambda peer: peer.addr, peers):
                nursery.start_soon(self._probe, peer, limit, control)

        def result_for(peer: Peer) -> PeerCheck:
            record = tables.peers.get(peer.id)
            kind, why = _obstacle_between(own, record)
            return PeerCheck(
                id=peer.id,
                hostname=record.hostname if record else "",
                addr=peer.addr,
                control=control.get(peer.id, Connectivity.UNTRIED),
                overlay=overlay.round_trip.get(peer.id, Connectivity.UNKNOWN),
                heard=overlay.inbound.get(peer.id, Connectivity.UNKNOWN),
                encrypted=encrypted.round_trip.get(peer.id, Connectivity.UNTRIED),
                tunnelled=bool(own and record and needs_tunnel(own, record)),
                obstacle=why,
                obstacle_kind=kind,
            )

        ended_at = self._now()
        return replace(check, began=started_at, ended=ended_at, peers=tuple(map(result_for, peers)))

    async def _ping(
        self, addresses: Mapping[str, str], mtu: int, results: PingResults, device: str, tries: int
    ) -> None:
        replies = await ping_peers(
            list(addresses.values()), mtu=mtu, rng=self._rng, device=device, tries=tries
        )
        for ident, address in addresses.items():
            results.round_trip[ident] = replies.round_trip[address]
            results.inbound[ident] = replies.inbound[address]

    async def _probe(
        self, peer: Peer, limit: trio.CapacityLimiter, results: dict[str, Connectivity]
    ) -> None:
        async with limit:
            reachable = await self._probe_daemon(peer.id, peer.addr)
            results[peer.id] = Connectivity.WELL if reachable else Connectivity.NONE


def _overlay_addresses(
    tables: ForwardingTables, peers: Sequence[Peer]
) -> dict[str, dict[str, str]]:
    """The overlay IP address to ping for each routed peer, by network device and node ID."""
    known = {record.number: record for peer in peers if (record := tables.peers.get(peer.id))}
    return {
        device: {known[number].id: node_address(number) for number in numbers}
        for device, numbers in devices_to(tables, known.values()).items()
    }


def _encrypted_addresses(tables: ForwardingTables, peers: Sequence[Peer]) -> dict[str, str]:
    """The encrypted overlay addresses of the peers that this node must have a tunnel to."""
    hosting_nodes = {
        task.node
        for task in tables.tasks.values()
        for attachment in task.attachments
        if (network := tables.networks.get(attachment.network_id)) and network.encrypted
    }
    own = tables.own_peer
    records = (tables.peers[peer.id] for peer in peers if peer.id in tables.peers)
    return {
        peer.id: node_address(peer.number, NodeAddressKind.ENCRYPTED)
        for peer in records
        if peer.number in hosting_nodes or peer.encryption is Encryption.RECEIVE
        if peer.tunnel is not None and not (own and own.behind_nat and peer.behind_nat)
    }


def known_peers(tables: ForwardingTables, managers: Sequence[Peer]) -> list[Peer]:
    """The nodes that a worker probes: all but lost ones. Only managers' ``addr`` is set."""
    addrs = {peer.id: peer.addr for peer in managers}
    return [
        Peer(peer.id, addrs.get(peer.id, ""))
        for peer in sorted(tables.peers.values(), key=lambda p: p.number)
        if peer.number != tables.me and peer.reach is not Reachability.LOST
    ]


def _obstacle_between(
    own: PeerRecord | None, peer: PeerRecord | None
) -> tuple[ObstacleKind | None, str]:
    """Why this node has no path to a peer, as a kind and in words; None and "" if it has one."""
    if own is None or peer is None:
        return None, ""
    if lack := ipv4_lack(own, peer):
        return ObstacleKind.NO_IPV4, lack
    return obstacle_kind(own, peer), obstacle(own, peer)
