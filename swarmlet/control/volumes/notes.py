"""What ``service why``, the dashboard and ``volume inspect`` say about volumes."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from swarmlet.control.budgets import Gate
from swarmlet.control.volumes import (
    architectures,
    databases,
    default_policy,
    failover,
    left_data,
    other_writers,
    own_places,
    protection,
    saved_log,
    trial_replays,
)
from swarmlet.control.volumes.settings import has_other_data, is_lost, nearest_miss
from swarmlet.model import capabilities
from swarmlet.model.cron import NEVER
from swarmlet.model.notices import NoticeCause, SpecNotice, texts_of
from swarmlet.model.objects import Service, TaskState
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.default_policy import (
    is_single,
    start_first_warnings,
    written_sources,
)
from swarmlet.model.volumes.log_pieces import END_OF_LOG
from swarmlet.model.volumes.records import (
    OperationKind,
    OperationPhase,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.model.volumes.reports import DrainWait
from swarmlet.runtime.clock import SECOND, Instant, format_time
from swarmlet.state import volumes
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run

#: The limit of groups shown. A service with a volume for each slot may have thousands.
MAX_GROUPS: Final = 10

NEEDS_UPGRADE: Final = "volumes are managed only when all managers run this release of swarmlet"

_NO_REFEREE: Final = (
    "takes over only by your command: for that to be automatic, the managers must keep their "
    "majority when either node is lost"
)

_PHASES: Final = {
    OperationPhase.PREPARE: "copying data",
    OperationPhase.SNAPSHOT: "copying the last changes",
    OperationPhase.TRIAL: "starting the service on the backup",
    OperationPhase.FETCHED: "waiting for the rollback of its stack",
    OperationPhase.INSTALL: "switching over",
}


#: The text for the first phase of these kinds of operation, in place of the usual one.
_PREPARATIONS: Final = {
    OperationKind.FAILOVER: "pulling images",
    OperationKind.VERIFY: "restoring the backup",
    OperationKind.CHECK: "reading the repository",
    OperationKind.REPLAY: "trying it on files that are then discarded",
}


def volume_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[SpecNotice]:
    """Why the data of a service is less safe in this cluster than its owner may think."""
    if labels.is_managed(spec) and not view.supports(capabilities.MANAGED_VOLUMES):
        yield SpecNotice(NEEDS_UPGRADE)
    if missing := protection.missing_secret(view, spec.labels):
        yield SpecNotice(missing)
    if unusable := own_places.secret_warning(view, spec):
        yield SpecNotice(unusable)
    # With one node, no task can start away from its data.
    if len(view.nodes()) > 1 and not _is_managed_by_other(view, spec):
        for text in _unmanaged_warnings(view, spec):
            yield SpecNotice(text, NoticeCause.VOLUME_UNMANAGED)
    if _loses_default_move(view, spec):
        yield SpecNotice(
            f"its settings for volumes or backups name no policy, so a drain stops {spec.name} "
            f"instead of moving it; set the service label {labels.POLICY.name} to move, or to "
            "stay if that is fine"
        )
    yield from map(SpecNotice, _database_warnings(view, spec))
    if spec.task_template.container.mounts:
        yield from map(SpecNotice, _writer_warnings(view, spec))
        yield from map(SpecNotice, _architecture_warnings(view, spec))
    yield from map(SpecNotice, left_data.warnings(view, spec))
    if not volumes.is_default_on(view) and not _is_managed_by_other(view, spec):
        yield from map(SpecNotice, start_first_warnings(spec))


def _architecture_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warn if a service has to leave the architecture of its data, which follows or stays."""
    service = view.service_by_name(spec.name)
    for group in _groups_of(view, service)[:MAX_GROUPS] if service else ():
        yield from map(str, protection.architecture_problems(view, group))
        target = view.node(default_policy.gathering_target(view, group))
        if warning := architectures.change_warning(architectures.of_data(view, group), target):
            yield f"{group.title} moves: {warning}"


