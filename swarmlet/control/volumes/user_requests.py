"""Validates users' requests for a group of volumes, and records them for the planner."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.control import running_jobs
from swarmlet.control.budgets import Gate
from swarmlet.control.volumes import (
    databases,
    grouping,
    operations,
    planner,
    protection,
    settings,
    sources,
)
from swarmlet.control.volumes.settings import is_lost
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model import rehearsal
from swarmlet.model.objects import Node, TaskState
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import (
    BackupSpec,
    OperationPhase,
    StaleData,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
    slot_volumes,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.requests import (
    ASIDE_LABEL,
    RESTORE_ID_LABEL,
    RESTORED_LABEL,
    NodeVolume,
)
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import tasks_of, unavailable_reason


def move(view: StoreView, group: VolumeGroup, target: Node, request_id: str) -> VolumeGroup:
    """Record a request to move a volume group to a node. Raises FailedPrecondition."""
    _require_idle(group, replaces=Kind.MOVE)
    if target.id == group.primary:
        return replace(group, requested=None)
    _require_data(view, group)
    _require_suitable(view, group, target)
    _require_no_writer(view, group.names, group.primary, target.id)
    if not settings.can_receive(view, group, target):
        raise FailedPrecondition(
            f"node {node_name(view, group.primary)} does not reach {target.hostname}: both are "
            "behind NAT",
            advice="move the volume to a node that is not behind NAT first",
        )
    # Tasks that run there on other data of this name will be stopped.
    if not any(t.is_active and t.node_id == target.id for t in tasks_of(view, *group.names)):
        needs = settings.colocation_needs(view, group)
        if conflict := settings.colocation_conflict(view, needs, target):
            raise FailedPrecondition(
                f"the tasks of {group.title} would stay pending on {target.hostname}: {conflict}"
            )
    op = VolumeOperation(kind=Kind.MOVE, target=target.id, names=group.names, request_id=request_id)
    return replace(group, requested=op)


def require_no_anchor(view: StoreView, group: VolumeGroup, target: Node) -> None:
    """Refuse a move that would leave a folder of the node behind. Raises FailedPrecondition."""
    if group.anchor and group.primary not in {"", target.id}:
        raise FailedPrecondition(
            f"volume {group.anchor} stands for a folder of node {node_name(view, group.primary)}, "
            "which a move does not take along",
            advice=f"stop its services, copy that folder to {target.hostname}, then add --force",
        )


class DataChoice(NamedTuple):
    """The node whose data a user chose as a group's primary, and the volumes that it lists.

    ``force``: proceed even if tasks run on other data, or newer copies would be replaced.
    """

    node_id: str
    listed: Collection[NodeVolume] = ()
    force: bool = False


def move_from(
    view: StoreView, group: VolumeGroup, target: Node, choice: DataChoice, request_id: str
) -> VolumeGroup:
    """Make a node's data the primary, and move it to the target. Raises FailedPrecondition."""
    _require_idle(group, replaces=Kind.MOVE)
    source = choice.node_id
    if source == group.primary:
        return move(view, _accept_primary(view, group, choice), target, request_id)
    _require_no_job(view, group)
    if source not in group.candidates:
        copy = sources.copy_on(group, source, choice.listed)
        if copy is None and not sources.has_own_volumes(group, choice.listed):
            raise FailedPrecondition(
                f"node {node_name(view, source)} has no data of {group.title}",
                advice="swarmlet volume ls shows the nodes that have some",
            )
        _require_no_newer_data(view, group, choice)
        if copy is not None:
            return _fail_over(view, group, target, copy, request_id)
    # The other nodes' volumes are set aside, and the chosen one must not be. A copy on the chosen
    # node would not survive that node, so it no longer counts.
    for other in sorted({group.primary, *group.candidates} - {source, ""}):
        group = operations.with_stale(group, StaleData(other, group.names))
    group = operations.without_copy(operations.without_stale(group, source), source)
    group = replace(_as_new_data(view, group), primary=source, candidates=(), incomplete=False)
    return move(view, group, target, request_id)


def _as_new_data(view: StoreView, group: VolumeGroup) -> VolumeGroup:
    """Reset a volume group's record after a user chose other data, so that it is copied anew."""
    group = operations.as_chosen(operations.without_backoff(group, Kind.BACKUP), group.names)
    group = databases.as_new_history(group, view.index)
    return replace(
        group,
        operation=None,
        background=None,
        protected=False,
        stamp=0,
        outdated=False,
        empty=False,
        idle_since=0,
        lost_at=Instant(0),
        restored_as=view.index,  # no copy of the rejected data may take over by itself
        results=tuple(r for r in group.results if r.kind in {Kind.BACKUP, Kind.VERIFY}),
    )


