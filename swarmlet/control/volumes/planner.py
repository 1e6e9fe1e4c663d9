"""What a group of volumes needs next. It has one operation at a time."""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.clock import SECOND, Instant
from swarmlet.control.decision import change_commands, shut_down
from swarmlet.control.volumes import operations, settings
from swarmlet.control.volumes.operations import write
from swarmlet.errors import SwarmletError
from swarmlet.model import volume_labels as labels
from swarmlet.model.objects import NodeState, Task, TaskState
from swarmlet.model.volume_requests import NodeVolume
from swarmlet.model.volumes import OperationKind as Kind
from swarmlet.model.volumes import OperationPhase as Phase
from swarmlet.model.volumes import StaleData, VolumeCopy, VolumeGroup, VolumeOperation
from swarmlet.state import volumes
from swarmlet.state.commands import AnyCommand, CreateTasks, NewTask, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.store import ChangeSet, StoreView

#: The wait after a failure triples from the first to the second: a try may pause tasks.
FIRST_RETRY: Final = 2 * SECOND
MAX_RETRY: Final = 900 * SECOND

#: How long a failure is shown. Its files stay as long, so that the next try can use them.
KEEP_FAILURE: Final = 2 * MAX_RETRY

#: Between two searches for a target, while no node suits.
TARGET_RECHECK: Final = 10 * SECOND


class PlannerInput(NamedTuple):
    """What the leader knows beside the replicated state."""

    now: Instant
    #: For how long this leader has seen the primary lost, by a clock that does not jump.
    lost_for: int
    #: Whether a node runs a release that handles volumes.
    is_capable: Callable[[str], bool]
    new_id: Callable[[], str]


class VolumePlan(NamedTuple):
    """Commands to commit first; else whether the present phase may run, and when to look again."""

    commands: tuple[AnyCommand, ...] = ()
    runnable: bool = False
    delay: int | None = None


def is_lost(view: StoreView, node_id: str) -> bool:
    """Whether a node is down or was removed."""
    return view.node(node_id) is None or node_id in view.down_nodes()


def is_placed(task: Task) -> bool:
    """Whether a task has a node and has not ended."""
    return TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING


def dirty_volumes(view: StoreView, change: ChangeSet) -> set[str]:
    """The groups that a change concerns, and the volumes that need a group."""
    names = set(change.volumes)
    for ident in change.nodes | change.services if view.volumes else ():
        names.update(view.volumes.related(ident))
    tasks = [task for task in change.tasks.values() if task.spec.container.mounts]
    for service in filter(None, map(view.service, change.services)):
        if labels.is_managed(service.spec):
            tasks += view.active_tasks(service.id)
    for task in tasks + volumes.tasks_of(view, *change.volumes):
        names.update(volumes.unlocated(view, task))
        names.update(group.id for group in volumes.groups_of(view, task))
    return change.volumes | {g.id if (g := view.volumes.get(name)) else name for name in names}


def needs_group(view: StoreView, name: str) -> bool:
    """Whether a volume without a group must be looked for."""
    tasks = volumes.tasks_of(view, name)
    return any(task.is_active and name in volumes.unlocated(view, task) for task in tasks)


def locate(
    view: StoreView, name: str, listings: Mapping[str, Collection[NodeVolume]]
) -> VolumeGroup:
    """A new group, by the volumes of all nodes that are not down. The data in use counts first."""
    found = {node: v for node, listed in listings.items() for v in listed if v.name == name}
    tasks = [task for task in volumes.tasks_of(view, name) if view.node(task.node_id)]
    if any(volume.storage for volume in found.values()):
        return VolumeGroup(names=(name,), shared=True)
    in_use = {task.node_id for task in tasks if task.is_active}
    unreachable = {task.node_id for task in tasks if task.running_at} - listings.keys()
    holders = sorted(in_use or unreachable.union(n for n, v in found.items() if not v.is_snapshot))
    if len(holders) > 1:
        return VolumeGroup(names=(name,), candidates=tuple(holders))
    return VolumeGroup(names=(name,), primary=holders[0] if holders else "")


