"""Whether this machine is in no cluster, a member of one, or a locked manager."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio

from swarmlet.agent.session import NodeRemoved
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.api.core import messages
from swarmlet.errors import (
    AFTER_ROLLBACK,
    NotASwarmManager,
    SwarmLocked,
    Unavailable,
    first_error,
)
from swarmlet.node.daemon_ports import DaemonPortKeeper, PortSettings
from swarmlet.node.membership import Membership
from swarmlet.node.state_dir import StateDir
from swarmlet.runtime import log
from swarmlet.security.identity import Identity
from swarmlet.state.commands import AnyCommand

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager


#: Timeout in seconds for a starting manager to load the committed state before it serves clients.
LEARN_TIMEOUT: Final = 2.0


class MembershipState:
    """Holds at most one membership, and runs it from its start to its end."""

    def __init__(
        self,
        state: StateDir,
        payloads: PayloadStore,
        ports: DaemonPortKeeper,
        build_membership: Callable[[Identity], Membership],
    ) -> None:
        self.membership: Membership | None = None
        #: This node's identity while it is a manager that waits for its unlock key.
        self.locked: Identity | None = None
        #: Why the membership ended without a local ``leave``, or "".
        self.error = ""
        self.build_membership = build_membership
        self._state = state
        self._payloads = payloads
        self._ports = ports
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._ended.set()  # until a membership begins there is none to wait for
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the stored membership until cancelled. Raises Damaged or DiskFailed, both fatal."""
        self._state.prepare()
        self.locked = self._state.locked_identity()
        identity = self._state.load_identity() if self.locked is None else None
        if self.locked is not None:
            locked = SwarmLocked(messages.LOCKED)
            log.warning("locked", reason=locked.message, advice=locked.advice)
        elif identity is None:
            self._state.require_no_leftovers()
            await self._payloads.clear()  # a leave may have been interrupted
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if identity is not None:
                await self.resume(identity)
            task_status.started()
            await trio.sleep_forever()

    async def resume(self, identity: Identity) -> None:
        """Start the stored membership, and wait briefly for a manager's state to load."""
        membership = await self.start(identity)
        self.locked = None
        with trio.move_on_after(LEARN_TIMEOUT):
            await membership.role_manager.wait_cluster_known()

    async def start(self, identity: Identity, founding: Sequence[AnyCommand] = ()) -> Membership:
        """Start a membership; ``founding`` starts a new cluster. Raises its first error."""
        assert self._nursery is not None
        membership = self.build_membership(identity)
        self._scope, self._ended, self.error = trio.CancelScope(), trio.Event(), ""
        try:
            await self._nursery.start(self._run_membership, membership, founding)
        except BaseExceptionGroup as group:
            raise first_error(group) or group from None
        self.membership = membership
        return membership

    async def _run_membership(
        self,
        membership: Membership,
        founding: Sequence[AnyCommand],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run a membership until it is left or the cluster has removed this node."""
        ended = self._ended
        try:
            with self._scope:
                await membership.run(founding=founding, task_status=task_status)
        except* NodeRemoved as group:
            self.error = str(group.exceptions[0])
            log.warning("node-removed", reason=self.error)
        finally:
            self._ports.configure(PortSettings())
            ended.set()

    async def end(self, *, keeps_data: bool = True) -> None:
        """Stop the membership and delete the cluster's files from the state directory."""
        self._scope.cancel()
        await self._ended.wait()
        self.membership = self.locked = None
        self.error = ""
        if not keeps_data:
            self._state.wipe_data()
        self._state.wipe()

    def member(self) -> Membership:
        """The current membership. Raises SwarmLocked or Unavailable."""
        self.require_unlocked()
        if self.membership is None:
            raise Unavailable(
                messages.NOT_IN_SWARM,
                advice="run swarmlet init to create a cluster, or swarmlet join to join one",
            )
        return self.membership

    def manager(self) -> Manager:
        """The running local manager. Raises SwarmLocked or NotASwarmManager."""
        self.require_unlocked()
        if self.membership is None:
            raise NotASwarmManager(messages.NOT_A_MANAGER)
        if halted := self.membership.role_manager.halted:
            raise NotASwarmManager(f"this manager has stopped: {halted}", advice=AFTER_ROLLBACK)
        if self.membership.role_manager.manager is None:
            advice = self.error or _advice_for_worker(self.membership)
            raise NotASwarmManager(messages.WORKER_ONLY, advice=advice)
        return self.membership.role_manager.manager

    def require_unlocked(self) -> None:
        """Raise SwarmLocked if this manager waits for its unlock key."""
        if self.locked is not None:
            raise SwarmLocked(messages.LOCKED)


def _advice_for_worker(membership: Membership) -> str:
    if addrs := membership.seeks_leader_at():
        return (
            f"this worker reaches no leader at {', '.join(addrs)}: wait if the managers are busy "
            "or restarting, or else start them, and run the command on one of them; if they do "
            "not return, run sudo swarmlet doctor here"
        )
    return "run the command on a manager, or run swarmlet node promote NODE there first"
