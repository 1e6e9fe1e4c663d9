"""Runs the operations on volumes while this manager leads: a task for each group that has work."""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from swarmlet.clock import SECOND, WallClock
from swarmlet.control.volumes import operations, planner
from swarmlet.errors import SwarmletError
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica
from swarmlet.manager.volume_client import VolumeClient
from swarmlet.model.volume_requests import VolumeReply
from swarmlet.model.volumes import OperationKind, OperationPhase, VolumeGroup, VolumeOperation
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample
from swarmlet.pacing import Pacer
from swarmlet.rpc.volumes import PrefetchImages
from swarmlet.state.commands import AnyCommand, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.store import ChangeSet, StoreView
from swarmlet.state.volumes import tasks_of

log = structlog.get_logger()

#: Seconds after a refused proposal, and after a survey that some node did not answer.
_CONFLICT_PAUSE: Final = 0.05
_SURVEY_RETRY: Final = 2.0

#: The longest sleep towards a time of day, since the clock may jump.
_MAX_SLEEP: Final = 60.0

#: Characters of a node's answer that are stored.
_MAX_MESSAGE: Final = 1000


class _Attempt:
    """One try of a phase. ``reply`` is set when it has ended."""

    def __init__(self, operation: VolumeOperation | None) -> None:
        self.operation = operation
        self.scope = trio.CancelScope()
        self.reply: VolumeReply | None = None