def stop_tasks(view: StoreView, tasks: list[Task], new_id: Callable[[], str]) -> list[AnyCommand]:
    """Replace tasks in their own slots: the name of a volume may hold the slot's number."""
    stopped = {task.id for task in tasks}
    commands = list(change_commands([shut_down(task.id) for task in tasks]))
    for key in sorted({task.slot_key for task in tasks if task.job_iteration is None}):
        service = view.service(key[0])
        is_filled = any(t.is_active and t.id not in stopped for t in view.tasks_in_slot(key))
        if service and not is_filled:
            new = NewTask(id=new_id(), slot=key[1], desired=TaskState.READY)
            version = service.spec_version
            commands.append(CreateTasks(service_id=service.id, spec_version=version, tasks=(new,)))
    return commands


def plan(view: StoreView, group: VolumeGroup, given: PlannerInput) -> VolumePlan:
    """Decide the next step of a group."""
    return _Planner(view, group, given).plan()


class _Planner:
    def __init__(self, view: StoreView, group: VolumeGroup, given: PlannerInput) -> None:
        self._view = view
        self._group = group
        self._given = given
        self._now = given.now
        self._labels = volumes.group_labels(view, group)
        self._tasks = volumes.tasks_of(view, *group.names)
        self._wanted_copies = labels.COPIES.get(self._labels, 1) - 1
        self._delays: list[int] = []

    def plan(self) -> VolumePlan:
        op = self._group.operation
        command = self._update_settings() or (
            self._interrupt(op) if op else self._merge() or self._forget() or self._start()
        )
        commands = (command,) if command else tuple(self._stop_tasks())
        runnable = not commands and op is not None and self._is_runnable(op)
        return VolumePlan(commands, runnable, min(self._delays, default=None))

    def _has_passed(self, since: int, period: int) -> bool:
        """A start in the future counts as passed: the clock has jumped back."""
        if since - SECOND <= self._now < since + period:
            self._delays.append(since + period - self._now)
            return False
        return True

    def _may_retry(self, kind: Kind, request_id: str = "") -> bool:
        last = self._group.result(kind)
        if last is None or not last.failures or last.request_id != request_id:
            return True
        wait = min(FIRST_RETRY * 3 ** min(last.failures - 1, 10), MAX_RETRY)
        return self._has_passed(last.at, wait)

    def _is_ready(self, node_id: str) -> bool:
        node = self._view.node(node_id)
        return node is not None and node.status.state is NodeState.READY

    def _has_primary(self) -> bool:
        return self._is_ready(self._group.primary) and not self._group.incomplete

    def _is_in_use(self, node_id: str) -> bool:
        return any(is_placed(task) and task.node_id == node_id for task in self._tasks)

    def _is_starting(self) -> bool:
        """Such a task may have no volume yet, and a pause would use up its start period."""
        return any(
            task.desired is TaskState.RUNNING
            and TaskState.ASSIGNED <= task.status.state < TaskState.RUNNING
            and not self._has_passed(task.status.at, MAX_RETRY)
            for task in self._tasks
        )

    def _is_usable(self, copy: VolumeCopy) -> bool:
        node = self._view.node(copy.node_id)
        return node is not None and not settings.unsuitable_reason(self._view, self._group, node)

    # --- the group itself -----------------------------------------------------------------------

    def _update_settings(self) -> ReplaceVolumeGroups | None:
        group = self._group
        scheduled_at = group.scheduled_at
        if labels.SCHEDULE.read(self._labels) is None:
            scheduled_at = Instant(0)
        elif not 0 < scheduled_at <= self._now + MAX_RETRY:
            scheduled_at = self._now
        owners = settings.current_owners(self._view, group)
        updated = replace(group, owners=owners, scheduled_at=scheduled_at)
        if owners and not group.owners:
            updated = self._with_other_data(updated)
        return None if updated == group else write(updated)

    def _with_other_data(self, group: VolumeGroup) -> VolumeGroup:
        """Tasks may have written on other nodes while their policy was ``none``."""
        known = {group.primary, *(stale.node_id for stale in group.stale if stale.volumes)}
        others = {
            task.node_id for task in self._tasks if task.is_active and is_placed(task)
        } - known
        if not others or not group.primary or group.operation:
            return group
        candidates = tuple(sorted({group.primary, *others}))
        for copy in group.copies:
            group = operations.with_stale(group, StaleData(copy.node_id))
        return replace(group, primary="", candidates=candidates, copies=(), protected=False)

    def _neighbours(self) -> Iterator[VolumeGroup]:
        """Other groups on the same node that a task mounts beside this one."""
        group = self._group
        for task in self._tasks if group.primary else ():
            for other in volumes.groups_of(self._view, task) if task.is_active else ():
                if other.id != group.id and other.primary == group.primary:
                    yield other

    def _merge(self) -> ReplaceVolumeGroups | None:
        group = self._group
        others = (g for g in self._neighbours() if not (g.requested and group.requested))
        other = next((g for g in others if g.operation is None), None)
        if other is None:
            return None
        merged = replace(
            group,
            names=tuple(sorted(group.names + other.names)),
            owners=group.owners + other.owners,
            copies=group.copies + other.copies,
            requested=group.requested or other.requested,
            incomplete=group.incomplete or other.incomplete,
            protected=group.protected and other.protected,
        )
        for stale in other.stale:
            merged = operations.with_stale(merged, stale)
        expect = {group.id: group.version, other.id: other.version}
        return ReplaceVolumeGroups(expect=expect, groups=(merged,))

    def _forget(self) -> ReplaceVolumeGroups | None:
        """Drop what is not needed: a group without data, removed nodes, old failures, copies."""
        view, group = self._view, self._group
        is_wanted = group.primary or group.owners or group.requested or self._tasks
        if not is_wanted and all(self._has_passed(r.at, MAX_RETRY) for r in group.results):
            return ReplaceVolumeGroups(expect={group.id: group.version}, groups=())
        kept = replace(
            group,
            copies=tuple(copy for copy in group.copies if view.node(copy.node_id)),
            stale=tuple(stale for stale in group.stale if view.node(stale.node_id)),
            # A failure that is still tried again is younger.
            results=tuple(
                r
                for r in group.results
                if not (r.failures and self._has_passed(r.at, KEEP_FAILURE))
            ),
        )
        if (asked := group.requested) and (
            view.node(asked.target) is None
            or (asked.kind is Kind.MOVE and asked.target == group.primary)
        ):
            kept = replace(kept, requested=None)
        holders = {copy.node_id for copy in kept.copies}
        if group.owners and self._has_primary() and len(holders) > self._wanted_copies:
            worst = min(kept.copies, key=lambda c: (self._is_usable(c), c.snapshot)).node_id
            kept = operations.with_stale(operations.without_copy(kept, worst), StaleData(worst))
        return None if kept == group else write(kept)

    def _stop_tasks(self) -> list[AnyCommand]:
        """Stop tasks whose data is outdated, or is about to be."""
        group, op = self._group, self._group.operation
        # A task on a lost primary goes on if its node is back before the install ends.
        stops_all = op and op.blocks_tasks and not is_lost(self._view, group.primary)
        doomed = [
            task
            for task in self._tasks
            if group.primary
            and task.is_active
            and is_placed(task)
            and (stops_all or task.node_id != group.primary)
        ]
        return stop_tasks(self._view, doomed, self._given.new_id)

    # --- an operation under way -----------------------------------------------------------------

    def _is_runnable(self, op: VolumeOperation) -> bool:
        view, primary = self._view, self._group.primary
        if is_lost(view, op.target) or (op.failed and not self._may_retry(op.kind, op.request_id)):
            return False
        is_busy = self._is_in_use(primary) and not is_lost(view, primary)
        return not (op.blocks_tasks and (is_busy or self._is_in_use(op.target)))

    def _interrupt(self, op: VolumeOperation) -> ReplaceVolumeGroups | None:
        view, group = self._view, self._group
        if op.phase is Phase.INSTALL:
            return self._interrupt_install(op)
        needed = [op.target] if op.kind is Kind.RESTORE else [op.target, group.primary]
        if lost := [node_id for node_id in needed if is_lost(view, node_id)]:
            reason = f"node {node_name(view, lost[0])} is down"
            return operations.fail(view, group, reason, self._now)
        if op.request_id:
            is_wanted = group.requested is not None and group.requested.request_id == op.request_id
        elif op.kind is Kind.MOVE:
            is_wanted = self._must_move()
        else:
            is_wanted = bool(op.attempt) or not self._is_starting()
        return None if is_wanted else write(replace(group, operation=None))

    def _interrupt_install(self, op: VolumeOperation) -> ReplaceVolumeGroups | None:
        """An install is given up only for other data, or when its node was removed."""
        view, group = self._view, self._group
        if is_lost(view, op.target) and not op.failed:
            return operations.fail(view, group, "the node is down", self._now)
        if op.kind is Kind.FAILOVER and not op.request_id and self._has_primary():
            event = f"node {node_name(view, group.primary)} is back; no failover"
            return write(replace(group, operation=None), event)
        if view.node(op.target) is None:
            return write(replace(group, operation=None))
        if op.failed and not op.attempt:
            is_restored = group.requested and group.requested.kind is Kind.RESTORE
            if self._has_primary() or is_restored or self._failover():
                return write(replace(group, operation=None))
        return None

    # --- the next operation ---------------------------------------------------------------------

    def _start(self) -> ReplaceVolumeGroups | None:
        view, group = self._view, self._group
        try:
            op = next(filter(None, self._candidates()), None)
        except SwarmletError as exc:  # the settings of the scheduled backup
            failed = replace(group, operation=self._operation(Kind.BACKUP, group.primary))
            return operations.fail(view, failed, exc.message, self._now)
        if op is None:
            return None
        event = f"moving to node {node_name(view, op.target)}"
        return write(operations.enter(group, op), event if op.kind is Kind.MOVE else "")

    def _operation(self, kind: Kind, target: str) -> VolumeOperation:
        return VolumeOperation(kind=kind, target=target, names=self._group.names)

    def _candidates(self) -> Iterator[VolumeOperation | None]:
        """What is due, the most urgent first."""
        if any(other.operation for other in self._neighbours()):
            return  # that one merges both when its operation ends
        if any(task.is_active and volumes.unlocated(self._view, task) for task in self._tasks):
            return
        yield self._requested()
        yield self._failover()
        if not self._has_primary():
            return
        yield self._move()
        if self._is_starting():
            return
        yield self._protect()
        if not self._group.copies:
            yield self._copy()  # before the old primary's data goes
        yield self._cleanup()
        yield self._backup()
        yield self._copy()

    def _is_move_requested(self) -> bool:
        return self._group.requested is not None and self._group.requested.kind is Kind.MOVE

    def _requested(self) -> VolumeOperation | None:
        group, op = self._group, self._group.requested
        if op is None:
            return None
        if op.kind is Kind.MOVE and not (self._has_primary() and self._is_ready(op.target)):
            return None
        if op.kind is Kind.BACKUP:
            op = replace(op, target=group.primary)
        names = tuple(dict.fromkeys(op.names + group.names))
        op = replace(op, names=names if op.kind is Kind.RESTORE else group.names)
        return op if self._may_retry(op.kind, op.request_id) else None

    def _failover(self) -> VolumeOperation | None:
        group = self._group
        if not self._wanted_copies or not is_lost(self._view, group.primary):
            return None
        after = labels.FAILOVER_AFTER.get(self._labels, labels.DEFAULT_FAILOVER_AFTER)
        usable = [c for c in group.copies if c.names == group.names and self._is_usable(c)]
        if not usable or not self._has_passed(self._now - self._given.lost_for, after):
            return None
        usable.sort(key=lambda copy: copy.snapshot, reverse=True)
        copy = next(self._useful_copies(usable), None)
        return operations.failover_to(copy, group) if copy else None

    def _useful_copies(self, copies: list[VolumeCopy]) -> Iterator[VolumeCopy]:
        """A failover costs the latest writes, so it waits until the tasks may start after it."""
        view, group = self._view, self._group
        if settings.can_start_on(view, group, copies[0].node_id) or self._to_best_node(Kind.MOVE):
            yield copies[0]
        # Preemption may make room, but it brings no partner.
        yield from (copy for copy in copies if settings.has_partners(view, group, copy.node_id))

    def _to_best_node(self, kind: Kind) -> VolumeOperation | None:
        target = settings.choose_target(self._view, self._group, kind, self._given.is_capable)
        if not target:
            self._delays.append(TARGET_RECHECK)
        return self._operation(kind, target) if target else None

    def _must_move(self) -> bool:
        """Whether the primary is drained, or has taken over and does not suit the tasks."""
        view, group = self._view, self._group
        if self._is_move_requested():
            return False
        return volumes.moves_with_drain(view, group) or (
            settings.is_pending_since_failover(view, group)
            and not settings.can_start_on(view, group, group.primary)
        )

    def _move(self) -> VolumeOperation | None:
        is_due = self._must_move() and self._may_retry(Kind.MOVE)
        return self._to_best_node(Kind.MOVE) if is_due else None

    def _protect(self) -> VolumeOperation | None:
        group = self._group
        has_run = any(task.running_at for task in self._tasks)
        if group.protected or not has_run or not self._may_retry(Kind.PROTECT):
            return None
        return self._operation(Kind.PROTECT, group.primary)

    def _cleanup(self) -> VolumeOperation | None:
        group = self._group
        last = group.result(Kind.CLEANUP)
        for stale in sorted(group.stale, key=lambda s: bool(last and last.target == s.node_id)):
            if stale.volumes:
                is_needed = self._is_in_use(stale.node_id)
            else:
                transfers = map(group.result, (Kind.MOVE, Kind.COPY))
                is_needed = any(r and r.failures and r.target == stale.node_id for r in transfers)
            if self._is_ready(stale.node_id) and not is_needed and self._may_retry(Kind.CLEANUP):
                return self._operation(Kind.CLEANUP, stale.node_id)
        return None

    def _backup(self) -> VolumeOperation | None:
        group, schedule = self._group, labels.SCHEDULE.read(self._labels)
        if schedule is None:
            return None
        remaining = schedule.next_after(group.scheduled_at) - self._now
        if not self._has_passed(self._now, remaining) or not self._may_retry(Kind.BACKUP):
            return None
        backup = settings.backup_spec(self._view, group, {})
        return replace(self._operation(Kind.BACKUP, group.primary), backup=backup)

    def _copy(self) -> VolumeOperation | None:
        group, last = self._group, self._group.result(Kind.COPY)
        if not self._wanted_copies or not self._may_retry(Kind.COPY):
            return None
        every = labels.EVERY.get(self._labels, labels.DEFAULT_EVERY)
        failing = last.target if last and last.failures > 1 else ""
        usable = list(filter(self._is_usable, group.copies))
        # A holder that is away or fails is replaced when it has missed a round.
        holders = {
            copy.node_id
            for copy in group.copies
            if (copy in usable and copy.node_id != failing)
            or not self._has_passed(copy.data_at, 2 * every)
        }
        due = [
            self._operation(Kind.COPY, copy.node_id)
            for copy in sorted(usable, key=lambda copy: copy.snapshot)
            if copy.names != group.names
            or copy.snapshot < group.restored_as
            or self._has_passed(copy.data_at, every)
        ]
        if len(holders) < self._wanted_copies and (new := self._to_best_node(Kind.COPY)):
            due.insert(0, new)
        return min(due, key=lambda op: op.target == failing, default=None)