def _accept_primary(view: StoreView, group: VolumeGroup, choice: DataChoice) -> VolumeGroup:
    """Accept the data on the primary node as current, even if it is older than recorded."""
    own = [v for v in choice.listed if v.name in group.names and not v.is_snapshot]
    if missing := set(group.names).difference(volume.name for volume in own):
        raise FailedPrecondition(
            f"node {node_name(view, group.primary)} does not list volume {min(missing)}",
            advice=sources.recovery_advice(view, group),
        )
    if not any(volume.is_older_than(group.stamp) for volume in own):
        return group
    if group.copies and not choice.force:
        raise FailedPrecondition(
            f"the copies of {group.title} are newer than that data, and would be replaced by it",
            advice=f"add --force if you want that; {sources.recovery_advice(view, group)}",
        )
    return _as_new_data(view, group)


def _require_no_newer_data(view: StoreView, group: VolumeGroup, choice: DataChoice) -> None:
    is_running = any(t.status.state is TaskState.RUNNING for t in tasks_of(view, *group.names))
    if is_running and not (choice.force or group.outdated or is_lost(view, group.primary)):
        raise FailedPrecondition(
            f"tasks run on newer data of {group.title}",
            advice="leave out --from to move that data, or add --force to set it aside",
        )


def _fail_over(
    view: StoreView, group: VolumeGroup, target: Node, copy: VolumeCopy, request_id: str
) -> VolumeGroup:
    if copy.node_id != target.id:
        raise FailedPrecondition(
            "a copy can take over only on its own node",
            advice=f"run {sources.takeover_command(view, group, copy.node_id)}, then move it",
        )
    _require_suitable(view, group, target)
    _require_no_writer(view, group.names, target.id)
    op = replace(operations.failover_to(copy), request_id=request_id)
    return operations.enter(replace(group, requested=None), op)


def back_up(
    view: StoreView, group: VolumeGroup, backup: BackupSpec, request_id: str
) -> VolumeGroup:
    """Record a request to back up a volume group. Raises FailedPrecondition."""
    if view.is_rehearsal:
        raise rehearsal.refusal("saves no backups")
    _require_idle(group)
    _require_data(view, group)
    backup = settings.by_hand(view, group, backup)
    op = VolumeOperation(kind=Kind.BACKUP, target=group.primary, names=group.names, backup=backup)
    return replace(group, requested=replace(op, request_id=request_id))


def verify(group: VolumeGroup, backup: BackupSpec, node_id: str, request_id: str) -> VolumeGroup:
    """Record a request to verify a backup, on a node or on any. Raises FailedPrecondition."""
    _require_idle(group)
    op = VolumeOperation(kind=Kind.VERIFY, target=node_id, names=group.names, backup=backup)
    return replace(group, requested=replace(op, request_id=request_id))


def restorable_with(view: StoreView, saved: Iterable[str]) -> list[str]:
    """The volumes of a backup that have no data now, so that restoring them overwrites nothing."""
    names = []
    for name in sorted(saved):
        group = view.volumes.get(name)
        has_data = group is not None and not operations.is_vacant(group)
        # A task may also write to a volume of which the cluster has no record.
        if not has_data and not any(t.is_active and t.is_placed for t in tasks_of(view, name)):
            names.append(name)
    return names


def sources_for(
    group: VolumeGroup, name: str, source: str, listed: Mapping[str, NodeVolume]
) -> dict[str, str]:
    """Map each volume of a group to its replacement on a node, if ``source`` replaces ``name``.

    Volumes that were set aside or restored with ``source`` are included. Raises InvalidInput.
    """
    origin = _origin_of_data(listed[source], name)
    if origin in group.names and origin != name:
        # For example, a database's log would replace its tables.
        advice = f"swarmlet volume restore {origin} --from {source}" if origin != source else ""
        raise InvalidInput(f"volume {source} has the data of {origin}", advice=advice)
    replacements = {}
    if origin == name:
        # The volumes of a group fit together only if they are of one instant. Restored alone, the
        # tables would meet a log from another time.
        for own, companion in _companion_names(group, name, source, listed).items():
            if own in group.names and companion in listed:
                replacements[own] = companion
    replacements[name] = source
    return replacements


