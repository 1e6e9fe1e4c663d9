"""Plans the next operation of a volume group: one in the foreground, one in the background."""

from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import fallback, restart
from swarmlet.control.budgets import RECHECK, Gate
from swarmlet.control.decision import change_commands, shut_down
from swarmlet.control.volumes import (
    checks,
    databases,
    default_policy,
    failover,
    grouping,
    operations,
    protection,
    settings,
    trial_replays,
)
from swarmlet.control.volumes.node_requests import source_groups
from swarmlet.control.volumes.operations import without_operation, write
from swarmlet.control.volumes.settings import is_lost, is_ready
from swarmlet.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.model import capabilities
from swarmlet.model.cron import CronSchedule
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import HostShutdown, Task, TaskState
from swarmlet.model.since import is_too_old, knows
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.log_pieces import END_OF_LOG
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    BackupRecord,
    OperationResult,
    StaleData,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
    repository_key,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.requests import VolumeReply
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import volumes
from swarmlet.state.commands import AnyCommand, CreateTasks, NewTask, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

#: The backoff after a failure triples from FIRST_RETRY up to MAX_RETRY: a try may pause tasks.
FIRST_RETRY: Final = 2 * SECOND
MAX_RETRY: Final = 900 * SECOND

#: How long a failure is shown. Its files stay as long, so that the next try can use them.
KEEP_FAILURE: Final = 2 * MAX_RETRY

#: A backup that has failed although it was saved is tried so often in all, at this interval. Its
#: command may have a harmless part that always fails.
SAVED_TRIES: Final = 3
SAVED_RETRY: Final = 300 * SECOND

#: The interval between searches for a target while no node suits.
TARGET_RECHECK: Final = 10 * SECOND

#: The interval between checks of a repository that another group uses, or of a node's session.
REPOSITORY_RECHECK: Final = SECOND

#: The same for scheduled work. It waits in a queue, whose first group is planned again as soon as
#: the repository is free. This interval only keeps a group that hangs from holding up the others.
QUEUE_RECHECK: Final = 60 * SECOND

#: How long restic may take to create a repository.
CREATION_TIME: Final = 10 * SECOND

#: The retry intervals of an install, for which tasks wait, and of a failing verification.
INSTALL_RETRY: Final = 20 * SECOND
VERIFY_RETRY: Final = 6 * 3600 * SECOND

#: The least age of a database's copy that is made anew because its node fails to receive the log.
RECEIVER_RETRY: Final = 120 * SECOND


class PlannerInput(NamedTuple):
    now: Instant
    #: For how long this leader has seen the primary lost, by a clock that does not jump.
    lost_for: int
    #: The newest format that a node's version reads; 0 if it is not connected.
    format_of: Callable[[str], int]
    new_id: Callable[[], str]


class VolumePlan(NamedTuple):
    """The commands to commit or the volume operations to run, and the delay until replanning."""

    commands: tuple[AnyCommand, ...] = ()
    runnable: tuple[VolumeOperation, ...] = ()
    delay: int | None = None
    #: The repositories for which scheduled work waits, until :func:`admits_scheduled` holds.
    queues: frozenset[str] = frozenset()


def stop_tasks(
    view: StoreView, tasks: list[Task], new_id: Callable[[], str], gate: Gate | None = None
) -> list[AnyCommand]:
    """Stop tasks and replace them in the same slots: a volume's name may hold the slot's number.

    Planned stops go through their ``gate``, which must allow them.
    """
    stops = []
    for task in tasks:
        if task.is_active:
            planned_stop = gate.stop(task) if gate else None
            stops.append(planned_stop or shut_down(task.id))
    commands = list(change_commands(stops))
    stopped = {task.id for task in tasks}
    # A task that is made here would belong to no run of a job, and to no main task.
    slots = {task.slot_key for task in tasks if task.job_iteration is None and not task.main_task}
    for key in sorted(slots):
        service_id, slot, _ = key
        service = view.service(service_id)
        if service is None or not slot:
            continue  # a global service gets a new task on that node anyway
        if is_stopped(view, service):
            continue  # the task would be refused for ever, and a restore would wait for it
        if any(task.is_active and task.id not in stopped for task in view.tasks_in_slot(key)):
            continue  # a second task in the slot would be a second writer
        new = NewTask(id=new_id(), slot=slot, desired=TaskState.READY)
        oldest = min((task for task in tasks if task.slot_key == key), key=lambda t: t.spec_version)
        kept = fallback.kept_by_moves(view, service)
        version = fallback.version_after_move(service, kept, oldest)
        commands.append(CreateTasks(service_id=service.id, spec_version=version, tasks=(new,)))
    return commands


def restart_readers(
    view: StoreView, op: VolumeOperation, reply: VolumeReply, new_id: Callable[[], str]
) -> list[AnyCommand]:
    """After an install, replace the tasks that were not stopped: they still see the old files."""
    if op.phase is not Phase.INSTALL or reply.error:
        return []
    others = settings.other_users(view, op.names, op.target)
    return stop_tasks(view, [task for task, _ in others if task.job_iteration is None], new_id)


def doubt_originals(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply
) -> list[AnyCommand]:
    """After a failed restore under another name, have the original's backup tried again."""
    if not operations.casts_doubt(op, reply):
        return []
    originals = (each for each in source_groups(view, group, op) if each.id != group.id)
    return [write(databases.with_untried_backup(each)) for each in originals if each.database]


def plan(view: StoreView, group: VolumeGroup, inputs: PlannerInput) -> VolumePlan:
    return _Planner(view, group, inputs).plan()


def admits_scheduled(view: StoreView, repository: str) -> bool:
    """Whether a scheduled backup, verification or check of any group may take a repository."""
    # A scheduled verification shares it with nobody, or many would start on one node at once.
    if volumes.repository_user(view, repository, to_read=False):
        return False
    # Else the schedules of many groups could keep a user's restore waiting.
    return not _has_queued_request(view, repository)