def _loses_default_move(view: StoreView, spec: ServiceSpec) -> bool:
    """Whether a service would move with its volumes, if it had no settings for them."""
    if not labels.is_managed(spec) or labels.POLICY.name in spec.labels:
        return False
    if labels.own_policy(spec.labels) == "move" or main_name(spec):
        return False
    can_move = len(view.nodes()) > 1 and not labels.is_pinned(spec)
    sources = written_sources(spec)
    if not (can_move and sources and is_single(spec) and volumes.is_default_on(view)):
        return False
    groups = filter(None, map(view.volumes.get, sources))
    # Another service of the same volume may have named the policy.
    return not any(labels.POLICY.name in volumes.group_labels(view, group) for group in groups)


def _unmanaged_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    if spec.task_template.container.mounts and volumes.is_default_on(view):
        return default_policy.warnings(view, spec)
    return labels.unmanaged_warnings(spec)


def _is_managed_by_other(view: StoreView, spec: ServiceSpec) -> bool:
    """Whether a service's tasks follow their volumes even if it has no labels for them."""
    if main := main_name(spec):
        # A sidecar's volumes have the settings of its main service. A deployment writes that one
        # later, so its absence is no reason for a warning.
        owner = view.service_by_name(main)
        if owner is None or labels.is_managed(owner.spec):
            return True
    groups = (view.volumes.get(mount.source) for mount in spec.task_template.container.mounts)
    return any(group and not group.by_default for group in groups)


def _writer_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warn if a service that does not follow a managed volume can write to it."""
    others = (service.spec for service in view.services() if service.spec.name != spec.name)
    if not labels.ignores_owners(spec):
        # Few services do. Otherwise a dashboard would compare each pair of services with volumes.
        others = (other for other in others if labels.ignores_owners(other))
    for other in (other for other in others if other.task_template.container.mounts):
        for owner, writer in ((spec, other), (other, spec)):
            for name in labels.contested_sources(owner, writer):
                yield str(protection.writer_problem(f"service {writer.name}", name))


def _groups_of(view: StoreView, service: Service) -> list[VolumeGroup]:
    """A service's volume groups, up to one more than are shown."""
    idents = set(view.volumes.related(service.id))
    for task in islice(view.active_tasks(service.id), MAX_GROUPS):
        idents.update(group.id for group in volumes.groups_of(view, task))
    return list(filter(None, map(view.volumes.get, sorted(idents)[: MAX_GROUPS + 1])))