class VolumeController:
    """Commits what :mod:`swarmlet.control.volumes.planner` decides, and asks the nodes."""

    def __init__(
        self,
        replica: Replica,
        proposer: Proposer,
        client: VolumeClient,
        *,
        now: WallClock,
        new_id: Callable[[], str],
        is_capable: Callable[[str], bool],
    ) -> None:
        self._replica = replica
        self._proposer = proposer
        self._client = client
        self._now = now
        self._new_id = new_id
        self._is_capable = is_capable
        self._pacer = Pacer()
        self._dirty: set[str] = set()
        self._has_dirty = trio.Event()
        self._wakeups: dict[str, trio.Event] = {}
        self._unlocated: set[str] = set()
        self._lost_since: dict[str, float] = {}

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        """Follow a change of the state."""
        for node_id in change.nodes if self._lost_since else ():
            if not planner.is_lost(view, node_id):
                self._lost_since.pop(node_id, None)
        if view.format >= 6 and (names := planner.dirty_volumes(view, change)):
            self._dirty |= names
            self._has_dirty.set()

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._has_dirty.wait()
                self._has_dirty = trio.Event()
                while self._dirty:
                    self._dispatch(nursery, self._dirty.pop())
                    await trio.lowlevel.checkpoint()

    def _dispatch(self, nursery: trio.Nursery, name: str) -> None:
        view = self._replica.view
        if name in self._wakeups:
            self._wakeups[name].set()
        elif self._group(name):
            self._wakeups[name] = trio.Event()
            nursery.start_soon(self._reconcile, nursery, name)
        if view.volumes.get(name) is None and planner.needs_group(view, name):
            if not self._unlocated:
                nursery.start_soon(self._locate)
            self._unlocated.add(name)

    def _group(self, ident: str) -> VolumeGroup | None:
        group = self._replica.view.volumes.get(ident)
        return group if group and group.id == ident else None

    async def _propose(self, *commands: AnyCommand) -> bool:
        with suppress(SwarmletError):
            await self._proposer.propose(*commands)
            return True
        await trio.sleep(_CONFLICT_PAUSE)
        return False

    async def _locate(self) -> None:
        """Give new volumes their groups. One survey serves all that wait."""
        while self._unlocated:
            names = list(self._unlocated)
            survey = await self._client.survey(names[0] if len(names) == 1 else "")
            if survey.errors:
                log.warning("volumes-not-listed", nodes=survey.errors)
                await trio.sleep(_SURVEY_RETRY)
            for name in names:
                view = self._replica.view
                if view.volumes.get(name) or not planner.needs_group(view, name):
                    self._unlocated.remove(name)
                elif not survey.errors:
                    group = planner.locate(view, name, survey.listings)
                    if await self._propose(operations.write(group)):
                        self._unlocated.remove(name)

    def _plan(self, ident: str, attempt: _Attempt) -> planner.VolumePlan:
        view, group, now = self._replica.view, self._group(ident), self._now()
        if group is None or group.operation != attempt.operation:
            attempt.scope.cancel()
        elif (reply := attempt.reply) and reply.error:
            return planner.VolumePlan((operations.fail(view, group, reply.error, now),))
        elif reply:
            return planner.VolumePlan((operations.succeed(view, group, reply, now),))
        if group is None:
            return planner.VolumePlan()
        lost_for = 0.0
        if planner.is_lost(view, group.primary):
            clock = trio.current_time()
            lost_for = clock - self._lost_since.setdefault(group.primary, clock)
        given = planner.PlannerInput(now, int(lost_for * SECOND), self._is_capable, self._new_id)
        plan = planner.plan(view, group, given)
        if plan.runnable and group.operation != attempt.operation:
            return plan._replace(commands=(operations.write(operations.claim(view, group, now)),))
        return plan._replace(runnable=False)

    async def _reconcile(self, nursery: trio.Nursery, ident: str) -> None:
        attempt = _Attempt(None)
        while True:
            wakeup = self._wakeups[ident] = trio.Event()
            plan = await self._pacer.call(partial(self._plan, ident, attempt))
            if plan.commands:
                if await self._propose(*plan.commands) and plan.runnable:
                    claim = plan.commands[0]
                    assert isinstance(claim, ReplaceVolumeGroups)
                    attempt = _Attempt(claim.groups[0].operation)
                    nursery.start_soon(self._execute, claim.groups[0], attempt)
                continue
            is_running = attempt.operation is not None and not attempt.scope.cancel_called
            if plan.delay is None and not is_running and not wakeup.is_set():
                del self._wakeups[ident]
                return
            seconds = math.inf if plan.delay is None else min(plan.delay / SECOND, _MAX_SLEEP)
            with trio.move_on_after(seconds):
                await wakeup.wait()

    async def _prefetch_images(self, group: VolumeGroup, addrs: dict[str, str]) -> None:
        """A move stops no task whose image the target cannot get, and no pull adds to the stop."""
        view, op = self._replica.view, group.operation
        if op and (op.kind, op.phase) == (OperationKind.MOVE, OperationPhase.PREPARE):
            running = (t for t in tasks_of(view, *group.names) if t.is_active and t.running_at)
            tasks = {task.spec.container.image: task for task in running}.values()
            request = PrefetchImages(tuple(build_assignment(view, task) for task in tasks))
            await self._client.call(op.target, addrs.get(op.target, ""), request)

    async def _execute(self, group: VolumeGroup, attempt: _Attempt) -> None:
        with attempt.scope:
            reply = VolumeReply()
            try:
                addrs = await self._client.addresses()
                await self._prefetch_images(group, addrs)
                for node_id, request in operations.requests(self._replica.view, group, addrs):
                    reply = await self._client.call(node_id, addrs.get(node_id, ""), request)
            except SwarmletError as exc:
                reply = VolumeReply(error=exc.message[:_MAX_MESSAGE])
                log.warning("volume-operation-failed", volume=group.id, reason=reply.error)
            attempt.reply = replace(reply, message=reply.message[:_MAX_MESSAGE])
            self._dirty.add(group.id)
            self._has_dirty.set()


def volume_metrics(view: StoreView) -> Iterator[MetricSample]:
    """How old copies and backups are, and what fails."""
    for group in view.volumes.ordered():
        times = {node_name(view, copy.node_id): copy.data_at for copy in group.copies}
        for node, data_at in times.items():
            yield MetricSample(metrics.VOLUME_COPY_TIME, data_at / SECOND, (group.id, node))
        if group.backed_up_at:
            yield MetricSample(metrics.VOLUME_BACKUP_TIME, group.backed_up_at / SECOND, (group.id,))
        for result in group.results:
            yield MetricSample(metrics.VOLUME_FAILURES, result.failures, (group.id, result.kind))