def _has_queued_request(view: StoreView, repository: str, kind: Kind | None = None) -> bool:
    """Whether a user's request for a repository, of any or of one kind, has yet to begin."""
    return any(
        user.requested
        and kind in {None, user.requested.kind}
        and user.requested.repository == repository
        and not any(other.request_id for other in user.operations)
        for user in volumes.related_groups(view, repository)
    )


def _is_scheduled(op: VolumeOperation) -> bool:
    """Whether an operation is routine work on a repository."""
    if op.kind is Kind.REPLAY:
        return op.backup is not None
    return op.kind in {Kind.BACKUP, Kind.VERIFY, Kind.CHECK} and not op.request_id


def _has_backup_in(group: VolumeGroup, key: str) -> bool:
    return any(repository_key(record.repository) == key for record in group.backups)


class _Planner:
    def __init__(self, view: StoreView, group: VolumeGroup, inputs: PlannerInput) -> None:
        self._view = view
        self._group = group
        self._inputs = inputs
        self._now = inputs.now
        self._labels = volumes.group_labels(view, group)
        self._tasks = volumes.tasks_of(view, *group.names)
        self._wanted_copies = labels.COPIES.get(self._labels, 1) - 1
        self._every = labels.EVERY.get(self._labels, labels.DEFAULT_EVERY)
        self._delays: list[int] = []
        self._queues: set[str] = set()

    def plan(self) -> VolumePlan:
        """Plan one step. Nodes are called only when nothing is left to commit."""
        runnable: tuple[VolumeOperation, ...] = ()
        if command := self._next_write():
            commands: tuple[AnyCommand, ...] = (command,)
        else:
            commands = tuple(self._stop_tasks())
        if not commands:
            runnable = tuple(filter(self._is_runnable, self._group.operations))
        delay = min(self._delays, default=None)
        return VolumePlan(commands, runnable, delay, frozenset(self._queues))

    def _next_write(self) -> ReplaceVolumeGroups | None:
        """The most urgent change of the group's record. Each rule relies on those before it."""
        group = self._group
        # Before the owners are refreshed: who follows the group decides who owns it.
        if command := default_policy.review(self._view, group):
            return command
        # Next, or a failover would be decided on outdated owners, idle time and time of loss.
        refreshed = self._with_awaited_since(grouping.refresh(self._view, group, self._now))
        if refreshed.owners and not group.owners:
            refreshed = default_policy.with_new_owner(self._view, refreshed)
        refreshed = checks.without_unwanted_record(self._view, refreshed)
        if refreshed != group:
            return write(refreshed)
        for op in group.operations:
            if command := self._interrupt(op):
                return command
        # An operation works on the group's volumes and copies as they were when it began.
        if group.operation is None:
            if command := self._regroup():
                return command
        return self._start()

    def _with_awaited_since(self, group: VolumeGroup) -> VolumeGroup:
        """Record since when the leader waits for a lost primary, to predict the failover."""
        if not self._view.supports(capabilities.FAILOVER_DATES):
            return group  # the log would drop the field, and the write would be proposed for ever
        since = Instant(self._now - self._inputs.lost_for if group.lost_at else 0)
        # It is the difference of two clocks. Without a tolerance, each plan would write it anew.
        if abs(since - group.awaited_since) > SECOND:
            return replace(group, awaited_since=since)
        return group

    def _has_passed(self, since: int, period: int) -> bool:
        """Whether a period is over; also if it starts in the future, after a clock jump."""
        if since - SECOND <= self._now < since + period:
            self._delays.append(since + period - self._now)
            return False
        return True

    def _may_retry(self, kind: Kind, request_id: str = "") -> bool:
        last = self._group.result(kind)
        if last is None or not last.failures:
            return True
        if request_id and last.request_id != request_id:
            return True  # a user's new request must not wait for the backoff of earlier failures
        if last.request_id != request_id and kind is not Kind.BACKUP:
            return True  # a user's failed request delays only the backup that makes up for it
        is_installing = any(op.kind is kind and op.blocks_tasks for op in self._group.operations)
        longest = INSTALL_RETRY if is_installing else MAX_RETRY
        wait = min(FIRST_RETRY * 3 ** min(last.failures - 1, 10), longest)
        return self._has_passed(last.at, wait)

    def _has_primary(self) -> bool:
        return is_ready(self._view, self._group.primary) and not self._group.incomplete

    def _has_stamps(self, node_id: str) -> bool:
        """Whether the managers and a node support data version stamps and background operations."""
        oldest = min(self._view.format, self._inputs.format_of(node_id))
        return knows(oldest, capabilities.VOLUME_STAMPS)

    def _can_check(self, node_id: str) -> bool:
        return knows(self._inputs.format_of(node_id), capabilities.BACKUP_CHECKS)

    def _is_in_use(self, node_id: str) -> bool:
        return any(task.is_placed and task.node_id == node_id for task in self._tasks)

    def _awaits_start(self) -> bool:
        """Whether volume operations must wait for a starting task, which may have no volume yet.

        Pausing its container would also use up its start period.
        """
        is_starting = any(
            task.desired is TaskState.RUNNING
            and TaskState.ASSIGNED <= task.status.state < TaskState.RUNNING
            # A task that hangs in its start must not hold up backups for ever.
            and not self._has_passed(task.status.at, MAX_RETRY)
            for task in self._tasks
        )
        if not is_starting:
            return False
        if not self._wanted_copies or not self._group.copies:
            return True
        # A service that restarts all the time always has a starting task. Its copies would grow too
        # old to take over.
        return not all(map(self._has_missed_round, self._group.copies))

    def _has_missed_round(self, copy: VolumeCopy) -> bool:
        return self._has_passed(copy.data_at, 2 * self._every)

    def _is_usable(self, copy: VolumeCopy) -> bool:
        return settings.is_usable(self._view, self._group, copy.node_id)

    def _suits_tasks(self, copy: VolumeCopy) -> bool:
        node = self._view.node(copy.node_id)
        return node is not None and not settings.task_exclusions(self._view, self._group, node)

    # --- the group itself -----------------------------------------------------------------------

    def _regroup(self) -> ReplaceVolumeGroups | None:
        view = self._view
        group = self._group
        return grouping.split(view, group) or grouping.merge(view, group) or self._prune()

    def _has_backup_after(self, result: OperationResult) -> bool:
        at = self._group.backed_up_at
        return at > result.at and not protection.is_misdated(at, self._now)

    def _is_old_failure(self, result: OperationResult) -> bool:
        """Whether a failure's record has expired, or a failed verification no longer matters."""
        if not result.failures:
            return False
        if result.kind is Kind.BACKUP and labels.REPOSITORY.name in self._labels:
            return False  # the volume stays without a good backup until one succeeds
        if result.kind is Kind.FAILOVER and not result.request_id and self._has_primary():
            return True  # its backoff would hold up the failover of a later outage
        if result.kind is not Kind.VERIFY:
            return self._has_passed(result.at, KEEP_FAILURE)
        # A bad backup does not get better with time, so this failure does not expire.
        if labels.VERIFY.read(self._labels):
            return False  # the next verification replaces it
        if result.request_id:
            return self._has_backup_after(result)  # until then, a restore would take the bad backup
        return True  # verifications are switched off, so nothing else would end the alarm

    def _prune(self) -> ReplaceVolumeGroups | None:
        """Delete a group without data, or its removed nodes, old failures and surplus copies."""
        view = self._view
        group = self._group
        # A group with a primary stays without any service: it alone says where the data is.
        is_needed = group.primary or group.owners or group.requested or self._tasks
        # Results keep it for a while, so that a user can still read why a request has failed.
        if not is_needed and all(self._has_passed(r.at, MAX_RETRY) for r in group.results):
            return ReplaceVolumeGroups(expect={group.id: group.version}, groups=())
        kept = replace(
            group,
            # A copy on a removed node would count as protection that is not there.
            copies=tuple(copy for copy in group.copies if view.node(copy.node_id)),
            stale=tuple(stale for stale in group.stale if view.node(stale.node_id)),
            results=tuple(r for r in group.results if not self._is_old_failure(r)),
        )
        if group.refusal and self._has_passed(group.refusal.at, KEEP_FAILURE):
            kept = replace(kept, refusal=None)
        if labels.REPOSITORY.name not in self._labels:
            kept = replace(kept, owed_since=0)  # else it would come when nobody expects it any more
        if group.requested and self._is_pointless(group.requested):
            kept = replace(kept, requested=None)  # while it is queued, other requests are refused
        kept = self._without_surplus_copy(kept)
        return None if kept == group else write(kept)

    def _is_pointless(self, request: VolumeOperation) -> bool:
        """Whether a request's node was removed, or already has the volumes that are to move."""
        if request.target and self._view.node(request.target) is None:
            return True
        return request.kind is Kind.MOVE and request.target == self._group.primary

    def _without_surplus_copy(self, group: VolumeGroup) -> VolumeGroup:
        """Give up one copy if there are more than the labels ask for; a cleanup deletes it."""
        if not volumes.has_settings(self._view, group):
            # No labels apply, which reads as "no copies". Removing a service, or a deployment that
            # forgets its labels, would delete them all.
            return group
        if not self._has_primary():
            return group  # the copies may be the only good data that is left
        holders = {copy.node_id for copy in group.copies}
        if len(holders) <= self._wanted_copies:
            return group
        # A copy that could not take over goes first, however new it is; then the oldest.
        worst = min(group.copies, key=self._worth_of)
        has_successor = any(copy.is_complete for copy in group.copies if copy != worst)
        awaits_successor = self._wanted_copies > 0 and not has_successor
        if worst.is_complete and self._is_usable(worst) and awaits_successor:
            return group  # until then, commits would be on one disk only
        group = operations.without_copy(group, worst.node_id)
        return operations.with_stale(group, StaleData(worst.node_id))

    def _worth_of(self, copy: VolumeCopy) -> tuple[bool, bool, bool, int]:
        is_in_good_place = failover.is_good_place(self._view, self._group, copy.node_id)
        return self._is_usable(copy), is_in_good_place, copy.is_complete, copy.snapshot

    def _stop_tasks(self) -> list[AnyCommand]:
        """Stop tasks whose data is outdated, or is about to be."""
        group = self._group
        op = group.operation
        # Writes after a move's last pass, or during an install, would be left behind. But a task on
        # a lost primary is not stopped yet: it goes on if its node is back before the install ends.
        stops_on_primary = op and op.blocks_tasks and not is_lost(self._view, group.primary)
        to_stop = []
        if group.primary:  # without one, nobody knows yet which task has the wrong data
            for task in self._tasks:
                if not (task.is_active and task.is_placed):
                    continue
                # On another node, a task writes to data that no longer counts.
                if stops_on_primary or task.node_id != group.primary:
                    to_stop.append(task)
        is_move = op is not None and op.kind is Kind.MOVE
        if op and op.phase is Phase.INSTALL and not is_move:
            # Else a service that has used up its restarts on bad data would stay down on good data.
            to_stop += self._given_up_tasks()
        # Only a move can wait for a budget. The other stops keep data from being lost or mixed.
        gate = Gate(self._view, self._now) if is_move else None
        return stop_tasks(self._view, to_stop, self._inputs.new_id, gate)

    def _awaits_budget(self) -> bool:
        """Whether a move must wait, because a budget or a job holds its tasks."""
        is_held = bool(Gate(self._view, self._now).obstacle_to_move(*self._tasks))
        if is_held:
            self._delays.append(RECHECK)
        return is_held

    def _given_up_tasks(self) -> Iterator[Task]:
        """Failed tasks that their restart policy does not replace, to retry on the new data."""
        for key in {task.slot_key for task in self._tasks}:
            service_id, slot, _ = key
            service = self._view.service(service_id)
            if service is None or slot > service.spec.replicas:
                continue  # a new task would bring back a slot that was scaled away
            attempts = self._view.tasks_in_slot(key)
            if any(task.is_active for task in attempts):
                continue  # not given up: it has a task, or its restart policy has yet to decide
            last = restart.newest_attempt(attempts)
            if last and last.status.state in {TaskState.FAILED, TaskState.REJECTED}:
                yield last

    # --- an operation under way -----------------------------------------------------------------

    def _is_runnable(self, op: VolumeOperation) -> bool:
        """Whether the nodes may be called for an operation's present phase."""
        primary = self._group.primary
        if is_lost(self._view, op.target) or op.phase is Phase.FETCHED:
            return False
        if op.failed and not self._may_retry(op.kind, op.request_id):
            return False
        if not op.blocks_tasks:
            return True
        # What a task on the primary wrote from now on would be left behind. A lost node reports no
        # end of its tasks, so a failover would wait for ever.
        if self._is_in_use(primary) and not is_lost(self._view, primary):
            return False
        return not self._is_in_use(op.target)  # files must not be replaced under a task

    def _interrupt(self, op: VolumeOperation) -> ReplaceVolumeGroups | None:
        """The command that fails or drops an operation under way; None if it goes on."""
        view = self._view
        group = self._group
        if op.phase is Phase.INSTALL:
            return self._interrupt_install(op)
        needed_nodes = [op.target]
        # The others must work without the primary: they are the ways to recover from its loss.
        if op.kind not in {Kind.RESTORE, Kind.VERIFY, Kind.FAILOVER}:
            needed_nodes.append(group.primary)
        for node_id in needed_nodes:
            if is_lost(view, node_id):
                # The call to it may hang, and no failover could begin while this operation lasts.
                reason = f"node {node_name(view, node_id)} is down"
                return operations.fail(view, group, op, reason, self._now)
        # Another member may have stopped since a move began, so that stopping these tasks would
        # break their budget. The move then begins anew later.
        is_held = op.kind is Kind.MOVE and op.blocks_tasks and self._awaits_budget()
        if self._is_still_wanted(op) and not is_held:
            return None
        return write(without_operation(group, op))

    def _is_still_wanted(self, op: VolumeOperation) -> bool:
        """Whether to continue an operation that has not yet begun to replace any data."""
        group = self._group
        if op.kind is Kind.BACKUP:
            # It would save outdated or half replaced files as the latest backup. It begins anew
            # when the volumes have arrived.
            is_switching = group.operation is not None and group.operation.blocks_tasks
            if op.target != group.primary or is_switching:
                return False
        if op.request_id:  # a user may have cancelled the request, or replaced it
            return group.requested is not None and group.requested.request_id == op.request_id
        if op.kind is Kind.MOVE:
            return self._must_move()  # else tasks would stop for a drain that is over
        if op.kind is Kind.FAILOVER:
            return is_lost(self._view, group.primary)  # a primary that is back has more writes
        if op.kind is Kind.VERIFY:
            return bool(labels.VERIFY.read(self._labels)) and not self._holds_up_user(op)
        if op.kind is Kind.REPLAY:
            is_wanted = trial_replays.is_still_wanted(self._view, group, op)
            return is_wanted and not self._holds_up_user(op)
        if op.kind is Kind.CHECK:
            # Nobody waits for it, and it can take an hour. It is made up afterwards.
            is_moving = op.target != group.primary and self._can_check(group.primary)
            return checks.are_on(self._view) and not (is_moving or self._holds_up_user(op))
        if op.kind is Kind.BACKUP and self._is_requested(Kind.RESTORE):
            # It saves the damaged data. A restore that waited for it would take it for the latest.
            return False
        if op.kind is Kind.BACKUP and self._holds_up_restore(op):
            return False
        # Between its phases, the operation gives way to a task that has begun to start meanwhile.
        is_under_way = bool(op.attempt)
        return is_under_way or not self._awaits_start()

    def _holds_up_user(self, op: VolumeOperation) -> bool:
        """Whether a background operation blocks a volume operation that a user requested."""
        requested = self._group.requested
        if requested is not None and requested.kind is not Kind.MOVE:
            return True
        if not op.repository:
            return False
        self._delays.append(REPOSITORY_RECHECK)
        return _has_queued_request(self._view, op.repository)

    def _holds_up_restore(self, op: VolumeOperation) -> bool:
        """Whether a scheduled backup to the shared repository delays another volume's restore.

        All volumes share that repository. A database must not stay down for hours because of the
        first upload of an archive, which begins anew afterwards.
        """
        if op.backup is None or op.backup.secret_id != CLUSTER_KEY:
            return False
        self._delays.append(REPOSITORY_RECHECK)
        return _has_queued_request(self._view, op.repository, Kind.RESTORE)

    def _interrupt_install(self, op: VolumeOperation) -> ReplaceVolumeGroups | None:
        """Fail a snapshot's install if its node is down; cancel it if it is no longer needed.

        A failed install is kept and tried again, since its snapshot may be the best data there is.
        """
        view = self._view
        group = self._group
        if is_lost(view, op.target) and not op.failed:
            return operations.fail(view, group, op, "the node is down", self._now)
        is_automatic_failover = op.kind is Kind.FAILOVER and not op.request_id
        if is_automatic_failover and self._has_primary():
            # The primary has writes that the copy lacks. Only a user may give them up now.
            event = f"node {node_name(view, group.primary)} is back; no failover"
            return write(replace(group, operation=None), event)
        if view.node(op.target) is None:
            return write(replace(group, operation=None))  # it would block the tasks for ever
        awaits_retry = op.failed and not op.attempt
        if awaits_retry:
            # No task starts while an install is pending. It must not keep the service from other
            # data: the intact primary, a backup that a user asks for, or another copy.
            if self._has_primary() or self._is_requested(Kind.RESTORE) or self._due_failover():
                return write(replace(group, operation=None))
        return None

    # --- the next operation ---------------------------------------------------------------------

    def _start(self) -> ReplaceVolumeGroups | None:
        """The command that begins the most urgent operation that can run now."""
        view = self._view
        group = self._group
        if group.operation:
            # Background work may begin only beside a copy, since copies may follow each other
            # without a gap. A move, an install or a cleanup would take its files away.
            if group.operation.kind is not Kind.COPY or group.background:
                return None
        for candidate in filter(None, self._candidates()):
            op = replace(candidate, is_background=self._suits_background(candidate))
            running = group.background if op.is_background else group.operation
            if running or self._must_queue(op):
                continue  # a backup that waits for its repository must not delay a copy
            try:
                op = self._with_settings(op)
            except SwarmletError as exc:
                return operations.refuse(view, group, op, exc.message, self._now)
            event = f"moving to node {node_name(view, op.target)}" if op.kind is Kind.MOVE else ""
            return write(operations.enter(group, op), event)
        return None

    def _suits_background(self, op: VolumeOperation) -> bool:
        if op.kind in {Kind.VERIFY, Kind.CHECK, Kind.REPLAY}:
            return True
        return op.kind in {Kind.BACKUP, Kind.RESTORE} and self._has_stamps(op.target)

    def _must_queue(self, op: VolumeOperation) -> bool:
        """Whether an operation waits for a budget, a node's session, or a repository in use."""
        if op.kind is Kind.MOVE:
            return self._awaits_budget() or (not op.request_id and self._awaits_other_replicas())
        repository = self._repository_of(op)
        if repository and _is_scheduled(op) and not admits_scheduled(self._view, repository):
            self._queues.add(repository)
            self._delays.append(QUEUE_RECHECK)
            return True
        if self._awaits_session(op) or self._awaits_repository(op, repository):
            self._delays.append(REPOSITORY_RECHECK)  # their end need not change this group
            return True
        return False

    def _awaits_other_replicas(self) -> bool:
        """Whether this volume's move must wait for the moves of other replicas' volumes."""
        own_slots = {task.slot_key for task in self._tasks}
        service_ids = {task.service_id for task in self._tasks if task.serves}
        for service in filter(None, map(self._view.service, service_ids)):
            others = (t for t in self._view.active_tasks(service.id) if t.slot_key not in own_slots)
            ahead = {task.slot_key for task in others if self._moves_first(task)}
            if 0 < update_policy(service.spec.update_config).parallelism <= len(ahead):
                self._delays.append(RECHECK)
                return True
        return False

    def _moves_first(self, task: Task) -> bool:
        """Whether another replica is moving, is starting after a move, or is due to move first."""
        view = self._view
        groups = volumes.groups_of(view, task)
        if any(group.operation and group.operation.kind is Kind.MOVE for group in groups):
            return True
        if not task.running_at:
            # One that keeps failing, or never starts, must not hold up a drain for ever.
            last = restart.newest_attempt(
                t for t in view.tasks_in_slot(task.slot_key) if t.ended_at
            )
            was_stopped = last is not None and not restart.ended_by_itself(last)
            return was_stopped and not self._has_passed(task.created_at, MAX_RETRY)
        # Each group is planned alone. Without an order, all would find that no other has begun.
        return any(group.id < self._group.id and self._is_about_to_move(group) for group in groups)

    def _is_about_to_move(self, group: VolumeGroup) -> bool:
        if not volumes.moves_with_drain(self._view, group):
            return False
        if settings.failing_target(group, Kind.MOVE):
            return False
        return bool(settings.choose_target(self._view, group, Kind.MOVE, lambda _: True))

    def _awaits_session(self, op: VolumeOperation) -> bool:
        """Whether a node that may get a verification or a restore has yet to connect.

        Only then does a new leader learn the node's release. Before, it would take the node for an
        older one, and fail the operation for a false reason.
        """
        if op.kind not in {Kind.VERIFY, Kind.RESTORE}:
            return False
        nodes = [op.target] if op.target else [node.id for node in self._view.nodes()]
        return any(is_ready(self._view, n) and not self._inputs.format_of(n) for n in nodes)

    def _repository_of(self, op: VolumeOperation) -> str:
        """The repository that an operation will use; "" if it uses none."""
        if op.repository or not _is_scheduled(op):
            return op.repository
        place = labels.REPOSITORY.get(self._labels, "")  # it gets its settings only when it begins
        return repository_key(place) if place else ""

    def _awaits_repository(self, op: VolumeOperation, repository: str) -> bool:
        if not repository:
            return False
        if volumes.repository_user(self._view, repository, to_read=op.only_reads):
            return True  # two groups that both create a repository would ruin it
        return op.kind is Kind.BACKUP and self._may_be_in_creation(op, repository)

    def _may_be_in_creation(self, op: VolumeOperation, repository: str) -> bool:
        """Whether a first backup that has just failed may still be creating a repository.

        ``restic init`` goes on if its node's daemon dies, or is cut off from the leader.
        """
        if _has_backup_in(self._group, repository):
            return False  # this backup would not create it
        for other in self._view.volumes.ordered():
            last = other.result(Kind.BACKUP)
            refusal = other.refusal
            if refusal and refusal.kind is Kind.BACKUP and (last is None or last.at <= refusal.at):
                last = refusal
            if last is None or not last.failures or _has_backup_in(other, repository):
                continue
            if op.request_id and other.id == self._group.id:
                continue  # a user who corrects a command needs longer than restic
            place = labels.REPOSITORY.get(volumes.group_labels(self._view, other), "")
            # A user's request may have named any place.
            if last.request_id or repository_key(place) == repository:
                if not self._has_passed(last.at, CREATION_TIME):
                    return True
        return False

    def _with_settings(self, op: VolumeOperation) -> VolumeOperation:
        """Fill in the spec and target of a backup or verification. Raises SwarmletError."""
        if op.kind is Kind.BACKUP and op.backup is None:
            backup = settings.backup_spec(self._view, self._group, {})
            if not self._is_schedule_due():
                backup = settings.by_hand(self._view, self._group, backup)
            return replace(op, backup=backup)
        self._require_capable_node(op)
        if op.kind is Kind.VERIFY:
            return self._with_verifier(op)
        return op

    def _require_capable_node(self, op: VolumeOperation) -> None:
        """Refuse what a node's older release would get wrong. Raises FailedPrecondition."""
        view = self._view
        has_log = self._group.database or (op.backup and 0 < op.backup.until < END_OF_LOG)
        if has_log and is_too_old(self._inputs.format_of(op.target), capabilities.DATABASES):
            if op.kind in {Kind.RESTORE, Kind.VERIFY}:  # it would leave out the log in silence
                raise FailedPrecondition("the node runs an older release of swarmlet; upgrade it")
        # 0.2.0 cannot verify, and would overlook the sources and so restore the wrong data.
        has_sources = op.backup is not None and bool(op.backup.sources)
        if op.kind is Kind.VERIFY or has_sources:
            if is_ready(view, op.target) and not self._has_stamps(op.target):
                raise FailedPrecondition("the node runs an older release of swarmlet; upgrade it")
        if op.kind is Kind.RESTORE:
            node_id = op.target
        elif op.kind is Kind.MOVE:
            node_id = self._group.primary
        else:
            return
        if node_id and is_too_old(self._inputs.format_of(node_id), capabilities.VOLUME_WRITERS):
            # That node refuses to go on beside a reader, but only after the tasks have stopped. The
            # service would be down for nothing.
            for task, _ in settings.other_users(view, op.names, node_id):
                raise FailedPrecondition(
                    f"service {task.service_name} has the volume open on {node_name(view, node_id)}"
                    ", which runs an older release of swarmlet; upgrade it, or remove that mount"
                )

    def _with_verifier(self, op: VolumeOperation) -> VolumeOperation:
        """Fill in the backup that is verified, and the node that does it. Raises SwarmletError."""
        view = self._view
        group = self._group
        backup = op.backup
        if backup is None:  # a scheduled verification
            backup = settings.verify_spec(view, group, settings.backup_spec(view, group, {}))
            # By its ID: the latest backup in the repository may be of another volume of this name.
            record = group.backup_record(backup.repository)
            backup = replace(backup, backup_id=record.backup_id if record else "")
        service = view.service(backup.service_id)
        if service is None:
            raise NotFound("its service was removed")
        target = op.target or settings.choose_verifier(view, group, service, self._has_stamps)
        if not target:
            raise FailedPrecondition(
                f"no node can run one more task of {service.spec.name}: each is down, drained, "
                "full, does not suit the service or its data, or runs an older release"
                + settings.nearest_miss(view, group, ())
            )
        return replace(op, target=target, backup=backup)

    def _new_operation(self, kind: Kind, target: str) -> VolumeOperation:
        return VolumeOperation(kind=kind, target=target, names=self._group.names)

    def _candidates(self) -> Iterator[VolumeOperation | None]:
        """The operations that are due, the most urgent first; None for each kind that is not."""
        group = self._group
        if any(other.operation for other in grouping.neighbours(self._view, group)):
            # The neighbour merges both groups when its operation ends. If they took turns, they
            # would never be merged, and never be copied at one instant.
            return
        yield self._due_request()
        # A user has chosen the data and its node. A failover or a move would compete with that.
        is_restoring = group.background is not None and group.background.kind is Kind.RESTORE
        if not is_restoring:
            yield self._due_failover()
        if not self._has_primary() or group.empty:
            # All the rest relies on the primary's data. Half a restore would overwrite good copies,
            # and a cleanup might remove the only data that is left.
            return
        if not is_restoring:
            yield self._due_move()
        if self._awaits_start() or databases.is_unexamined(self._view, group):
            return
        yield self._due_stamping()
        if not group.copies:
            # Before the cleanup: until this copy exists, the old primary has the only other data.
            yield self._due_copy()
        yield self._due_cleanup()
        yield self._due_backup()
        yield from self._due_trial_replays()
        yield self._due_verification()
        yield self._due_check()
        # Last, because a copy can be due all the time, and would starve the others.
        yield self._due_copy()

    def _is_requested(self, kind: Kind) -> bool:
        return self._group.requested is not None and self._group.requested.kind is kind

    def _knows_all_volumes(self) -> bool:
        """Whether every volume that the active tasks mount already belongs to a volume group."""
        return not any(t.is_active and volumes.unlocated(self._view, t) for t in self._tasks)

    def _due_request(self) -> VolumeOperation | None:
        """The operation that a user has asked for, if it may begin."""
        group = self._group
        op = group.requested
        if op is None:
            return None
        if not self._knows_all_volumes():
            return None  # a volume that is in no group yet would be left behind
        if any(other.request_id == op.request_id for other in group.operations):
            return None  # it has begun
        if op.kind is Kind.MOVE and not (self._has_primary() and is_ready(self._view, op.target)):
            return None
        # The volumes may have moved, or the group may have grown, since the request was made.
        if op.kind is Kind.BACKUP:
            op = replace(op, target=group.primary)
        if op.kind is Kind.RESTORE:
            # The backup may bring further volumes. The first name stays, as it selects the backup.
            op = replace(op, names=tuple(dict.fromkeys(op.names + group.names)))
        else:
            op = replace(op, names=group.names)
        return op if self._may_retry(op.kind, op.request_id) else None

    def _due_failover(self) -> VolumeOperation | None:
        """The automatic failover that is due, if any."""
        view = self._view
        group = self._group
        if not failover.is_needed(view, group):
            return None
        # A failover drops the writes since the copy. A node that only reboots must not cause one.
        if not self._has_passed(self._now - self._inputs.lost_for, failover.wait_of(view, group)):
            return None
        copy = failover.forecast(view, group, self._now, self._is_capable).choice
        if copy is None:
            if group.copies:
                self._delays.append(TARGET_RECHECK)  # a partner's start does not change this group
            return None
        last = group.result(Kind.FAILOVER)
        if last and last.target == copy.node_id and not self._may_retry(Kind.FAILOVER):
            return None
        # It begins with the images: without them, no task would start on the copy. Managers of
        # format 6 do not know that phase of a failover.
        phase = Phase.PREPARE if view.supports(capabilities.PREPARED_FAILOVERS) else Phase.INSTALL
        return operations.failover_to(copy, phase)

    def _is_capable(self, node_id: str) -> bool:
        """Whether a node's release can hold this group's data."""
        needed = capabilities.DATABASES if self._group.database else capabilities.MANAGED_VOLUMES
        return knows(self._inputs.format_of(node_id), needed)

    def _to_best_node(self, kind: Kind, among: Collection[str] = ()) -> VolumeOperation | None:
        def is_capable(node_id: str) -> bool:
            is_allowed = not among or node_id in among
            return is_allowed and self._is_capable(node_id)

        target = settings.choose_target(self._view, self._group, kind, is_capable)
        if not target:
            self._delays.append(TARGET_RECHECK)
        return self._new_operation(kind, target) if target else None

    def _must_move(self) -> bool:
        """Whether volumes must move: their node is drained, or their tasks cannot start there."""
        view = self._view
        group = self._group
        if self._is_requested(Kind.MOVE):
            return False
        if default_policy.gathering_nodes(view, group):
            return True
        return volumes.moves_with_drain(view, group) or (
            settings.is_pending_since_failover(view, group)
            and not settings.can_start_on(view, group, group.primary)
        )

    def _due_move(self) -> VolumeOperation | None:
        is_due = self._must_move() and self._knows_all_volumes() and self._may_retry(Kind.MOVE)
        if not is_due:
            return None
        if volumes.has_one_off(self._view, self._group):
            return None  # the node would refuse the move, and that would count as a failure
        needed_on = default_policy.gathering_nodes(self._view, self._group)
        return self._to_best_node(Kind.MOVE, needed_on)

    def _due_stamping(self) -> VolumeOperation | None:
        """The operation, if due, that marks a group's volumes as managed, or checks those marks."""
        group = self._group
        if group.by_default and not (group.protected or group.stamp):
            # Its node would refuse docker volume rm, on which scripts rely that reset a stack. But
            # once a backup has stamped the volume, no task would start after such a removal.
            return None
        if not group.protected:
            # Before a task has run, the volumes may not exist, and the operation would fail.
            is_due = any(task.running_at for task in self._tasks)
        else:
            # The node may have rejected a task because the volume is gone. Without copies and
            # backups, nothing else would look. A check raises the stamp, so it is not repeated.
            may_be_gone = group.outdated or any(
                task.status.state is TaskState.REJECTED and task.version > group.stamp
                for task in self._tasks
            )
            # An older node answers without a stamp, and would be asked again and again.
            is_due = (may_be_gone or not group.stamp) and self._has_stamps(group.primary)
        if not is_due or not self._may_retry(Kind.PROTECT):
            return None
        return self._new_operation(Kind.PROTECT, group.primary)

    def _due_cleanup(self) -> VolumeOperation | None:
        """The next cleanup of a node's stale data, if one may run."""
        last = self._group.result(Kind.CLEANUP)
        last_node = last.target if last else ""
        # The node of the last try comes last: else one that keeps failing would block the others.
        for stale in sorted(self._group.stale, key=lambda stale: stale.node_id == last_node):
            if not is_ready(self._view, stale.node_id) or self._is_still_needed(stale):
                continue
            if self._may_retry(Kind.CLEANUP):
                return self._new_operation(Kind.CLEANUP, stale.node_id)
        return None

    def _is_still_needed(self, stale: StaleData) -> bool:
        group = self._group
        if group.background and group.background.target == stale.node_id:
            return True  # the cleanup would delete the backup that was just fetched there
        if stale.volumes:
            return self._is_in_use(stale.node_id)  # a task would lose the files that it writes
        # The next try of a failed transfer uses the files that have arrived. Without them, a large
        # volume might never get through a bad connection.
        for result in map(group.result, (Kind.MOVE, Kind.COPY)):
            if result and result.failures and result.target == stale.node_id:
                return True
        return False

    def _due_backup(self) -> VolumeOperation | None:
        """The backup that the schedule asks for, or that makes up for a failed or a missed one."""
        group = self._group
        if labels.REPOSITORY.name not in self._labels and labels.SCHEDULE.name not in self._labels:
            return None
        if self._view.is_rehearsal:
            return None
        if self._is_requested(Kind.RESTORE):
            return None  # the damaged data would become the latest backup, and be restored
        last = group.result(Kind.BACKUP)
        # A call for a backup does not wait for the backoff of the failures before it.
        is_new_call = group.owed_since > (last.attempt if last else 0)
        is_owed = bool(group.owed_since) or self._has_failed_schedule(last)
        is_due = self._is_schedule_due() or is_owed or self._is_retry_of_saved_due(last)
        if is_due and (is_new_call or self._may_retry(Kind.BACKUP)):
            return self._new_operation(Kind.BACKUP, group.primary)
        return None

    def _is_schedule_due(self) -> bool:
        schedule = labels.SCHEDULE.read(self._labels)
        if schedule is None:
            return False
        return self._has_passed(
            self._now, schedule.next_after(self._group.scheduled_at) - self._now
        )

    def _has_failed_schedule(self, last: OperationResult | None) -> bool:
        """Whether the last scheduled backup has failed.

        Its retry must not be postponed by a change of the schedule.
        """
        if last is None or not last.failures or last.was_saved or last.request_id:
            return False
        # A user who cancels a backup lets the schedule begin anew.
        return labels.SCHEDULE.name in self._labels and 0 < self._group.scheduled_at < last.at

    def _is_retry_of_saved_due(self, last: OperationResult | None) -> bool:
        if last is None or not last.was_saved or last.failures >= SAVED_TRIES:
            return False
        return self._has_passed(last.at, SAVED_RETRY)

    def _due_trial_replays(self) -> Iterator[VolumeOperation]:
        for op, since, pause in trial_replays.planned(self._view, self._group):
            if not knows(self._inputs.format_of(op.target), capabilities.TRIAL_REPLAYS):
                continue
            if trial_replays.is_still_wanted(self._view, self._group, op):
                if self._has_passed(since, pause):
                    yield op

    def _due_check(self) -> VolumeOperation | None:
        """The check of the repository with the group's backups, if one is due."""
        view = self._view
        group = self._group
        if not (group.backups and checks.are_on(view)) or group.requested:
            return None
        backup = settings.usual_backup_spec(view, group)
        check = checks.usual_check(view, group)
        if backup is None or check is None:
            return None
        if not self._inputs.format_of(group.primary):
            return None  # its release is not known before it has connected
        if wait := checks.time_until_check(check, self._now):
            self._delays.append(wait)
            return None
        target = group.primary
        if not self._can_check(target):
            others = checks.nodes_with_access(view, check, backup)
            target = next(filter(self._can_check, others), target)
        # On an older node it fails. That is no alarm during an upgrade, but answers who has asked.
        if not self._can_check(target) and check.requested <= check.answered:
            return None
        return replace(self._new_operation(Kind.CHECK, target), backup=backup)

    def _due_verification(self) -> VolumeOperation | None:
        """A scheduled verification of the latest backup, if one is due."""
        group = self._group
        when = labels.VERIFY.read(self._labels)
        record = group.backup_record(labels.REPOSITORY.get(self._labels, ""))
        if not when or record is None or not self._view.supports(capabilities.BACKUP_RECORDS):
            return None
        if group.requested:
            return None  # a verification can take hours, and must not hold up a user
        if group.refuted_id and group.refuted_id == record.backup_id:
            return None  # a user's check has failed it; a weaker one must not declare it good
        if self._is_verification_due(record, when=when) and self._may_retry(Kind.VERIFY):
            return self._new_operation(Kind.VERIFY, "")
        return None

    def _is_verification_due(self, latest: BackupRecord, *, when: CronSchedule | bool) -> bool:
        group = self._group
        last = group.result(Kind.VERIFY)
        if last and last.failures:
            if self._has_backup_after(last):
                return True  # the new backup may be good, and would end the alarm
            if last.request_id:
                return False  # another check cannot disprove what a user's own command has found
            # The node may have been at fault, so others try. But each try restores the whole
            # backup, which would go on day and night for a bad one.
            has_tries_left = last.failures < operations.VERIFY_TRIES
            return has_tries_left or self._has_passed(last.at, VERIFY_RETRY)
        if not group.verified_at:
            return True  # else unusable backups would go unnoticed until the first scheduled time
        if isinstance(when, bool):
            # An older node reports no ID. That backup would look new after each verification.
            return bool(latest.backup_id) and latest.backup_id != group.verified_id
        period = when.next_after(group.verified_at) - group.verified_at
        return self._has_passed(group.verified_at, period)

    def _is_due(self, copy: VolumeCopy) -> bool:
        group = self._group
        return (
            # It could not take over by itself: it lacks a volume, or would undo a restore.
            copy.names != group.names
            or copy.snapshot < group.restored_as
            # The last task has ended. A drain waits for a copy that has all its writes.
            or copy.snapshot < group.idle_since
            or self._has_passed(copy.data_at, self._every)
            or self._needs_snapshot_for_log(copy)
            or trial_replays.needs_snapshot(group, copy)
        )

    def _needs_snapshot_for_log(self, copy: VolumeCopy) -> bool:
        """Whether a database's copy can receive the log only after a new snapshot."""
        record = self._group.database
        if record is None or copy.term or databases.access(self._view, self._group) is None:
            return False
        # If a new snapshot does not mend the failure, copies would follow each other for ever.
        return not record.copy_error or self._has_passed(copy.data_at, RECEIVER_RETRY)

    def _due_copy(self) -> VolumeOperation | None:
        """The next copy to make or to refresh, if one is due."""
        group = self._group
        if group.operation or not self._wanted_copies or not self._may_retry(Kind.COPY):
            return None
        failing = settings.failing_target(group, Kind.COPY)
        usable = list(filter(self._is_usable, group.copies))
        holders = set()
        for copy in group.copies:
            if failover.better_node(self._view, group, copy, self._is_capable):
                continue
            is_refreshable = copy in usable and copy.node_id != failing
            if is_refreshable or not self._needs_other_node(copy):
                holders.add(copy.node_id)
        due = []
        # Also on another architecture: a user may let that copy take over.
        to_refresh = list(filter(self._suits_tasks, group.copies))
        if len(holders) < self._wanted_copies:
            if new := self._to_best_node(Kind.COPY):
                due.append(new)
            elif not usable:
                # No node suits the tasks. A fresh copy on a drained node still saves the data.
                to_refresh = [copy for copy in group.copies if is_ready(self._view, copy.node_id)]
        # The oldest first: else a copy that is due again and again would starve the others.
        for copy in sorted(to_refresh, key=lambda copy: copy.snapshot):
            if self._is_due(copy):
                due.append(self._new_operation(Kind.COPY, copy.node_id))
        # A failing node comes last. Its copy stays the oldest, so it would always be the one tried.
        return min(due, key=lambda op: op.target == failing, default=None)

    def _needs_other_node(self, copy: VolumeCopy) -> bool:
        """Whether a copy that cannot be refreshed where it is must now be made elsewhere.

        Not at once, or each reboot of its node would send all data to another one. But the last
        copy cannot wait, since the primary may be about to be switched off.
        """
        node = self._view.node(copy.node_id)
        if self._group.database and node and not node.is_awaited:
            if node.status.shutdown is not HostShutdown.REBOOT:
                return True  # each commit until then would be on one disk only
        return self._has_missed_round(copy) or copy.snapshot < self._group.idle_since
