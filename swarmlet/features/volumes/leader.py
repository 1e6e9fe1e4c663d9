"""Runs volume operations on the leader, with one trio task for each volume group that has work."""

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control import fallback
from swarmlet.control.volumes import (
    checks,
    default_policy,
    failover,
    grouping,
    left_data,
    node_requests,
    operations,
    planner,
    protection,
    saved_log,
    sources,
)
from swarmlet.control.volumes.saved_log import HeardLog
from swarmlet.control.volumes.settings import is_backed_up_to, is_lost, is_ready
from swarmlet.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes import database_calls
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.messages import (
    PrefetchImages,
    RequestRefused,
    error_reply,
)
from swarmlet.features.volumes.searches import DataSearch
from swarmlet.features.volumes.trial_tasks import assignment_like, with_task
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model import capabilities
from swarmlet.model.objects import Service
from swarmlet.model.since import is_too_old
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    BackupSpec,
    OperationKind,
    OperationPhase,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.model.volumes.requests import (
    FencedRequest,
    FetchVolumes,
    ListVolumes,
    VolumeReply,
)
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.pacing import run_step
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import AnyCommand
from swarmlet.state.lookup import node_name
from swarmlet.state.store import ChangeSet, StoreView
from swarmlet.state.volumes import tasks_of

#: Retry delays in seconds after a refused proposal, and after a node failed to list its volumes.
_CONFLICT_PAUSE: Final = 0.05
_SURVEY_RETRY: Final = 2.0

#: How often a live node that lists no volumes is asked before a search may go on without it.
_SURVEY_TRIES: Final = 3

#: The shortest and the longest pause in seconds between checks of data that was left behind.
_LEFT_DATA_PAUSE: Final = 5.0
_LEFT_DATA_RECHECK: Final = 30.0

#: The longest sleep in seconds before a scheduled time, since the wall clock may jump.
_MAX_SLEEP: Final = 60.0

#: Limits on what is stored of a node's reply: characters per message, and number of warnings.
_MAX_MESSAGE: Final = 1000
_MAX_WARNINGS: Final = 5

_NEED_IMAGES: Final = frozenset({OperationKind.MOVE, OperationKind.FAILOVER})
_REPLAY_LOG: Final = frozenset({OperationKind.RESTORE, OperationKind.VERIFY, OperationKind.REPLAY})

#: Timeout in seconds for a database's node to save its last commits before a restore.
_SHIP_TIMEOUT: Final = 60.0


class _Attempt:
    """One attempt at a phase of a volume operation. ``reply`` is set when it has ended."""

    def __init__(self, operation: VolumeOperation) -> None:
        self.operation = operation
        self.scope = trio.CancelScope()
        self.reply: VolumeReply | None = None


