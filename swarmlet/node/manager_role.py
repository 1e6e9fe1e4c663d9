"""Starts and stops the manager of this node as its role changes."""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from swarmlet.api.backend import ManagerHealth
from swarmlet.clock import Rng, WallClock, next_tick
from swarmlet.consensus.driver import SyncObjConsensus
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.manager.job_logs import LogReader
from swarmlet.manager.manager import Manager
from swarmlet.manager.replica import Replica
from swarmlet.model.board import RaftStatus
from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.objects import STATE_DIFFERS
from swarmlet.model.specs import Role
from swarmlet.node import addresses
from swarmlet.node.autolock import AutolockManager
from swarmlet.node.certificate import CHECK, CertificateRenewer
from swarmlet.node.state_dir import NodeFileStore, StateDir
from swarmlet.node.transport import NodeTransport
from swarmlet.pacing import RateLimiter
from swarmlet.polling import coarse_deadline, poll_until
from swarmlet.rpc.calls import CheckRequest, JoinRaftRequest, LeaveRaftRequest, RemoveMemberRequest
from swarmlet.rpc.core.messages import Peer
from swarmlet.state.commands import FORMAT, AnyCommand, PutNode

log = structlog.get_logger()

#: Seconds between two tries to become a Raft member.
MEMBER_RETRY: Final = 0.25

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

#: Seconds between two looks whether a manager that joins has caught up.
SETTLE_CHECK: Final = 0.02

#: Seconds for a manager that shall be none to hear from Raft's members why.
VERDICT: Final = 3.0