def require_others_kept(
    view: StoreView, group: VolumeGroup, name: str, source: NodeVolume, node_id: str
) -> None:
    """Raise FailedPrecondition if a restore from ``source`` would empty a group's other volumes.

    They follow the restore to its node. Only a volume's own earlier data has companions there.
    """
    others = sorted(set(group.names) - {name})
    leaves_live_primary = group.primary not in {"", node_id} and not is_lost(view, group.primary)
    if others and leaves_live_primary and _origin_of_data(source, name) != name:
        primary = node_name(view, group.primary)
        raise FailedPrecondition(
            f"volume {source.name} is on node {node_name(view, node_id)}, where volume {others[0]} "
            f"would start empty: it stays with {name}, and has its data on node {primary}",
            advice=f"swarmlet volume move {source.name} {primary} && "
            f"swarmlet volume restore {name} --from {source.name}",
        )


def _origin_of_data(source: NodeVolume, name: str) -> str:
    """The name of the volume whose data ``source`` has, when it is to replace volume ``name``."""
    if set_aside_from := source.labels.get(ASIDE_LABEL):
        return set_aside_from
    if source.name == name:
        return name  # its own volume on another node, whatever backup once created that
    return source.labels.get(RESTORED_LABEL) or source.name


def _companion_names(
    group: VolumeGroup, name: str, source: str, listed: Mapping[str, NodeVolume]
) -> dict[str, str]:
    """The names that volumes got when they were set aside or restored along with ``source``."""
    source_labels = listed[source].labels
    if ASIDE_LABEL in source_labels or source == name:
        suffix = source.removeprefix(name)  # the time, for all that were set aside together
        return {own: own + suffix for own in group.names}
    restore_id = source_labels.get(RESTORE_ID_LABEL)
    if not restore_id:
        return {}  # else all volumes without that label would count as restored together
    return {
        volume.labels.get(RESTORED_LABEL, ""): volume.name
        for volume in listed.values()
        if volume.labels.get(RESTORE_ID_LABEL) == restore_id
    }


