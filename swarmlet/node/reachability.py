"""Probes whether this node and the others reach each other, for ``join`` and ``doctor``."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.networks.peer_health import separate_tunnels, tunnel_of
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model import paths
from swarmlet.model.api.host_facts import ReachFacts
from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.forwarding import PeerRecord, Reachability
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.node import addresses
from swarmlet.node.join_checks import data_path_failure
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import CheckRequest, ProbeBackRequest, ProbeBackResponse
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.polling import poll_until

#: Timeout in seconds for a new node's forwarding records to arrive and be applied.
RECORDS_WITHIN: Final = 3.0

#: Seconds for which a silent peer is probed: WireGuard repeats a handshake after five.
PATH_WITHIN: Final = 7.0

#: Seconds for which managers are probed before a join is undone.
JOIN_PATH_WITHIN: Final = 16.0

#: Timeouts in seconds for one other node to probe this node's port, and for all together.
PROBE_BACK_WITHIN: Final = 5.0
PROBES_BACK_WITHIN: Final = 10.0

_POLL: Final = 0.05


class ReachabilityProbe:
    """Probes the control and data paths between this node and the others, on demand."""

    def __init__(
        self, node_file: NodeFileStore, transport: NodeTransport, networking: NetworkManager
    ) -> None:
        self._node_file = node_file
        self._transport = transport
        self._networking = networking

    async def join_failure(self) -> FailedPrecondition | None:
        """The error of a newly joined worker that reaches no manager over the overlay, or None."""
        if self._transport.manager is not None:
            return None
        await self._wait_records()
        tables, file = self._networking.tables, self._node_file.file
        managers = [peer for peer in self._ready_peers() if self._node_file.is_manager(peer.id)]
        failures = [data_path_failure(tables, manager, file) for manager in managers]
        if not failures or None in failures:
            return None
        own_node = tables.own_peer
        numbers = {
            peer.number for peer in managers if own_node and not paths.obstacle(own_node, peer)
        }
        with trio.move_on_after(JOIN_PATH_WITHIN):
            while numbers:
                replies = await self._networking.probe_peers(numbers)
                if not replies or any(reply is not False for reply in replies.values()):
                    return None
                await trio.sleep(_POLL)
        return failures[0]

    async def facts(self) -> ReachFacts:
        """Probe all peers and return the results for ``doctor``."""
        await self._wait_records()
        own_node, peers = self._networking.tables.own_peer, self._ready_peers()
        if own_node is None:
            return ReachFacts()
        tables, numbers = self._networking.tables, [peer.number for peer in peers]
        tunnels = [tunnel_of(n) for n in separate_tunnels(tables).intersection(numbers)]
        replies: dict[int, bool | None] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe_until_answered, [*numbers, *tunnels], replies)
            facts = await self._probe_back() if peers else ReachFacts()
        plain = [peer for peer in peers if not paths.needs_tunnel(own_node, peer)]
        silent = [peer for peer in peers if not replies.get(peer.number, True)]
        tunnelled = [peer for peer in silent if peer not in plain]
        tunnelled += [
            p for p in plain if p not in silent and not replies.get(tunnel_of(p.number), True)
        ]
        return replace(
            facts,
            data_address=own_node.addr,
            other_addresses=await self._other_addresses(own_node.addr),
            behind_nat=own_node.behind_nat,
            encryption=own_node.encryption,
            peers=len(peers),
            answering=sum(bool(replies.get(number)) for number in numbers),
            silent=_names(peer for peer in silent if peer in plain),
            silent_tunnels=_names(tunnelled),
            obstacles={
                p.hostname or p.id: why for p in peers if (why := paths.obstacle(own_node, p))
            },
            obstacle_kinds={
                p.hostname or p.id: kind
                for p in peers
                if (kind := paths.obstacle_kind(own_node, p))
            },
            public=_names(
                p for p in plain if paths.is_public(own_node.addr) or paths.is_public(p.addr)
            ),
            not_ready=_names(
                peer
                for peer in tables.peers.values()
                if peer.reach is not Reachability.READY and peer.hostname and peer.id != own_node.id
            ),
            outdated=_names(p for p in peers if p.network_version < paths.NETWORK_VERSION),
        )

    async def _wait_records(self) -> None:
        with trio.move_on_after(RECORDS_WITHIN):
            if not self._is_described():
                await poll_until(self._is_described, period=_POLL)
            await self._networking.wait_applied()

    def _is_described(self) -> bool:
        own_node = self._networking.tables.own_peer
        return own_node is not None and bool(own_node.hostname)

    def _ready_peers(self) -> list[PeerRecord]:
        """The other nodes that are ready. Joining nodes have no hostname yet, and are left out."""
        tables = self._networking.tables
        others = (peer for peer in tables.peers.values() if peer.number != tables.me)
        return [peer for peer in others if peer.reach is Reachability.READY and peer.hostname]

    async def _probe_until_answered(
        self, numbers: Collection[int], replies: dict[int, bool | None]
    ) -> None:
        deadline = trio.current_time() + PATH_WITHIN
        while numbers and trio.current_time() < deadline:
            latest = await self._networking.probe_peers(numbers)
            replies |= latest
            if numbers := [number for number, answered in latest.items() if not answered]:
                await trio.sleep(_POLL)

    async def _probe_back(self) -> ReachFacts:
        """Have another node test this node's port: a manager, or a worker if there is no other."""
        file = self._node_file.file
        with trio.move_on_after(PROBES_BACK_WITHIN), suppress(SwarmletError):
            if managers := [peer.addr for peer in self._node_file.other_managers()]:
                request = ProbeBackRequest(port=addresses.split_host_port(file.listen_addr)[1])
                answer = await self._transport.call_any(
                    managers, request, seconds=PROBE_BACK_WITHIN
                )
                assert isinstance(answer, ProbeBackResponse)
                return ReachFacts(tried_at=answer.addr, reached=answer.reached)
            own_node = Peer(self._node_file.node_id, file.advertise_addr)
            for peer in (
                await self._transport.manager.addresses() if self._transport.manager else ()
            ):
                if peer.id != own_node.id and await self._transport.probe(peer.id, peer.addr):
                    query = CheckRequest(peers=(own_node,), quick=True)
                    check = (await self._transport.nodes.call(peer, legacy.CHECK, query)).check
                    reached = any(probe.control is Connectivity.WELL for probe in check.peers)
                    return ReachFacts(tried_at=own_node.addr, reached=reached)
        return ReachFacts()

    async def _other_addresses(self, used: str) -> dict[str, str]:
        """This machine's unused addresses with their interfaces, if none was chosen explicitly."""
        file = self._node_file.file
        if not (file.asked_addr or file.data_addr) and addresses.has_address(used):
            with suppress(SwarmletError):
                interfaces = await addresses.list_interfaces(CommandRunner(), version=4)
                return {a: i.name for i in interfaces for a in i.addresses if a != used}
        return {}


def _names(peers: Iterable[PeerRecord]) -> tuple[str, ...]:
    return tuple(sorted(peer.hostname or peer.id for peer in peers))