def service_lines(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about a service's volumes: their nodes, copies and warnings."""
    if not service.spec.task_template.container.mounts:
        return
    warnings = texts_of(volume_warnings(view, service.spec))
    yield from warnings
    yield from other_writers.warnings(view, service.spec, None)
    groups = _groups_of(view, service)
    for group in groups[:MAX_GROUPS]:
        # A missing secret or a foreign writer is also a problem of each group, in the same words.
        lines = (line for line in group_lines(view, group) if line not in warnings)
        yield from (f"{' + '.join(group.names)}: {line}" for line in lines)
    if len(groups) > MAX_GROUPS:
        yield "swarmlet volume ls shows the others"


def service_risks(view: StoreView, service: Service, now: Instant) -> Iterator[str]:
    """Lines about the age of the copies and backups of a service's volumes."""
    if not view.volumes:
        return
    for group in _groups_of(view, service)[:MAX_GROUPS]:
        yield from (f"{' + '.join(group.names)}: {line}" for line in risk_lines(view, group, now))


def service_times(view: StoreView, service: Service) -> Iterator[tuple[str, Instant]]:
    """The times that the lines about a service's volumes may mention, each with its text."""
    if not service.spec.task_template.container.mounts:
        return
    for group in _groups_of(view, service):
        dated = (*group.copies, *group.backups, *group.found, group.earlier_backup)
        instants = [group.backed_up_at, *(each.data_at for each in dated if each)]
        instants += trial_replays.times(group)
        for result in group.outcomes:
            instants += (result.at, result.data_at)
        if group.database and group.database.saved_until != END_OF_LOG:
            instants.append(group.database.saved_until)
        if group.awaited_since:
            instants.append(Instant(group.awaited_since + failover.wait_of(view, group)))
        yield from ((format_time(instant), instant) for instant in instants)
        schedule = labels.SCHEDULE.read(volumes.group_labels(view, group))
        if schedule and group.scheduled_at:
            due = schedule.next_after(group.scheduled_at)
            if due != NEVER:
                yield schedule.format_time(due), Instant(due)


def risk_lines(view: StoreView, group: VolumeGroup, now: Instant) -> Iterator[str]:
    """How old the copies and backups of a volume group are."""
    if group.primary:
        yield protection.writes_at_risk(group, now)
    yield from saved_log.lines(view, group, now)
    yield from map(str, protection.overdue(view, group, now))


def group_lines(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    """The state of a volume group, how its last operations ended, and its problems."""
    if group.shared:
        yield "has a driver, mount options or another owner: it is not moved, copied or backed up"
    elif not (group.candidates or group.incomplete):  # these are problems
        place = f"on node {node_name(view, group.primary)}" if group.primary else "no data yet"
        yield volumes.unavailable_reason(view, group, has_subject=False) or place
    yield from progress(view, group)
    yield from _waiting_lines(view, group)
    yield from _copy_lines(view, group)
    yield from _database_lines(view, group)
    done = (result for result in group.results if result.message and not result.failures)
    for result in filter(None, (*done, group.refusal)):
        yield f"{result.message} ({format_time(result.at)})"
    if group.backup_pause:
        yield f"the last backup paused the tasks for {pause_of_limit(view, group)}"
    yield from map(str, protection.problems(view, group))
    if last_resort := protection.last_resort(view, group):
        yield last_resort
    schedule = labels.SCHEDULE.read(volumes.group_labels(view, group))
    if schedule and group.scheduled_at and not view.is_rehearsal:
        due = schedule.next_after(group.scheduled_at)
        if due == NEVER:
            yield "no next backup: the schedule is never due"
        else:
            yield f"next backup at {schedule.format_time(due)}"


def _database_lines(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    access = databases.access(view, group)
    if access is None:
        return
    if not access.is_live:
        yield "copies and backups pause the tasks, because another service has a volume of its own"
    for copy in (copy for copy in group.copies if copy.is_complete):
        yield f"commits wait for the copy on node {node_name(view, copy.node_id)}"
    yield from trial_replays.lines(view, group)
    if databases.loses_unlogged_tables(view, group):
        yield "the database has unlogged tables, which are empty after a failover or a restore"


def _database_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warn where the cluster or the spec limits the protection of a labelled database."""
    if not labels.DATABASE.read(spec.labels):
        return
    if labels.COPIES.get(spec.labels, 1) > 1 and len(view.nodes()) == 2:
        yield f"in a cluster of two machines, the database's copy {_NO_REFEREE}"
    if any(network.target == "host" for network in spec.effective_networks):
        yield "a database in the host's network is only paused and copied like other files"


def pause_limit(view: StoreView, group: VolumeGroup) -> int:
    """For how long a copy or a backup may pause the tasks of a group, in nanoseconds."""
    return labels.MAX_PAUSE.get(volumes.group_labels(view, group), labels.DEFAULT_MAX_PAUSE)


def pause_of_limit(view: StoreView, group: VolumeGroup) -> str:
    """Describe how long the last backup paused tasks, such as ``2.0 s of at most 10 s``."""
    pause = max(group.backup_pause / SECOND, 0.1)
    return f"{pause:.1f} s of at most {pause_limit(view, group) / SECOND:g} s"


def operation_line(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> str:
    """A line with the phase of a volume operation, or with what a queued one waits for."""
    where = f"{op.kind}, node {node_name(view, op.target)}" if op.target else str(op.kind)
    if op in group.operations:
        preparation = _PREPARATIONS.get(op.kind) if op.phase is OperationPhase.PREPARE else None
        return f"{where}: {preparation or _PHASES[op.phase]}"
    if op.kind is OperationKind.MOVE:
        if held := _budget_line(view, group):
            return f"{where}: {held}"
    if op.repository:
        if user := volumes.repository_user(view, op.repository, to_read=op.only_reads):
            return f"{where}: waiting for {user.title} to leave the repository"
    return f"{where}: waiting"


def attempt_line(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> str:
    """Describe a volume operation, or between retries why its last attempt failed."""
    result = next((r for r in group.outcomes if r.request_id == op.request_id), None)
    if op.request_id and result and (op.failed or op not in group.operations):
        return f"{result.message}; will try again"
    return operation_line(view, group, op)


def progress(view: StoreView, group: VolumeGroup) -> list[str]:
    """Lines about a volume group's current operations, those that users requested first."""
    shown = shown_operations(group)
    if not shown and volumes.moves_with_drain(view, group):
        return [_why_move_waits(view, group).message]
    return [operation_line(view, group, op) for op in shown]


def shown_operations(group: VolumeGroup) -> list[VolumeOperation]:
    silent = {OperationKind.PROTECT, OperationKind.CLEANUP}
    shown = [op for op in group.operations if op.kind not in silent]
    if group.requested and all(op.request_id != group.requested.request_id for op in shown):
        shown.append(group.requested)
    return sorted(shown, key=lambda op: not op.request_id)


def _why_move_waits(view: StoreView, group: VolumeGroup) -> DrainWait:
    """Why the volumes of a drained node have not begun to move."""
    if held := _budget_line(view, group):
        return DrainWait(held)
    if volumes.has_one_off(view, group):
        return DrainWait("waiting for the end of a one-off (swarmlet run) that may write to it")
    last = group.result(OperationKind.MOVE)
    if last and last.failures:
        return DrainWait(last.message)
    message = "waiting for a node that suits its tasks"
    primary = view.node(group.primary)
    if primary and primary.behind_nat:
        message += " and is not behind NAT too"
    if group.by_default and any(has_other_data(view, group, node.id) for node in view.nodes()):
        message += ", and has no other data of this name (see swarmlet volume ls)"
    return DrainWait(message + nearest_miss(view, group, [group.primary]), lacks_target=True)


def _budget_line(view: StoreView, group: VolumeGroup) -> str:
    """Say that a volume's move waits for a disruption budget or a job; else "".

    An override does not hide this line.
    """
    reason = Gate(view, Instant(0)).obstacle_to_move(*volumes.tasks_of(view, *group.names))
    if not reason:
        return ""
    return f"waiting for {reason}; swarmlet service override lets it go on"


def drain_waits(view: StoreView, node_id: str) -> Iterator[DrainWait]:
    """The volume groups that have yet to leave a drained node, or to get their last copy."""
    for group in volumes.related_groups(view, node_id):
        if group.primary != node_id:
            continue
        is_copying = protection.awaits_last_copy(view, group)
        if volumes.moves_with_drain(view, group):
            if shown := shown_operations(group):
                wait = DrainWait(operation_line(view, group, shown[0]))
            else:
                wait = _why_move_waits(view, group)
            yield DrainWait(f"{group.title}: {wait.message}", wait.lacks_target)
        elif is_copying and not protection.last_copy_failure(view, group):
            yield DrainWait(f"{group.title}: making a last copy")


def _waiting_lines(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    tasks = [task for task in volumes.tasks_of(view, *group.names) if may_run(view, task)]
    ending = next((task for task in tasks if not task.is_active), None)
    if ending and any(task.is_active and task.status.state is TaskState.READY for task in tasks):
        yield f"new tasks start when {ending.name} has stopped"


def _copy_lines(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    for copy in protection.complete_copies(group):
        node = node_name(view, copy.node_id)
        state = " (down)" if is_lost(view, copy.node_id) else ""
        time = format_time(copy.data_at)
        if copy.is_complete:
            yield f"copy on node {node}{state} with the files of {time}, and all commits since"
        else:
            yield f"copy on node {node}{state} with the data of {time}"
        # The other obstacles are problems.
        for obstacle in failover.judge(view, group, copy, copy.data_at).obstacles:
            if obstacle.cause in failover.LIMITS_OF_MANAGERS:
                yield f"the copy on {node} takes over only by your command: {obstacle}"