def restore(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> VolumeGroup:
    """Record a request to restore a group, by default on its primary. Raises FailedPrecondition."""
    _require_idle(group, replaces=Kind.MOVE)
    if any(map(view.node, group.candidates)):
        raise FailedPrecondition(unavailable_reason(view, group))
    target = view.node(op.target or group.primary)
    if target is None or is_lost(view, target.id):
        raise FailedPrecondition(
            f"{group.title} has no node that is up", advice="name a node with --node"
        )
    if target.id != group.primary:
        _require_suitable(view, group, target)
    _require_no_writer(view, {*group.names, *op.names}, target.id)
    _require_no_job(view, group)
    return replace(group, requested=replace(op, target=target.id))


def _require_no_job(view: StoreView, group: VolumeGroup) -> None:
    """Refuse to replace a group's data while a job is working on it.

    A migration would write its second half into the other data, and report success.
    """
    gate = Gate(view, Instant(0))
    for task in tasks_of(view, *group.names):
        if job := gate.awaited_job(task):
            raise FailedPrecondition(
                f"the job {job} is at work on {group.title}; its data stays as it is",
                advice=f"wait for {running_jobs.describe_wait(job)}",
            )


def _require_no_writer(view: StoreView, names: Collection[str], *node_ids: str) -> None:
    for problem in protection.writing_services(view, names, *node_ids):
        raise FailedPrecondition(problem.message, advice=problem.advice)


def cancel(group: VolumeGroup, now: Instant) -> VolumeGroup:
    """Cancel a requested volume operation, or a scheduled one. Raises FailedPrecondition."""
    op = group.operation
    if op and op.phase is OperationPhase.INSTALL:
        # Some volumes may be replaced already, and the others would keep their old data.
        last = group.result(op.kind) if op.failed else None
        raise FailedPrecondition(
            f"the {op.kind} of {group.title} is in its last step",
            advice=f"it goes on when this is put right: {last.message}" if last else "",
        )
    if group.requested:
        # The planner ends the operation. Its failed tries go too, or they would stay a problem.
        results = tuple(r for r in group.results if r.request_id != group.requested.request_id)
        return replace(group, requested=None, results=results)
    if backup := next((op for op in group.operations if op.kind is Kind.BACKUP), None):
        # The schedule begins anew. Else the backup would still be due, and start again at once.
        group = operations.without_operation(group, backup)
        return replace(group, scheduled_at=Instant(0), owed_since=0)
    if group.background and group.background.kind is Kind.VERIFY:
        return operations.skip_verification(group, group.background, now)
    if group.owed_since:
        return replace(group, scheduled_at=Instant(0), owed_since=0)
    raise FailedPrecondition(f"{group.title} has no move, backup or restore to cancel")


def require_unused(view: StoreView, name: str, *, force: bool) -> None:
    """Refuse to remove the cluster's volume while it is needed. Raises FailedPrecondition.

    Without ``force``, that includes services that wait, sleep or are stopped for a move.
    """
    group = view.volumes.get(name)
    if group and not group.shared:
        _require_idle(group, replaces=Kind.MOVE)
    tasks = tasks_of(view, name)
    for task in tasks:
        # A task on a lost node never reports its end, so the volume could never be given up.
        if task.is_placed and not is_lost(view, task.node_id):
            raise FailedPrecondition(
                f"volume {name} is in use by service {task.service_name}",
                advice="remove the service or scale it to 0, and wait until its tasks have stopped",
            )
    if force:
        return
    # No container has the volume now, but the next task of these slots would start empty.
    slots = [(task.service_id, task.number) for task in tasks if task.is_active]
    if group and not group.by_default:  # to scale to 0 and remove the volume resets a service
        slots += group.owners
    for service_id, number in slots:
        service = view.service(service_id)
        if service is None:
            continue
        spec = service.spec
        if name in slot_volumes(spec.task_template, service_id, spec.name, number):
            raise FailedPrecondition(
                f"volume {name} belongs to service {spec.name}",
                advice="remove the service, or use --force: its next task starts empty",
            )


def require_unrelated(view: StoreView, name: str, node_id: str) -> None:
    """Refuse to remove a node's volume that the cluster still uses. Raises FailedPrecondition."""
    group = view.volumes.get(name)
    if group and group.id in view.volumes.related(node_id):
        raise FailedPrecondition(
            f"node {node_name(view, node_id)} holds a copy of volume {name}, or awaits a cleanup",
            advice=f"lower the label {labels.COPIES.name}, or remove the volume without --node",
        )


def forget(view: StoreView, name: str, new_id: Callable[[], str]) -> list[AnyCommand]:
    """The commands that reset a removed volume, so that its next task starts with an empty one."""
    group = view.volumes.get(name)
    if group is None:
        return []
    rest = grouping.part_of(group, set(group.names) - {name})
    # An empty record stays. Without one, the leader would look for the volume again, and bind the
    # tasks to the lost node on which it was last used.
    groups = [replace(grouping.new_group(name), by_default=group.by_default, apart=group.apart)]
    if rest.names:
        groups.append(rest)
    lost = [task for task in tasks_of(view, name) if task.is_active and task.is_placed]
    return [
        ReplaceVolumeGroups(expect={group.id: group.version}, groups=tuple(groups)),
        *planner.stop_tasks(view, lost, new_id),
    ]


def _require_idle(group: VolumeGroup, replaces: Kind | None = None) -> None:
    """Refuse a new request while another operation must end first.

    A request of the kind ``replaces`` is no obstacle, since the new one replaces it.
    """
    if group.shared:
        raise FailedPrecondition(
            f"{group.title} has a driver or mount options, so swarmlet leaves its data alone",
            advice="use the tools of its storage",
        )
    op = group.operation
    if op and op.phase is OperationPhase.INSTALL and not op.failed:
        # Files are being replaced. A failed install does not count: a new request is the way out.
        obstacle = op
    elif group.requested and group.requested.kind is not replaces:
        obstacle = group.requested  # a group holds one request, so this one would be lost
    else:
        return
    raise FailedPrecondition(
        f"a {obstacle.kind} of {group.title} is under way",
        advice=f"wait for it, or run swarmlet volume cancel {group.id}",
    )


def _require_data(view: StoreView, group: VolumeGroup) -> None:
    if group.incomplete or is_lost(view, group.primary):
        has_way = group.empty or sources.newest_first(view, group)
        advice = sources.recovery_advice(view, group) if has_way else ""
        reason = unavailable_reason(view, group) or f"no node has {group.title}"
        raise FailedPrecondition(reason, advice=advice)


def _require_suitable(view: StoreView, group: VolumeGroup, node: Node) -> None:
    # Another architecture is no obstacle here: the user has named the node, and gets a warning.
    if found := settings.task_exclusions(view, group, node):
        reasons = " and ".join(each.reason for each in found)
        advice = "; ".join(each.advice for each in found if each.advice)
        raise FailedPrecondition(f"node {node.hostname} {reasons}", advice=advice)
    if not settings.has_room(view, group, node):
        raise FailedPrecondition(
            f"node {node.hostname} has no room for the reservations of the tasks of {group.title}"
        )