class VolumeController(LeaderTask):
    """Commits what :mod:`swarmlet.control.volumes.planner` decides, and calls the nodes.

    ``permit_backup`` gets a repository, and raises SwarmletError if no backup may go there.
    ``heard_logs`` has what this leader knows of the databases' saved logs, by group.
    """

    def __init__(
        self,
        leader: LeaderContext,
        node: FeatureContext,
        permit_backup: Callable[[str], Awaitable[None]],
        heard_logs: Mapping[str, HeardLog],
    ) -> None:
        self._heard_logs = heard_logs
        self._permit_backup = permit_backup
        self._replica = leader.replica
        self._proposer = leader.proposer
        self._nodes = node.nodes
        self._client = VolumeClient(node.nodes)
        self._now = leader.now
        self._new_id = leader.new_id
        self._format_of = leader.format_of
        self._dirty: set[str] = set()
        self._has_dirty = Wakeup()
        self._has_changed_uses = Wakeup()
        self._wakeups: dict[str, Wakeup] = {}
        #: By repository: the groups whose scheduled work waits for it, in the order of arrival.
        self._queues: dict[str, list[str]] = {}
        self._unlocated: set[str] = set()
        self._lost_since: dict[str, float] = {}
        #: By group and node of a copy: the inputs of its last check, and the checks in progress.
        self._checked: dict[str, dict[str, object]] = {}
        self._checking: set[tuple[str, str]] = set()
        self._search = DataSearch(
            lambda: self._replica.view, self._client, self._propose, self._recheck_copies
        )

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if self._lost_since:
            for node_id in change.nodes:
                if not is_lost(view, node_id):
                    # Else its next outage would count from this one, and fail over at once.
                    self._lost_since.pop(node_id, None)
        if view.supports(capabilities.MANAGED_VOLUMES):
            if names := grouping.dirty_volumes(view, change):
                self._mark_dirty(names)
            self._search.observe(view, change, names)
        if change.volumes:
            self._wake_first_in(self._queues)
        if view.volume_uses:
            if change.of(view.volume_uses) or change.volumes or change.services or change.nodes:
                self._has_changed_uses.set()

    def metrics(self) -> Iterator[MetricSample]:
        """The age of copies and backups, and failure counts."""
        return volume_metrics(self._replica.view, self._now(), self._heard_logs)

    def _mark_dirty(self, names: Iterable[str]) -> None:
        self._dirty.update(names)
        self._has_dirty.set()

    def _wake_first_in(self, repositories: Iterable[str]) -> None:
        """Plan the first group that waits for each of these repositories again, if that is free.

        Only one can take it, so planning all of them each time would grow with their square.
        """
        for repository in repositories:
            queue = self._queues.get(repository)
            if queue and planner.admits_scheduled(self._replica.view, repository):
                self._mark_dirty([queue[0]])

    def _queue_up(self, ident: str, repositories: frozenset[str]) -> None:
        """Add a volume group to these repositories' queues, and remove it from all other queues."""
        left = [r for r, queue in self._queues.items() if r not in repositories and ident in queue]
        for repository in left:
            self._queues[repository].remove(ident)
            if not self._queues[repository]:
                del self._queues[repository]
        for repository in repositories:
            queue = self._queues.setdefault(repository, [])
            if ident not in queue:
                queue.append(ident)
        self._wake_first_in(left)  # it may have been woken, and no longer need its turn

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._search.run)
            nursery.start_soon(self._check_left_data)
            while True:
                await self._has_dirty.take()
                while self._dirty:
                    self._dispatch(nursery, self._dirty.pop())
                    await trio.lowlevel.checkpoint()

    def _dispatch(self, nursery: trio.Nursery, name: str) -> None:
        view = self._replica.view
        if name in self._wakeups:
            self._wakeups[name].set()
        elif self._group(name):
            self._wakeups[name] = Wakeup()
            nursery.start_soon(self._reconcile, nursery, name)
        if view.volumes.get(name) is None and grouping.needs_group(view, name):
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
        """Find the nodes that have newly managed volumes, and record them in the cluster state."""
        failures = 0
        while self._unlocated:
            names = list(self._unlocated)
            survey = await self._client.survey(names[0] if len(names) == 1 else "")
            if survey.errors:
                failures += 1
                log.warning("volumes-not-listed", nodes=survey.errors)
                await trio.sleep(_SURVEY_RETRY)
            for name in names:
                view = self._replica.view
                may_give_up = failures >= _SURVEY_TRIES and not grouping.needs_all_answers(
                    view, name
                )
                if view.volumes.get(name) or not grouping.needs_group(view, name):
                    self._unlocated.remove(name)
                elif not survey.errors or may_give_up:
                    group = grouping.locate(view, name, survey.listings)
                    group = default_policy.adopt(view, group)
                    others = left_data.note_others(view, name, group.primary, survey.listings)
                    if await self._propose(operations.write(group), *filter(None, [others])):
                        self._unlocated.remove(name)

    async def _check_left_data(self) -> None:
        """Forget data that was left behind if its volume is empty, or was removed by hand."""
        while True:
            await self._has_changed_uses.take()
            while left_data.find_all(self._replica.view):
                survey = await self._client.survey()
                found = left_data.find_all(self._replica.view)
                notes = (left_data.note_gone(left, survey.listings) for left in found)
                if commands := list(filter(None, notes)):
                    await self._propose(*commands)
                await trio.sleep(_LEFT_DATA_PAUSE)
                with trio.move_on_after(_LEFT_DATA_RECHECK):
                    await self._has_changed_uses.take()
            await trio.sleep(_LEFT_DATA_PAUSE)  # an update changes the record with each task

    def _plan(self, ident: str, attempts: list[_Attempt]) -> planner.VolumePlan:
        """Plan the next state changes of a group of volumes, and at most one operation to start."""
        view = self._replica.view
        group = self._group(ident)
        now = self._now()
        for attempt in list(attempts):
            if group is None or attempt.operation not in group.operations:
                # It was concluded, cancelled or replaced. A late reply must not change the record.
                attempt.scope.cancel()
                attempts.remove(attempt)
            elif reply := attempt.reply:
                command = operations.conclude(view, group, attempt.operation, reply, now)
                restarts = planner.restart_readers(view, attempt.operation, reply, self._new_id)
                learnt = checks.conclude(view, command.groups[0], attempt.operation, reply, now)
                doubts = planner.doubt_originals(view, group, attempt.operation, reply)
                return planner.VolumePlan((command, *restarts, *learnt, *doubts))
        if group is None:
            self._checked.pop(ident, None)
            return planner.VolumePlan()
        lost_for = 0.0
        if is_lost(view, group.primary):
            # By this leader's own timer: a jump of the wall clock must not cause a failover.
            clock = trio.current_time()
            lost_for = clock - self._lost_since.setdefault(group.primary, clock)
        inputs = planner.PlannerInput(now, int(lost_for * SECOND), self._format_of, self._new_id)
        plan = planner.plan(view, group, inputs)
        started = [attempt.operation for attempt in attempts]
        op = next((op for op in plan.runnable if op not in started), None)
        if op is None:
            return plan._replace(runnable=())
        if not operations.is_repeatable(op):
            # The earlier trial has used up its snapshot. A second would fail a good backup.
            drop = operations.write(operations.without_operation(group, op))
            return planner.VolumePlan((drop,))
        # The attempt is committed before a node is called, so that a former leader's requests have
        # lower numbers, and nodes refuse them.
        op = operations.claim(view, op, now)
        claim = operations.write(operations.with_operation(group, op))
        return planner.VolumePlan((claim,), (op,))

    async def _reconcile(self, nursery: trio.Nursery, ident: str) -> None:
        attempts: list[_Attempt] = []
        wakeup = self._wakeups[ident]
        while True:
            wakeup.clear()
            plan = await run_step(partial(self._plan, ident, attempts))
            if plan.commands:
                if await self._propose(*plan.commands) and plan.runnable:
                    attempts.append(_Attempt(*plan.runnable))
                    nursery.start_soon(self._execute, ident, attempts[-1])
                continue
            # Only after its commit, or the next group would claim the same repository.
            self._queue_up(ident, plan.queues)
            group = self._group(ident)
            if group and grouping.must_ask_primary(self._replica.view, group):
                await self._ask_primary(group)
                continue
            self._start_copy_checks(nursery, ident)
            if plan.delay is None and not attempts and not wakeup.is_set():
                del self._wakeups[ident]
                return
            seconds = math.inf if plan.delay is None else min(plan.delay / SECOND, _MAX_SLEEP)
            with trio.move_on_after(seconds):
                await wakeup.wait()

    async def _ask_primary(self, group: VolumeGroup) -> None:
        """Record whether a new volume exists on the node that got its first task."""
        try:
            listed = await self._client.list_on(group.primary)
        except SwarmletError as exc:
            log.warning("volumes-not-listed", nodes={group.primary: exc.message})
            await trio.sleep(_SURVEY_RETRY)
        else:
            updated = grouping.with_listing(self._replica.view, group, listed)
            await self._propose(operations.write(updated))

    async def _execute(self, ident: str, attempt: _Attempt) -> None:
        with attempt.scope:
            try:
                reply = await self._call_nodes(ident, attempt.operation)
            except SwarmletError as exc:
                error = exc.message[:_MAX_MESSAGE]
                output = exc.why[:_MAX_MESSAGE]
                reply = replace(error_reply(exc), error=error, output=output)
                if attempt.operation.kind is OperationKind.REPLAY and isinstance(exc, Unavailable):
                    reply = replace(reply, refused=True)  # a broken call says nothing of the log
                log.warning("volume-operation-failed", volume=ident, reason=reply.error)
            warnings = tuple(text[:_MAX_MESSAGE] for text in reply.warnings[:_MAX_WARNINGS])
            attempt.reply = replace(reply, message=reply.message[:_MAX_MESSAGE], warnings=warnings)
            self._mark_dirty([ident])

    async def _call_nodes(self, ident: str, op: VolumeOperation) -> VolumeReply:
        reply = VolumeReply()
        is_check = op.kind is OperationKind.CHECK
        if is_check and is_too_old(self._format_of(op.target), capabilities.BACKUP_CHECKS):
            raise FailedPrecondition(
                f"node {node_name(self._replica.view, op.target)} runs an older release, which "
                "cannot check backups; run swarmlet upgrade"
            )
        if op.kind in {OperationKind.BACKUP, OperationKind.CHECK} and op.backup:
            await self._check_place(ident, op.backup)
        addrs = await self._client.addresses()
        view = self._replica.view
        group = self._group(ident)
        if group is None or op not in group.operations:
            return reply  # the operation was cancelled
        calls = node_requests.requests(view, group, op, addrs)
        # Pull the images first, so that no task stops and no data is lost if the target cannot.
        if op.phase is OperationPhase.PREPARE and op.kind in _NEED_IMAGES:
            images = _prefetch_request(view, group, in_use=op.kind is OperationKind.MOVE)
            await self._client.call(op.target, images, addrs)
        if op.phase is OperationPhase.PREPARE and op.kind in _REPLAY_LOG:
            for source in node_requests.source_groups(view, group, op):
                await database_calls.ship_log(view, self._nodes, source, _SHIP_TIMEOUT)
        for node_id, planned in calls:
            request = planned
            if node_id == op.target:
                request = await self._with_image(view, group, op, planned)
            if isinstance(request, FetchVolumes):
                return await self._fetch(view, group, op, request)
            reply = await self._client.call(node_id, with_task(view, group, op, request), addrs)
        return reply

    async def _fetch(
        self, view: StoreView, group: VolumeGroup, op: VolumeOperation, request: FetchVolumes
    ) -> VolumeReply:
        pull = partial(self._pull_image, view, op.target)
        request = await database_calls.with_opener(view, group, request, pull)
        service = node_requests.replaying_service(view, group, op)

        async def call(fetch: FetchVolumes) -> VolumeReply:
            return await self._client.call(op.target, with_task(view, group, op, fetch))

        try:
            return await database_calls.fetch(request, service, pull, call)
        except FailedPrecondition as exc:
            if request.is_trial:
                # A store that is away has a problem of its own, which no new backup would mend.
                if not await database_calls.ship_log(view, self._nodes, group, _SHIP_TIMEOUT):
                    raise RequestRefused(exc.message) from exc
            raise

    async def _pull_image(self, view: StoreView, node_id: str, service: Service) -> DatabaseAccess:
        # The image of a refused update cannot read the log of the server that goes on running.
        task = assignment_like(view, fallback.last_started(view, service), 1, node_id)
        reply = await self._client.call(node_id, PrefetchImages((task,), names_image=True))
        return DatabaseAccess(image=reply.image, runtime=task.spec.container.runtime)

    async def _with_image(
        self,
        view: StoreView,
        group: VolumeGroup,
        op: VolumeOperation,
        request: FencedRequest,
    ) -> FencedRequest:
        """Have the target node pull the database's image, and put that image into the request.

        The node needs it to receive or replay the log.
        """
        service = node_requests.replaying_service(view, group, op)
        if request.database is None or service is None:
            return request
        try:
            pulled = await self._pull_image(view, op.target, service)
        except FailedPrecondition:
            if op.kind in _REPLAY_LOG:
                raise
            return request  # a copy protects the data all the same, and its check reports this
        database = replace(request.database, image=pulled.image, runtime=pulled.runtime)
        return replace(request, database=database)

    async def _check_place(self, ident: str, backup: BackupSpec) -> None:
        """Check that this cluster may still write to a repository that restores read from.

        A backup to any other place needs no such check.
        """
        group = self._group(ident)
        is_usual = group and is_backed_up_to(self._replica.view, group, backup.repository)
        if is_usual or backup.secret_id == CLUSTER_KEY:
            await self._permit_backup(backup.repository)

    def _recheck_copies(self, ident: str) -> None:
        self._checked.pop(ident, None)
        self._mark_dirty([ident])

    def _start_copy_checks(self, nursery: trio.Nursery, ident: str) -> None:
        """Check the standby copies of a volume whose snapshot, images or node status changed."""
        view = self._replica.view
        group = self._group(ident)
        if group is None or not group.copies or not view.supports(capabilities.PREPARED_FAILOVERS):
            return
        request = _prefetch_request(view, group, in_use=False)
        images = {task.spec.container.image for task in request.tasks}
        checked = self._checked.setdefault(ident, {})
        for node_id, copy in {copy.node_id: copy for copy in group.copies}.items():
            node = view.node(node_id)
            inputs = (copy.snapshot, images, node and node.status.since)
            is_due = is_ready(view, node_id) and checked.get(node_id) != inputs
            if is_due and (ident, node_id) not in self._checking:
                checked[node_id] = inputs
                self._checking.add((ident, node_id))
                nursery.start_soon(self._check_copy, ident, copy, request)

    async def _check_copy(self, ident: str, copy: VolumeCopy, request: PrefetchImages) -> None:
        """Record whether a standby copy exists, and whether its node can pull the tasks' images."""
        with suppress(SwarmletError):
            found = await self._probe_copy(copy, request)
            while group := self._group(ident):
                command = operations.note_copy(self._replica.view, group, copy, found)
                if command is None or await self._propose(command):
                    break
        self._checking.remove((ident, copy.node_id))
        self._mark_dirty([ident])

    async def _probe_copy(self, copy: VolumeCopy, request: PrefetchImages) -> VolumeCopy | None:
        """A copy with its present obstacles; None if it is gone. Raises SwarmletError."""
        addrs = await self._client.addresses()
        listed = (await self._client.call(copy.node_id, ListVolumes(), addrs)).volumes
        if not sources.lists_copy(listed, copy):
            return None
        own = (volume for volume in listed if volume.name in copy.names)
        writers = (name for volume in own for name, runs in volume.writers.items() if runs)
        copy = replace(copy, writer=min(writers, default="")[:_MAX_MESSAGE])
        if not request.tasks:
            return copy
        try:
            await self._client.call(copy.node_id, request, addrs)
        except FailedPrecondition as exc:
            return replace(copy, image_error=exc.message[:_MAX_MESSAGE])
        return replace(copy, image_error="")