class RoleManager:
    """Starts and ends the manager part; ``manager`` is the present one."""

    def __init__(  # noqa: PLR0913 - the node wires it once
        self,
        state: StateDir,
        notes: NodeFileStore,
        identities: CertificateRenewer,
        port: NodeTransport,
        *,
        read_log: LogReader,
        now: WallClock,
        rng: Rng,
    ) -> None:
        self.manager: Manager | None = None
        #: Called when the manager begins to lead.
        self.on_leadership: Callable[[], None] = lambda: None
        #: Set once a manager part has ended.
        self.manager_gone = trio.Event()
        self._state = state
        self._notes = notes
        self._identities = identities
        self._port = port
        self._read_log = read_log
        self._now = now
        self._rng = rng
        self._role_changed = trio.Event()
        self._scope: trio.CancelScope | None = None
        self._switch_lock = trio.Lock()  # one start or end of the manager part at a time
        self._nursery: trio.Nursery | None = None
        self._lock: AutolockManager | None = None
        #: Why the cluster knows another address of this manager, or "".
        self.address_problem = ""
        #: Where managers are, as nodes said that know no leader either.
        self._discovered_addrs: dict[str, str] = {}
        #: How many addresses of a manager did not answer, since one did.
        self._failed = Counter[str]()

    async def run(
        self,
        founding: Sequence[AnyCommand] = (),
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Be what the cluster wants, until cancelled. Raises Damaged or DiskFailed.

        ``founding`` are the first commands of a new cluster.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if self._identities.identity.role is Role.MANAGER:
                manager = await self._start(nursery, bootstrap=bool(founding))
                if founding:
                    await manager.proposer.adopt_format(FORMAT)
                    await manager.proposer.propose(*founding)
            elif self._state.keyring.path.exists():
                self._forget_raft()  # a demotion that was interrupted
            task_status.started()
            await self._follow_role(nursery)

    def wake(self) -> None:
        """The leader has spoken: change the certificate and the manager part if need be."""
        if self._identities.is_outdated() or self._is_stranded():
            self._role_changed.set()

    async def _follow_role(self, nursery: trio.Nursery) -> None:
        while True:
            await self._role_changed.wait()
            self._role_changed, before = trio.Event(), self._identities.identity.role
            if await self._is_claimed():
                continue
            await self._identities.update()
            async with self._switch_lock:
                if self._identities.identity.role is Role.WORKER or self._is_stranded():
                    await self._stop()
                if self._identities.identity.role is Role.MANAGER and self.manager is None:
                    await self._start(nursery)
            if self._identities.identity.role is not before:
                log.info("role-changed", role=self._identities.identity.role)

    # What others wait for, and ask of it.

    async def wait_ready(self) -> None:
        """Wait until a manager votes, and is locked if the cluster wants that."""
        # Raft's configuration has no event to wait for, and this happens once in a node's life.
        while self.manager is not None and not (self.manager.is_ready() and self._is_in_line()):  # noqa: ASYNC110
            await trio.sleep(SETTLE_CHECK)

    def _is_in_line(self) -> bool:
        return self._lock is None or self._lock.is_in_sync()

    async def wait_cluster_known(self) -> None:
        """Wait until this node, if it is a manager, knows its cluster's state."""
        if self.manager is None:
            return
        replica = self.manager.replica
        with replica.watch() as watch:
            while replica.view.cluster is None:
                await watch.wait()
                watch.take()

    def is_demoted(self) -> bool:
        """Whether this node is a manager that shall be none."""
        node = self.manager.replica.view.node(self._notes.node_id) if self.manager else None
        return node is not None and node.spec.role is Role.WORKER

    async def _is_claimed(self) -> bool:
        """Whether it is another cluster of two that wants this manager as its worker.

        To obey would throw away what only this one has. Raft's members know it, soon after a start.
        """
        manager = self.manager
        if manager is None or self._identities.desired_role is Role.MANAGER or self.is_demoted():
            return False
        with trio.move_on_after(VERDICT):
            while not (manager.member.removed or manager.member.split_peers()):  # noqa: ASYNC110 - as above
                await trio.sleep(SETTLE_CHECK)
        return bool(manager.member.split_peers())

    async def leave_raft(self) -> None:
        """Take this manager out of Raft, so that the others keep their quorum."""
        manager = self.manager
        if manager is None or manager.is_sole_voter():
            return
        await manager.step_down()
        await self._port.call_any(
            self._other_addrs(), RemoveMemberRequest(member=self._notes.node_id)
        )

    async def force_new_cluster(self, addr: str) -> None:
        """Go on as the only manager, which others reach at ``addr``."""
        assert self._nursery is not None
        own_peer = Peer(self._notes.node_id, addr)
        other = addr != self._notes.file.advertise_addr
        changes: dict[str, object] = {"asked_addr": addr, "had_addr": False} if other else {}
        self._notes.update(alone=True, advertise_addr=addr, managers=(own_peer,), **changes)
        # Not here: whoever asked for it may hang up meanwhile.
        self._nursery.start_soon(self._restart, self._nursery)
        while self._notes.file.alone:  # noqa: ASYNC110 - as in settled()
            await trio.sleep(SETTLE_CHECK)

    # Its start and its end.

    async def _start(self, nursery: trio.Nursery, *, bootstrap: bool = False) -> Manager:
        self._state.check_raft(self._notes.file)
        replica, keyring = Replica(), self._state.keyring
        member = SyncObjConsensus(
            self._notes.node_id,
            bootstrap=[self._notes.node_id] if bootstrap else None,
            alone=self._notes.file.alone,
            directory=self._state.raft,
            key=keyring.keys.raft,
            former_key=keyring.previous_keys.raft if keyring.previous_keys else None,
            state_machine=replica,
            dial=lambda peer: self._dial(self._port.dial_raft, peer),
            rng=self._rng,
        )
        self._notes.update(voted=True)  # its files exist by now, and it has not voted yet
        manager = self.manager = Manager(
            self._notes.node_id,
            replica=replica,
            member=member,
            dial=lambda peer: self._dial(self._port.dial_manager, peer),
            probe=self._port.probe,
            probe_health=self._finds_fit,
            has_link=lambda: addresses.has_link(self._notes.file.advertise_addr),
            read_log=self._read_log,
            node_dialer=self._port,
            now=self._now,
            rng=self._rng,
        )
        manager.on_leadership = self.on_leadership
        manager.members.own_dates = self._identities.own_dates
        self._port.manager = manager
        self._lock = AutolockManager(
            keyring,
            manager,
            seal=self._identities.save,
            reseal=member.rekey,
            renew=self._identities.renew,
        )
        await nursery.start(self._run_manager, manager)
        nursery.start_soon(self._become_member, manager)
        nursery.start_soon(self._demote_others, manager)
        nursery.start_soon(self._announce, manager)
        nursery.start_soon(self._find_nodes, manager)
        nursery.start_soon(self._renew_expired_certificate, manager)
        return manager

    async def _run_manager(
        self, manager: Manager, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        self.manager_gone = trio.Event()
        with trio.CancelScope() as scope:
            self._scope = scope
            try:
                async with trio.open_nursery() as nursery:
                    if self._lock is not None:
                        nursery.start_soon(self._lock.run)
                    nursery.start_soon(self._reset_if_diverged, manager)
                    await manager.run(task_status=task_status)
            finally:
                self.manager = self._port.manager = None
                manager.replica.close()
                self.manager_gone.set()

    async def _stop(self) -> None:
        if self.manager is not None:
            await self._end()
            self._forget_raft()

    async def _end(self) -> None:
        if self.manager is not None and self._scope is not None:
            self._scope.cancel()
            await self.manager_gone.wait()

    async def _restart(self, nursery: trio.Nursery, *, empty: bool = False) -> None:
        async with self._switch_lock:
            await (self._stop if empty else self._end)()
            await self._start(nursery)

    async def _reset_if_diverged(self, manager: Manager) -> None:
        """Begin anew when the leader says that this state is not that of the others.

        First its member leaves Raft: an empty disk must not vote in its place.
        """
        await manager.differs.wait()
        log.error("manager-begins-anew", reason=STATE_DIFFERS)
        await manager.step_down()
        while True:
            try:
                await self._port.call_any(self._other_addrs(), LeaveRaftRequest())
            except SwarmletError as exc:
                log.info("still-a-member", reason=exc.message)
                await trio.sleep(MEMBER_RETRY)
            else:
                break
        assert self._nursery is not None
        self._nursery.start_soon(partial(self._restart, self._nursery, empty=True))

    def _forget_raft(self) -> None:
        """This node is no manager any more, or one that begins anew.

        The latter keeps its keyring: that may be all that opens its private key. Otherwise it goes
        last, as a sign that there may be more to remove.
        """
        self._notes.update(voted=False)
        self._state.wipe_raft()
        if self._identities.identity.role is Role.WORKER:
            self._state.keyring.remove()

    # Its place among the managers.

    async def _dial(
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
        node = self.manager.replica.view.node(node_id) if self.manager else None
        addrs = [node.manager_addr] if node is not None else []
        addrs += [peer.addr for peer in self._notes.file.managers if peer.id == node_id]
        addrs += [self._discovered_addrs.get(node_id, ""), *self._notes.given]
        return [addr for addr in dict.fromkeys(addrs) if addr] or [""]

    def _other_addrs(self) -> list[str]:
        addrs = dict.fromkeys((*self._notes.manager_addrs(), *self._discovered_addrs.values()))
        return [addr for addr in addrs if addr != self._own_addr]

    @property
    def _own_addr(self) -> str:
        return self._notes.file.advertise_addr

    async def _finds_fit(self, node_id: str, addr: str) -> bool | None:
        """Whether a node, or this one, could run tasks; None if its daemon does not answer."""
        if node_id == self._notes.node_id:
            return self._port.is_ready()
        return await self._port.probe_readiness(node_id, addr)

    async def _become_member(self, manager: Manager) -> None:
        """Ask to be made a voter, unless this member is one already."""
        while self.manager is manager and not (manager.joined or manager.is_voter()):
            request = JoinRaftRequest(addr=self._own_addr, reads=FORMAT)
            try:
                await self._port.call_any(self._other_addrs(), request)
                manager.joined = True
            except SwarmletError as exc:
                log.info("not-a-member-yet", reason=exc.message)
                await trio.sleep(MEMBER_RETRY)
        manager.joined = True

    async def _announce(self, manager: Manager) -> None:
        """Tell the others when this manager has another address than they know."""

        def has_work() -> bool:
            has_moved = self._recorded_addr(manager) not in ("", self._own_addr)
            return has_moved or bool(self.address_problem) or self.manager is not manager

        while self.manager is manager:
            await poll_until(has_work, period=ANNOUNCE_CHECK)
            addr = self._own_addr
            if self._recorded_addr(manager) in ("", addr) or not manager.is_voter():
                self.address_problem = ""
                continue
            try:
                await self._change_addr(manager, addr)
            except SwarmletError as exc:
                problem = (
                    f"the other managers do not know the new address {addr} of this manager: "
                    f"{exc.message}"
                )
                if problem != self.address_problem:
                    log.warning("address-not-announced", address=addr, reason=exc.message)
                self.address_problem = problem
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
                check = await self._port.request_check(other.id, other.addr, request)
                results.extend(probe.control is Connectivity.WELL for probe in check.peers)
            if any(results):
                nursery.cancel_scope.cancel()

        with trio.move_on_after(REACHED_WITHIN):
            async with trio.open_nursery() as nursery:
                for other in self._notes.other_managers():
                    nursery.start_soon(ask, other)
        return any(results) or not results

    async def _find_nodes(self, manager: Manager) -> None:
        """Tell nodes without a leader where this manager is: all that they know may be old.

        Managers that have moved, too, may have told them as well.
        """
        limit = trio.CapacityLimiter(FOUND_AT_ONCE)
        rate = RateLimiter(rate=FOUND_AT_ONCE, burst=FOUND_AT_ONCE)  # each costs a handshake

        async def announce(node: Peer) -> None:
            async with limit:
                with trio.move_on_after(FOUND_WITHIN), suppress(SwarmletError):
                    reply_addr = await self._port.announce_address(node, self._own_addr)
                    self._discovered_addrs.update((peer.id, peer.addr) for peer in reply_addr)

        def has_work() -> bool:
            is_leaderless = manager.member.leadership.leader is None
            return is_leaderless or bool(manager.lost_nodes()) or self.manager is not manager

        pause, before, leading_since = FIRST_FIND, ("", list[Peer]()), trio.current_time()
        while self.manager is manager:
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

    async def _renew_expired_certificate(self, manager: Manager) -> None:
        """Renew this manager's certificate here: without managers that have one nobody gets any."""
        await self.wait_cluster_known()
        while self.manager is manager:
            await self._identities.certify_manager(manager)
            await trio.sleep_until(coarse_deadline(CHECK))

    async def _demote_others(self, manager: Manager) -> None:
        """Make workers of the managers that this one goes on without."""
        while self.manager is manager and self._notes.file.alone:
            try:
                await manager.members.demote_other_managers(self._notes.node_id, self._own_addr)
            except SwarmletError as exc:
                log.info("other-managers-not-retired", reason=exc.message)
                await trio.sleep(MEMBER_RETRY)
            else:
                self._notes.update(alone=False)

    def _is_stranded(self) -> bool:
        """Whether this manager was demoted and promoted again before it could notice.

        Its Raft member was let go then: it must begin anew.
        """
        manager = self.manager
        return manager is not None and manager.is_stranded(
            peer.id for peer in self._notes.file.managers
        )


def manager_health(manager: Manager) -> dict[str, ManagerHealth]:
    """All managers by node identifier, as one of them sees them."""
    leader, ready = manager.member.leadership.leader, manager.members.reachable()
    voters = [status for status in manager.member.members() if status.voter]
    # The store knows best while somebody leads; without a leader only the streams tell.
    answer = {voter.id for voter in voters if (voter.id in ready if leader else voter.reachable)}
    if leader == manager.node_id:
        answer.add(manager.node_id)  # also if its own agent does not get through to it
    missed = {voter.id for voter in voters if not voter.dialable}
    if manager.reachability.unreachable_address():
        missed.add(manager.node_id)
    return {
        voter.id: ManagerHealth(
            leader=voter.id == leader,
            reachable=voter.id in answer - missed,
            answers=voter.id in answer,
        )
        for voter in voters
    }


def raft_status(manager: Manager) -> RaftStatus:
    """Consensus as one manager sees it."""
    member = manager.member
    stats, leadership = member.statistics(), member.leadership
    leads = leadership.is_leader
    return RaftStatus(
        leader=leadership.leader or "",
        term=stats.term,
        commit=stats.commit,
        log_bytes=stats.log_bytes,
        snapshot=stats.snapshot_index,
        matched={peer.id: stats.last - peer.lag for peer in member.members()} if leads else {},
    )
