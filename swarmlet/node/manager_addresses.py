"""Finds the addresses of the other managers, and announces this manager's address."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.lineage import LeaderPosition
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import AnnounceAddressRequest, CheckRequest
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import next_tick
from swarmlet.runtime.pacing import RateLimiter
from swarmlet.runtime.polling import poll_until
from swarmlet.state import commands

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager


#: Seconds between two checks whether this manager's address changed, and after a failed update.
ANNOUNCE_CHECK: Final = 1.0
ANNOUNCE_RETRY: Final = 2.0

#: Announcements to nodes without a leader: first and longest pause in seconds between rounds,
#: timeout for each node, and the limit of calls both at once and per second.
FIRST_PAUSE: Final = 1.0
LONGEST_PAUSE: Final = 16.0
ANNOUNCE_TIMEOUT: Final = 2.0
ANNOUNCE_LIMIT: Final = 32

#: Seconds without a leader after which announcements begin; an election takes less.
ELECTED_WITHIN: Final = 3.0

#: Timeout in seconds for the other managers to probe this one.
REACHED_WITHIN: Final = 5.0


class ManagerAddresses:
    """Tracks and announces managers' addresses. Its tasks run while the local manager does."""

    def __init__(self, node_file: NodeFileStore, transport: NodeTransport) -> None:
        #: Why the cluster still stores an outdated address of this manager, or "".
        self.problem = ""
        self._node_file = node_file
        self._transport = transport
        #: Managers' addresses that other leaderless nodes reported.
        self._discovered_addrs: dict[str, str] = {}
        #: For each manager, the index of the candidate address to dial next.
        self._failed = Counter[str]()

    async def dial(
        self, dial: Callable[[str, str], Awaitable[trio.abc.Stream]], node_id: str
    ) -> trio.abc.Stream:
        """Dial a manager. After a failure, the next call tries its next candidate address."""
        addrs = self._candidate_addrs(node_id)
        index = self._failed[node_id] % len(addrs)
        self._failed[node_id] = index + 1
        stream = await dial(node_id, addrs[index])
        self._failed[node_id] = index
        return stream

    def _candidate_addrs(self, node_id: str) -> list[str]:
        """A manager's possible addresses: from the store, saved, discovered, then configured."""
        manager = self._transport.manager
        node = manager.replica.view.node(node_id) if manager else None
        addrs = [node.manager_addr] if node is not None else []
        addrs += [peer.addr for peer in self._node_file.file.managers if peer.id == node_id]
        addrs += [self._discovered_addrs.get(node_id, ""), *self._node_file.configured_addrs]
        return [addr for addr in dict.fromkeys(addrs) if addr] or [""]

    def of_others(self) -> list[str]:
        addrs = dict.fromkeys((*self._node_file.manager_addrs(), *self._discovered_addrs.values()))
        return [addr for addr in addrs if addr != self._own_addr]

    @property
    def _own_addr(self) -> str:
        return self._node_file.file.advertise_addr

    async def announce(self, manager: Manager) -> None:
        """Update this manager's address in the cluster's state whenever it changes."""

        def has_work() -> bool:
            has_moved = self._recorded_addr(manager) not in ("", self._own_addr)
            return has_moved or bool(self.problem)

        while True:
            await poll_until(has_work, period=ANNOUNCE_CHECK)
            addr = self._own_addr
            if self._recorded_addr(manager) in ("", addr) or not manager.is_voter():
                self.problem = ""
                continue
            try:
                await self._change_addr(manager, addr)
            except SwarmletError as exc:
                problem = (
                    f"the other managers do not know the new address {addr} of this manager: "
                    f"{exc.message}"
                )
                if problem != self.problem:
                    log.warning("address-not-announced", address=addr, reason=exc.message)
                self.problem = problem
                await trio.sleep(ANNOUNCE_RETRY)

    def _recorded_addr(self, manager: Manager) -> str:
        node = manager.replica.view.node(self._node_file.node_id)
        return node.manager_addr if node is not None else ""

    async def _change_addr(self, manager: Manager, addr: str) -> None:
        """Commit this manager's new address. Raises SwarmletError."""
        if not await self._is_reachable(addr):
            raise Unavailable(f"no other manager can connect to this one at {addr}")
        await manager.proposer.barrier()
        node = manager.replica.view.node(self._node_file.node_id)
        if node is None or not node.manager_addr:
            return  # it was demoted meanwhile
        command = commands.PutNode(node=replace(node, manager_addr=addr), expect=node.version)
        await manager.proposer.propose(command)
        log.info("address-announced", before=node.manager_addr, now=addr)

    async def _is_reachable(self, addr: str) -> bool:
        """Whether another manager reaches this one at an address; True if none answers."""
        results = list[bool]()
        request = CheckRequest(peers=(Peer(self._node_file.node_id, addr),), quick=True)

        async def ask(other: Peer) -> None:
            with suppress(SwarmletError):
                check = (await self._transport.nodes.call(other, legacy.CHECK, request)).check
                results.extend(probe.control is Connectivity.WELL for probe in check.peers)
            if any(results):
                nursery.cancel_scope.cancel()

        with trio.move_on_after(REACHED_WITHIN):
            async with trio.open_nursery() as nursery:
                for other in self._node_file.other_managers():
                    nursery.start_soon(ask, other)
        return any(results) or not results

    async def find_nodes(self, manager: Manager) -> None:
        """Announce this manager's address to leaderless nodes, which may have only old addresses.

        Their replies carry the addresses of other managers that have moved.
        """
        limit = trio.CapacityLimiter(ANNOUNCE_LIMIT)
        rate = RateLimiter(rate=ANNOUNCE_LIMIT, burst=ANNOUNCE_LIMIT)  # each costs a handshake

        async def announce(node: Peer) -> None:
            async with limit:
                with trio.move_on_after(ANNOUNCE_TIMEOUT), suppress(SwarmletError):
                    position = await self.exchange_positions(node)
                    await manager.members.lineage.require_descent(node.id, position)

        def has_work() -> bool:
            is_leaderless = manager.member.leadership.leader is None
            return is_leaderless or bool(manager.lost_nodes())

        backoff = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        pause, before, leading_since = backoff.delay(), ("", list[Peer]()), trio.current_time()
        while True:
            if before[1] or has_work():
                await trio.sleep_until(next_tick(trio.current_time(), pause))
            else:
                await poll_until(has_work, period=pause)
                leading_since = trio.current_time() - pause
            if manager.member.leadership.leader is not None:
                leading_since = trio.current_time()
            elif trio.current_time() < leading_since + ELECTED_WITHIN:
                continue
            nodes = manager.lost_nodes()
            if not nodes or before != (self._own_addr, nodes):
                backoff.reset()
            pause, before = backoff.delay(), (self._own_addr, nodes)
            if not nodes:
                continue
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    await rate.wait()
                    nursery.start_soon(announce, node)

    async def exchange_positions(self, node: Peer) -> LeaderPosition | None:
        """Send a node this manager's address; return the leader log position that it last saw."""
        request = AnnounceAddressRequest(
            addr=self._own_addr, position=self._node_file.last_leader.position
        )
        answer = await self._transport.nodes.call(node, legacy.ANNOUNCE, request)
        self._discovered_addrs.update((peer.id, peer.addr) for peer in answer.managers)
        return answer.position