def _prefetch_request(view: StoreView, group: VolumeGroup, *, in_use: bool) -> PrefetchImages:
    """A request to pull the images of the tasks that mount these volumes (``in_use``: running)."""
    active = [task for task in tasks_of(view, *group.names) if task.is_active]
    if in_use:
        # A task that never ran may have an image that cannot be pulled. It must not block a move.
        tasks = [task for task in active if task.running_at]
    else:
        # A task on a lost node may have an older spec. Its successor has the image that is needed.
        successors = [t for t in active if not (t.node_id and is_lost(view, t.node_id))]
        tasks = successors or active
    by_version = {(task.service_id, task.spec_version): task for task in tasks}
    assignments = tuple(build_assignment(view, task) for task in by_version.values())
    return PrefetchImages(assignments, must_start=in_use)


# --- metrics --------------------------------------------------------------------------------------


VOLUME_COPY_TIME: Final = Metric(
    "swarmlet_volume_copy_timestamp_seconds",
    "Time of the data in a copy (leader only).",
    ("volume", "node"),
)
VOLUME_BACKUP_TIME: Final = Metric(
    "swarmlet_volume_backup_timestamp_seconds",
    "Time of the last good backup (leader only).",
    ("volume",),
)
VOLUME_VERIFIED_TIME: Final = Metric(
    "swarmlet_volume_verified_timestamp_seconds",
    "When the service last started on a restored backup (leader only).",
    ("volume",),
)
VOLUME_AT_RISK: Final = Metric(
    "swarmlet_volume_at_risk_seconds",
    "Time of writes that the newest copy or backup lacks; +Inf without one. A database's saved log "
    "counts as part of its backup (leader only).",
    ("volume", "protection"),
)
VOLUME_PROBLEMS: Final = Metric(
    "swarmlet_volume_problems",
    "Things that keep a volume from being protected as its settings ask (leader only).",
    ("volume",),
)
VOLUME_FAILURES: Final = Metric(
    "swarmlet_volume_failures", "Failures in a row (leader only).", ("volume", "operation")
)


