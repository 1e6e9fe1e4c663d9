"""Starts and stops the manager of this node as its role changes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from swarmlet.api.backend import ManagerHealth
from swarmlet.control import roles
from swarmlet.errors import (
    AFTER_ROLLBACK,
    DiskFailed,
    FailedPrecondition,
    RestartNeeded,
    RolledBack,
    SwarmletError,
    first_of,
)
from swarmlet.features.base import FeatureContext
from swarmlet.model.dashboard import RaftStatus
from swarmlet.model.objects import STATE_DIFFERS
from swarmlet.model.specs import Role
from swarmlet.node import addresses
from swarmlet.node.certificate import CHECK, CertificateRenewer
from swarmlet.node.manager_addresses import ManagerAddresses
from swarmlet.node.state_dir import NodeFileStore, StateDir
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import JoinRaftRequest, LeaveRaftRequest, RemoveMemberRequest, RpcRequest
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Rng, WallClock
from swarmlet.runtime.durable import TRY_AGAIN
from swarmlet.runtime.lazy import LazyModule, load
from swarmlet.runtime.polling import coarse_deadline, poll_until
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state import formats
from swarmlet.state.commands import AnyCommand

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager
    from swarmlet.node import manager_modules as manager_modules  # noqa: PLC0414 - for lifecycle
    from swarmlet.node.autolock import AutolockManager
else:
    manager_modules = LazyModule("swarmlet.node.manager_modules")


#: Seconds between two tries to become a Raft member.
MEMBER_RETRY: Final = 0.25

#: Seconds between two polls of the local manager's state.
SETTLE_CHECK: Final = 0.02

#: Seconds that a manager waits for the other Raft members to confirm its removal.
CONFIRM_TIMEOUT: Final = 3.0

#: Timeout in seconds for a promotion or demotion.
ROLE_COMPLETE_WITHIN: Final = 20.0

#: Seconds between two checks whether this manager was removed from Raft.
STRANDED_CHECK: Final = 1.0

#: Seconds between two checks whether the reserve of disk space is complete.
RESERVE_CHECK: Final = 60.0

#: The reason for the halt of a manager whose disk is a copy from its time as a worker.
_NO_STATE: Final = "its state directory was replaced by a copy without the cluster's state"


async def load_manager() -> None:
    """Import the code of a manager. Raises RestartNeeded."""
    if manager_modules.__name__ not in sys.modules:
        await load(manager_modules)


class RoleManager:
    def __init__(  # noqa: PLR0913 - constructed in one place
        self,
        state: StateDir,
        node_file: NodeFileStore,
        renewer: CertificateRenewer,
        transport: NodeTransport,
        *,
        features: Callable[[], FeatureContext],
        now: WallClock,
        rng: Rng,
    ) -> None:
        self.manager: Manager | None = None
        #: Set when the local manager has stopped, until the next one starts.
        self.manager_gone = Wakeup()
        self._state = state
        self._node_file = node_file
        self._renewer = renewer
        self._transport = transport
        self._features = features
        self._now = now
        self._rng = rng
        self._role_changed = Wakeup()
        self._scope: trio.CancelScope | None = None
        self._switch_lock = trio.Lock()  # serializes starts and stops of the manager
        self._nursery: trio.Nursery | None = None
        self._autolock: AutolockManager | None = None
        self.addresses = ManagerAddresses(node_file, transport)
        renewer.before_demotion = state.keep_manager_identity

    async def run(
        self,
        founding: Sequence[AnyCommand] = (),
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Follow this node's role until cancelled. Raises Damaged or DiskFailed.

        ``founding`` are the first commands of a new cluster.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if self.halted:
                log.error("manager-stopped", reason=self.halted, advice=AFTER_ROLLBACK)
            elif self._renewer.identity.role is Role.MANAGER:
                manager = await self._start(nursery, bootstrap=bool(founding))
                if founding:
                    await manager.proposer.adopt_format(formats.NEWEST)
                    await manager.proposer.propose(*founding)
            else:
                await self._match_role(nursery)  # a demotion may have been interrupted
            task_status.started()
            await self._follow_role(nursery)

    @property
    def halted(self) -> str:
        """Why this manager is stopped and needs an operator (a rollback, for example), or ""."""
        return self._node_file.file.halted if self._renewer.identity.role is Role.MANAGER else ""

    def wake(self) -> None:
        """Check the role again, after new settings from the leader or a new certificate."""
        self._role_changed.set()

    async def _follow_role(self, nursery: trio.Nursery) -> None:
        while True:
            await self._role_changed.take()
            before = self._renewer.identity.role
            if await self._is_claimed():
                continue
            await self._renewer.update()
            await self._match_role(nursery)
            if self._renewer.identity.role is not before:
                log.info("role-changed", role=self._renewer.identity.role)

    async def _match_role(self, nursery: trio.Nursery) -> None:
        """Start or stop being a manager, to match the role in this node's certificate."""
        async with self._switch_lock:
            if self._renewer.identity.role is Role.WORKER:
                await self._end()
                try:
                    self._finish_demotion()
                except DiskFailed as exc:  # a worker continues with a full disk
                    log.warning("log-not-set-aside", reason=exc.message, advice=exc.advice)
                    nursery.start_soon(self._wake_later)
            elif self.manager is None and (not self.halted or self._was_demoted()):
                if (
                    self._node_file.file.voted
                ):  # demoted and promoted again since its log was in use
                    self._node_file.update(resetting=True, voted=False, halted="")
                with suppress(RestartNeeded):  # it is logged; the next daemon becomes a manager
                    await self._start(nursery)

    async def _wake_later(self) -> None:
        await trio.sleep(TRY_AGAIN)
        self.wake()

    def _was_demoted(self) -> bool:
        """Whether this node is missing from the leader's list of managers, which has all voters."""
        return not self._node_file.is_manager(self._node_file.node_id)

    async def wait_ready(self) -> None:
        """Wait until the local manager, if any, is a voter and has applied the autolock setting."""
        # Raft's configuration has no event to wait for, and this happens once in a node's life.
        while self.manager is not None and not (self.manager.is_ready() and self._keys_in_sync()):  # noqa: ASYNC110
            await trio.sleep(SETTLE_CHECK)

    def _keys_in_sync(self) -> bool:
        return self._autolock is None or self._autolock.is_in_sync()

    async def wait_cluster_known(self) -> None:
        """Wait until the local manager has its state and, if alone, has checked for a rollback."""
        while (manager := self.manager) is not None:
            is_compared = manager.compared.is_set() or not manager.is_sole_voter()
            if manager.replica.view.cluster is not None and is_compared:
                return
            await trio.sleep(SETTLE_CHECK)

    async def wait_role(self, node_id: str, role: Role) -> None:
        """Wait until a node's role change is complete. Raises Unavailable on a timeout."""
        name = node_id
        with trio.move_on_after(ROLE_COMPLETE_WITHIN):
            while True:
                if (manager := self.manager) is not None:
                    if manager.members.roles.is_complete(node_id, role):
                        return
                    node = manager.replica.view.node(node_id)
                    name = (node and node.hostname) or name
                    if node is None or node.spec.role is not role:
                        raise FailedPrecondition(
                            f"node {name} did not become a {role}: another change came between",
                            advice="swarmlet node ls shows the roles",
                        )
                elif node_id == self._node_file.node_id and self._renewer.identity.role is role:
                    return
                await trio.sleep(SETTLE_CHECK)
        raise roles.role_change_pending(name, role, ROLE_COMPLETE_WITHIN)

    def is_demoted(self) -> bool:
        """Whether this node still runs a manager although its desired role is worker."""
        node = self.manager.replica.view.node(self._node_file.node_id) if self.manager else None
        return node is not None and node.spec.role is Role.WORKER

    async def _is_claimed(self) -> bool:
        """Whether this manager's demotion was ordered by the other half of a split cluster.

        Obeying it would discard state that only this half has. Raft detects a split within seconds.
        """
        manager = self.manager
        if manager is None or self._renewer.desired_role is Role.MANAGER or self.is_demoted():
            return False
        with trio.move_on_after(CONFIRM_TIMEOUT):
            while not (manager.member.removed or manager.member.split_peers()):  # noqa: ASYNC110 - as above
                await trio.sleep(SETTLE_CHECK)
        return bool(manager.member.split_peers())

    async def leave_raft(self) -> None:
        """Take this manager out of Raft, so that the others keep their quorum.

        A leader retries until cancelled, because its successor may not be elected yet.
        """
        manager = self.manager
        if manager is None or manager.is_sole_voter():
            return
        was_leader, backoff = manager.member.leadership.is_leader, Backoff(longest=0.5)
        request = RemoveMemberRequest(member=self._node_file.node_id)
        while True:
            await manager.step_down()
            try:
                await self._transport.call_any(self.addresses.of_others(), request)
            except SwarmletError:
                if not was_leader:
                    raise
                await backoff.wait()
            else:
                return

    async def force_new_cluster(self, addr: str) -> None:
        """Restart as the cluster's only manager, advertised at ``addr``."""
        assert self._nursery is not None
        own_peer = Peer(self._node_file.node_id, addr)
        has_moved = addr != self._node_file.file.advertise_addr
        changes: dict[str, object] = {"asked_addr": addr, "had_addr": False} if has_moved else {}
        changes |= {"alone": True, "halted": "", "resetting": False}
        self._node_file.commit(advertise_addr=addr, managers=(own_peer,), **changes)
        # In the background, because the requesting client may disconnect.
        self._nursery.start_soon(self._restart, self._nursery)
        while self._node_file.file.alone:  # noqa: ASYNC110 - as in wait_ready()
            await trio.sleep(SETTLE_CHECK)
        if self.halted:
            raise FailedPrecondition(
                f"this manager has stopped again: {self.halted}",
                advice="that node has followed another forced cluster; repeat the command to "
                "replace that one too",
            )

    # Starting and stopping the manager.

    async def _start(self, nursery: trio.Nursery, *, bootstrap: bool = False) -> Manager:
        await load_manager()
        if self._node_file.file.resetting and not self._node_file.file.voted:
            self._set_log_aside()
            self._node_file.update(resetting=False)
        self._state.check_raft(self._node_file.file)
        replica, keyring = manager_modules.replica.Replica(), self._state.keyring
        member = manager_modules.driver.SyncObjConsensus(
            self._node_file.node_id,
            bootstrap=[self._node_file.node_id] if bootstrap else None,
            alone=self._node_file.file.alone,
            known_generation=self._node_file.last_leader.generation,
            directory=self._state.raft,
            reserve=self._state.reserve,
            key=keyring.keys.raft,
            former_key=keyring.previous_keys.raft if keyring.previous_keys else None,
            state_machine=replica,
            dial=lambda peer: self.addresses.dial(self._transport.dial_raft, peer),
            rng=self._rng,
        )
        if not self._node_file.file.voted:  # a needless write would fail on a full disk
            self._node_file.commit(voted=True)  # its files exist by now, and it has not voted yet
        manager = self.manager = manager_modules.manager.Manager(
            self._node_file.node_id,
            replica=replica,
            member=member,
            dial=lambda peer: self.addresses.dial(self._transport.dial_manager, peer),
            probe=self._transport.probe,
            probe_health=self._probe_readiness,
            has_link=lambda: addresses.has_link(self._node_file.file.advertise_addr),
            feature_tasks=lambda leader: manager_modules.build_tasks(leader, self._features()),
            answer_node_call=partial(legacy.answer_call, self._transport.nodes),
            read_position=self.addresses.exchange_positions,
            is_named_manager=self._node_file.is_manager,
            now=self._now,
            rng=self._rng,
        )
        manager.members.own_dates = self._renewer.own_dates
        manager.members.audit_log = self._state.audit_log
        self._transport.manager = manager
        self._autolock = manager_modules.autolock.AutolockManager(
            keyring,
            manager,
            seal=self._renewer.save,
            reseal=member.rekey,
            renew=self._renewer.renew,
        )
        manager.takes_part = bool(member.members()) or not self._node_file.last_leader.has_epoch
        await nursery.start(self._run_manager, manager)
        nursery.start_soon(self._demote_others, manager)
        nursery.start_soon(self._renew_expired_certificate, manager)
        return manager

    async def _run_manager(
        self, manager: Manager, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        self.manager_gone.clear()
        with trio.CancelScope() as scope:
            self._scope = scope
            try:
                async with trio.open_nursery() as nursery:
                    if self._autolock is not None:
                        nursery.start_soon(self._autolock.run)
                    nursery.start_soon(self._keep_reserve)
                    nursery.start_soon(self._reset_when_needed, manager)
                    nursery.start_soon(self._become_member, manager)
                    nursery.start_soon(self.addresses.announce, manager)
                    nursery.start_soon(self.addresses.find_nodes, manager)
                    for part in self._features().parts:
                        nursery.start_soon(part.run_as_manager, manager)
                    await manager.run(task_status=task_status)
            except* RolledBack as group:
                self._halt(manager, first_of(group, RolledBack))
            finally:
                self.manager = self._transport.manager = None
                self.addresses.problem = ""
                manager.replica.close()
                self.manager_gone.set()

    async def _keep_reserve(self) -> None:
        """Keep the disk's reserve as large as the log needs, and fill it again after its use."""
        while True:
            await trio.to_thread.run_sync(self._state.reserve.fill)
            await trio.sleep_until(coarse_deadline(RESERVE_CHECK))

    def _halt(self, manager: Manager, reason: RolledBack | None) -> None:
        """Keep the manager stopped until an operator acts, even across restarts. Keeps the log."""
        assert reason is not None
        log.error("manager-stopped", reason=reason.message, advice=reason.advice)
        if isinstance(reason, manager_modules.lineage.LaterStateKnown):
            self._node_file.last_leader.record(reason.position, urgent=True)
        has_state = manager.replica.view.cluster is not None
        with suppress(DiskFailed):  # the next start detects the rollback again
            self._node_file.update(
                halted=reason.message if has_state else _NO_STATE,
                halted_without_state=not has_state,
                alone=False,
            )

    async def _end(self) -> None:
        if self.manager is not None and self._scope is not None:
            self._scope.cancel()
            await self.manager_gone.wait()

    async def _restart(self, nursery: trio.Nursery, *, empty: bool = False) -> None:
        async with self._switch_lock:
            if self._renewer.identity.role is Role.WORKER:
                return  # demoted meanwhile
            await self._end()
            if empty and self._node_file.file.resetting:
                self._node_file.update(voted=False)
            await self._start(nursery)

    async def _reset_when_needed(self, manager: Manager) -> None:
        """Rejoin Raft with an empty log if the state diverged or this member was removed.

        The intent is saved first, so the next start finishes it. The member votes until it has left
        Raft: an empty disk must not vote in its place.
        """
        if not self._node_file.file.resetting:
            reason = await self._wait_reset_needed(manager)
            log.error("manager-resyncing", reason=reason)
            self._node_file.update(resetting=True)
        await manager.step_down()
        await self._give_up_vote()
        assert self._nursery is not None
        self._nursery.start_soon(partial(self._restart, self._nursery, empty=True))

    async def _wait_reset_needed(self, manager: Manager) -> str:
        def is_stranded() -> bool:
            # A manager that has joined leaves the list of managers only by a demotion.
            is_out = manager.member.removed or (manager.joined and self._was_demoted())
            should_be_manager = (
                self._renewer.desired_role is Role.MANAGER and not self._node_file.file.alone
            )
            return is_out and should_be_manager

        while True:
            await poll_until(lambda: manager.differs or is_stranded(), period=STRANDED_CHECK)
            if manager.differs:
                return STATE_DIFFERS
            await trio.sleep(CONFIRM_TIMEOUT)  # the leader's notice of a demotion may be in flight
            if is_stranded():
                return "this manager is no member of Raft any more"

    async def _give_up_vote(self) -> None:
        """Ask to leave Raft until the leader confirms that this node is not a voter."""
        await self._call_until_done(
            lambda: LeaveRaftRequest(position=self._node_file.last_leader.position),
            "still-a-member",
        )

    async def _call_until_done(self, request: Callable[[], RpcRequest], event: str) -> None:
        """Retry a call until another manager accepts it; log each new error as ``event``."""
        last_error = ""
        while True:
            try:
                await self._transport.call_any(self.addresses.of_others(), request())
            except SwarmletError as exc:
                if exc.message != last_error:
                    log.info(event, reason=exc.message)
                last_error = exc.message
                await trio.sleep(MEMBER_RETRY)
            else:
                return

    def _finish_demotion(self) -> None:
        """Archive a demoted manager's Raft log, then delete its keyring, which marks completion."""
        if self._state.keyring.path.exists() or self._node_file.file.voted:
            self._node_file.update(voted=False, resetting=True, halted="", alone=False)
            self._set_log_aside()
            self._state.keyring.remove()

    def _set_log_aside(self) -> None:
        if folder := self._state.set_raft_aside():
            log.warning("log-set-aside", folder=str(folder))

    # Raft membership.

    async def _probe_readiness(self, node_id: str, addr: str) -> bool | None:
        """Whether a node can run tasks; None if its daemon does not answer."""
        if node_id == self._node_file.node_id:
            return self._transport.is_ready()
        return await self._transport.probe_readiness(node_id, addr)

    async def _become_member(self, manager: Manager) -> None:
        """Ask to be made a voter, unless this member is one already."""
        if not manager.takes_part:
            # This disk may be a copy from before an earlier promotion, and its node a voter.
            await self._give_up_vote()
            manager.takes_part = True
        if not manager.is_voter():
            await self._call_until_done(self._join_request, "not-a-member-yet")
        manager.joined = True
        # The entry that made this member a voter may be lost with the leader that wrote it.
        while not (manager.has_committed_vote() or manager.member.removed):
            await trio.sleep(CONFIRM_TIMEOUT)
            if not (manager.has_committed_vote() or manager.member.removed):
                with suppress(SwarmletError):
                    await self._transport.call_any(self.addresses.of_others(), self._join_request())

    def _join_request(self) -> JoinRaftRequest:
        position = self._node_file.last_leader.position
        return JoinRaftRequest(
            addr=self._node_file.file.advertise_addr, reads=formats.NEWEST, position=position
        )

    async def _renew_expired_certificate(self, manager: Manager) -> None:
        """Let this manager sign its own certificate when due, so that expiry cannot block Raft."""
        await self.wait_cluster_known()
        while self.manager is manager:
            await self._renewer.certify_manager(manager)
            await trio.sleep_until(coarse_deadline(CHECK))

    async def _demote_others(self, manager: Manager) -> None:
        """Demote all other managers after ``init --force-new-cluster``."""
        while self.manager is manager and self._node_file.file.alone:
            try:
                await manager.members.demote_other_managers(
                    self._node_file.node_id, self._node_file.file.advertise_addr
                )
            except SwarmletError as exc:
                log.info("former-managers-not-retired", reason=exc.message)
                await trio.sleep(MEMBER_RETRY)
            else:
                self._node_file.update(alone=False)


def manager_health(manager: Manager) -> dict[str, ManagerHealth]:
    leader, ready = manager.member.leadership.leader, manager.members.reachable()
    voters = [status for status in manager.member.members() if status.voter]
    # A halted manager still has an agent, but no Raft stream. Without a leader, the stored state of
    # agents is stale.
    answering = {
        voter.id for voter in voters if voter.reachable and (voter.id in ready or not leader)
    }
    if leader == manager.node_id:
        answering.add(manager.node_id)  # also if its own agent does not get through to it
    undialable = {voter.id for voter in voters if not voter.dialable}
    if manager.reachability.unreachable_address():
        undialable.add(manager.node_id)
    return {
        voter.id: ManagerHealth(
            leader=voter.id == leader,
            reachable=voter.id in answering - undialable,
            answers=voter.id in answering,
        )
        for voter in voters
    }


def raft_status(manager: Manager) -> RaftStatus:
    """A manager's Raft status: leader, term, commit index and, on the leader, replication."""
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
