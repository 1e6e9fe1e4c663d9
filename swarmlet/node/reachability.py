"""Tries whether this node and the others reach each other, for ``join`` and ``doctor``."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.networks.peer_health import separate_tunnels, tunnel_of
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.host.core.facts import ReachFacts
from swarmlet.model import paths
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

#: Seconds for the records of a node that has just joined to arrive and to reach the kernel.
RECORDS_WITHIN: Final = 3.0

#: Seconds for which a silent peer is asked: WireGuard repeats a handshake after five.
PATH_WITHIN: Final = 7.0

#: The same before a join is undone for it.
JOIN_PATH_WITHIN: Final = 16.0

#: Seconds for one other node to try this node's port, and for all that are asked.
PROBE_BACK_WITHIN: Final = 5.0
PROBES_BACK_WITHIN: Final = 10.0

_POLL: Final = 0.05


class ReachabilityProbe:
    """Probes on request; it keeps nothing."""

    def __init__(
        self, notes: NodeFileStore, port: NodeTransport, networking: NetworkManager
    ) -> None:
        self._notes = notes
        self._port = port
        self._networking = networking

    async def join_failure(self) -> FailedPrecondition | None:
        """Why this worker, which has just joined, can exchange no packets with any manager."""
        if self._port.manager is not None:
            return None
        await self._wait_records()
        tables, file = self._networking.tables, self._notes.file
        managers = [peer for peer in self._ready_peers() if self._notes.is_manager(peer.id)]
        failures = [data_path_failure(tables, manager, file) for manager in managers]
        if not failures or None in failures:
            return None
        own = tables.own_peer
        numbers = {peer.number for peer in managers if own and not paths.obstacle(own, peer)}
        with trio.move_on_after(JOIN_PATH_WITHIN):
            while numbers:
                replies = await self._networking.probe_peers(numbers)
                if not replies or any(reply is not False for reply in replies.values()):
                    return None
                await trio.sleep(_POLL)
        return failures[0]

    async def facts(self) -> ReachFacts:
        """What is found now."""
        await self._wait_records()
        own, peers = self._networking.tables.own_peer, self._ready_peers()
        if own is None:
            return ReachFacts()
        tables, numbers = self._networking.tables, [peer.number for peer in peers]
        tunnels = [tunnel_of(n) for n in separate_tunnels(tables).intersection(numbers)]
        replies: dict[int, bool | None] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe_until_answered, [*numbers, *tunnels], replies)
            facts = await self._probe_back() if peers else ReachFacts()
        plain = [peer for peer in peers if not paths.needs_tunnel(own, peer)]
        silent = [peer for peer in peers if not replies.get(peer.number, True)]
        tunnelled = [peer for peer in silent if peer not in plain]
        tunnelled += [
            p for p in plain if p not in silent and not replies.get(tunnel_of(p.number), True)
        ]
        return replace(
            facts,
            data_address=own.addr,
            other_addresses=await self._other_addresses(own.addr),
            behind_nat=own.behind_nat,
            encryption=own.encryption,
            peers=len(peers),
            answering=sum(bool(replies.get(number)) for number in numbers),
            silent=_names(peer for peer in silent if peer in plain),
            silent_tunnels=_names(tunnelled),
            obstacles={p.hostname or p.id: why for p in peers if (why := paths.obstacle(own, p))},
            public=_names(p for p in plain if paths.is_public(own.addr) or paths.is_public(p.addr)),
            not_ready=_names(
                peer
                for peer in tables.peers.values()
                if peer.reach is not Reachability.READY and peer.hostname and peer.id != own.id
            ),
            outdated=_names(p for p in peers if p.network_version < paths.NETWORK_VERSION),
        )

    async def _wait_records(self) -> None:
        with trio.move_on_after(RECORDS_WITHIN):
            if not self._is_described():
                await poll_until(self._is_described, period=_POLL)
            await self._networking.wait_applied()

    def _is_described(self) -> bool:
        own = self._networking.tables.own_peer
        return own is not None and bool(own.hostname)

    def _ready_peers(self) -> list[PeerRecord]:
        """Not those that are still joining: they have no name yet."""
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
        """Have another node connect to this one: a manager, or for the only manager a worker."""
        file = self._notes.file
        with trio.move_on_after(PROBES_BACK_WITHIN), suppress(SwarmletError):
            if managers := [peer.addr for peer in self._notes.other_managers()]:
                request = ProbeBackRequest(port=addresses.split_host_port(file.listen_addr)[1])
                answer = await self._port.call_any(managers, request, seconds=PROBE_BACK_WITHIN)
                assert isinstance(answer, ProbeBackResponse)
                return ReachFacts(tried_at=answer.addr, reached=answer.reached)
            own = Peer(self._notes.node_id, file.advertise_addr)
            for peer in await self._port.manager.addresses() if self._port.manager else ():
                if peer.id != own.id and await self._port.probe(peer.id, peer.addr):
                    question = CheckRequest(peers=(own,), quick=True)
                    check = (await self._port.nodes.call(peer, legacy.CHECK, question)).check
                    reached = any(found.control is Connectivity.WELL for found in check.peers)
                    return ReachFacts(tried_at=own.addr, reached=reached)
        return ReachFacts()

    async def _other_addresses(self, used: str) -> dict[str, str]:
        """The addresses that were not chosen, with their interfaces, unless an operator chose."""
        file = self._notes.file
        if not (file.asked_addr or file.data_addr) and addresses.has_address(used):
            with suppress(SwarmletError):
                interfaces = await addresses.list_interfaces(CommandRunner(), version=4)
                return {a: i.name for i in interfaces for a in i.addresses if a != used}
        return {}


def _names(peers: Iterable[PeerRecord]) -> tuple[str, ...]:
    return tuple(sorted(peer.hostname or peer.id for peer in peers))