def volume_metrics(
    view: StoreView, now: Instant, heard_logs: Mapping[str, HeardLog]
) -> Iterator[MetricSample]:
    for group in view.volumes.ordered():
        for metric, value, labels, _ in _group_metrics(view, group, heard_logs.get(group.id), now):
            yield from (MetricSample(metric, value, (name, *labels)) for name in group.names)


def _group_metrics(
    view: StoreView, group: VolumeGroup, heard: HeardLog | None, now: Instant
) -> Iterator[MetricSample]:
    times = {node_name(view, copy.node_id): copy.data_at for copy in group.copies}
    for node, data_at in times.items():
        yield MetricSample(VOLUME_COPY_TIME, data_at / SECOND, (node,))
    if group.backed_up_at:
        yield MetricSample(VOLUME_BACKUP_TIME, group.backed_up_at / SECOND)
    if group.verified_at:
        yield MetricSample(VOLUME_VERIFIED_TIME, group.verified_at / SECOND)
    for result in group.results:
        yield MetricSample(VOLUME_FAILURES, result.failures, (result.kind,))
    if group.primary:
        copies = protection.complete_copies(group)
        saved_at = max(group.backed_up_at, saved_log.restorable_until(view, group, heard, now))
        ages = {
            "copy": failover.lacking_time(group, copies[0], now) if copies else math.inf,
            "backup": now - saved_at if saved_at else math.inf,
        }
        for kind, age in ages.items():
            yield MetricSample(VOLUME_AT_RISK, abs(age) / SECOND, (kind,))
    yield MetricSample(VOLUME_PROBLEMS, len(protection.all_problems(view, group, now)))
