"""Where the other managers are, and how they and the nodes learn where this one is."""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.manager.manager import Manager
from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.lineage import LeaderPosition
from swarmlet.node.state_dir import NodeFileStore
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import AnnounceAddressRequest, CheckRequest
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime.clock import next_tick
from swarmlet.runtime.pacing import RateLimiter
from swarmlet.runtime.polling import poll_until
from swarmlet.state.commands import PutNode

log = structlog.get_logger()

#: Seconds between two looks whether this manager's address is the one that others know, and after
#: a try to tell them.
ANNOUNCE_CHECK: Final = 1.0
ANNOUNCE_RETRY: Final = 2.0

#: Seconds between two rounds of telling nodes without a leader where this manager is, doubled while
#: they are the same; for one node to take it; and how many are told at once, and in a second.
FIRST_FIND: Final = 1.0
LAST_FIND: Final = 16.0
FOUND_WITHIN: Final = 2.0
FOUND_AT_ONCE: Final = 32

#: Seconds without a leader after which it is no mere election.
ELECTED_WITHIN: Final = 3.0

#: Seconds for the other managers to find out whether they reach this one.
REACHED_WITHIN: Final = 5.0


class ManagerAddresses:
    """What this node knows of them. Its tasks run as long as a manager part does."""

    def __init__(self, notes: NodeFileStore, port: NodeTransport) -> None:
        #: Why the cluster knows another address of this manager, or "".
        self.problem = ""
        self._notes = notes
        self._port = port
        #: Where managers are, as nodes said that know no leader either.
        self._discovered_addrs: dict[str, str] = {}
        #: How many addresses of a manager did not answer, since one did.
        self._failed = Counter[str]()

    async def dial(
        self, dial: Callable[[str, str], Awaitable[trio.abc.Stream]], node_id: str
    ) -> trio.abc.Stream:
        """Dial a manager: each time at the next address it may have, until it answers at one."""
        addrs = self._candidate_addrs(node_id)
        index = self._failed[node_id] % len(addrs)
        self._failed[node_id] = index + 1
        stream = await dial(node_id, addrs[index])
        self._failed[node_id] = index
        return stream

    def _candidate_addrs(self, node_id: str) -> list[str]:
        """The addresses that a manager may have: the store knows best, unless it is behind.

        The settings name addresses for when all have changed; they do not say whose.
        """
        manager = self._port.manager
        node = manager.replica.view.node(node_id) if manager else None
        addrs = [node.manager_addr] if node is not None else []
        addrs += [peer.addr for peer in self._notes.file.managers if peer.id == node_id]
        addrs += [self._discovered_addrs.get(node_id, ""), *self._notes.given]
        return [addr for addr in dict.fromkeys(addrs) if addr] or [""]

    def of_others(self) -> list[str]:
        """Where another manager may answer."""
        addrs = dict.fromkeys((*self._notes.manager_addrs(), *self._discovered_addrs.values()))
        return [addr for addr in addrs if addr != self._own_addr]

    @property
    def _own_addr(self) -> str:
        return self._notes.file.advertise_addr

    async def announce(self, manager: Manager) -> None:
        """Tell the others when this manager has another address than they know."""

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
        """The address that the cluster has of this manager, "" where it is none."""
        node = manager.replica.view.node(self._notes.node_id)
        return node.manager_addr if node is not None else ""

    async def _change_addr(self, manager: Manager, addr: str) -> None:
        """Have the cluster know this manager's new address. Raises SwarmletError."""
        if not await self._is_reachable(addr):
            raise Unavailable(f"no other manager can connect to this one at {addr}")
        await manager.proposer.barrier()
        node = manager.replica.view.node(self._notes.node_id)
        if node is None or not node.manager_addr:
            return  # it was demoted meanwhile
        command = PutNode(node=replace(node, manager_addr=addr), expect=node.version)
        await manager.proposer.propose(command)
        log.info("address-announced", before=node.manager_addr, now=addr)

    async def _is_reachable(self, addr: str) -> bool:
        """Whether another manager reaches this one at an address; True if none can say."""
        results = list[bool]()
        request = CheckRequest(peers=(Peer(self._notes.node_id, addr),), quick=True)

        async def ask(other: Peer) -> None:
            with suppress(SwarmletError):
                check = (await self._port.nodes.call(other, legacy.CHECK, request)).check
                results.extend(probe.control is Connectivity.WELL for probe in check.peers)
            if any(results):
                nursery.cancel_scope.cancel()

        with trio.move_on_after(REACHED_WITHIN):
            async with trio.open_nursery() as nursery:
                for other in self._notes.other_managers():
                    nursery.start_soon(ask, other)
        return any(results) or not results

    async def find_nodes(self, manager: Manager) -> None:
        """Tell nodes without a leader where this manager is: all that they know may be old.

        Managers that have moved, too, may have told them as well.
        """
        limit = trio.CapacityLimiter(FOUND_AT_ONCE)
        rate = RateLimiter(rate=FOUND_AT_ONCE, burst=FOUND_AT_ONCE)  # each costs a handshake

        async def announce(node: Peer) -> None:
            async with limit:
                with trio.move_on_after(FOUND_WITHIN), suppress(SwarmletError):
                    position = await self.exchange_positions(node)
                    await manager.members.lineage.require_descent(node.id, position)

        def has_work() -> bool:
            is_leaderless = manager.member.leadership.leader is None
            return is_leaderless or bool(manager.lost_nodes())

        pause, before, leading_since = FIRST_FIND, ("", list[Peer]()), trio.current_time()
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
            is_retry = bool(nodes) and before == (self._own_addr, nodes)
            pause = min(2 * pause, LAST_FIND) if is_retry else FIRST_FIND
            before = (self._own_addr, nodes)
            if not nodes:
                continue
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    await rate.wait()
                    nursery.start_soon(announce, node)

    async def exchange_positions(self, node: Peer) -> LeaderPosition | None:
        """Tell a node where this manager is; return the last position that the node has obeyed."""
        request = AnnounceAddressRequest(
            addr=self._own_addr, position=self._notes.last_leader.position
        )
        answer = await self._port.nodes.call(node, legacy.ANNOUNCE, request)
        self._discovered_addrs.update((peer.id, peer.addr) for peer in answer.managers)
        return answer.position
