"""Checks what users ask of a group of volumes, and records it for the planner."""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from swarmlet.clock import Instant
from swarmlet.control.volumes import operations, planner, settings
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import Node, TaskState
from swarmlet.model.volume_labels import COPIES
from swarmlet.model.volume_requests import NodeVolume
from swarmlet.model.volumes import (
    BackupSpec,
    OperationPhase,
    StaleData,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
    slot_volumes,
)
from swarmlet.model.volumes import OperationKind as Kind
from swarmlet.state.commands import AnyCommand, ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import tasks_of, unavailable_reason


def move(
    view: StoreView, group: VolumeGroup, target: Node, source: str, request_id: str
) -> VolumeGroup:
    """Ask for a move. Raises FailedPrecondition.

    ``source`` picks one of several volumes of that name, or a copy.
    """
    _require_idle(group, replaces=Kind.MOVE)
    if source in group.candidates:
        for other in sorted(set(group.candidates) - {source}):
            group = operations.with_stale(group, StaleData(other, group.names))
        group = replace(group, primary=source, candidates=())
    if source not in {"", group.primary}:
        return _fail_over(view, group, target, source, request_id)
    if target.id == group.primary:
        return replace(group, requested=None)
    _require_data(view, group)
    _require_suitable(view, group, target)
    # Tasks that run there on other data of this name will be stopped.
    if not any(t.is_active and t.node_id == target.id for t in tasks_of(view, *group.names)):
        needs = settings.colocation_needs(view, group)
        if conflict := settings.colocation_conflict(view, needs, target):
            raise FailedPrecondition(
                f"the tasks of {group.title} would stay pending on {target.hostname}: {conflict}"
            )
    op = VolumeOperation(kind=Kind.MOVE, target=target.id, names=group.names, request_id=request_id)
    return replace(group, requested=op)


def with_found_data(
    view: StoreView, group: VolumeGroup, node_id: str, listed: Iterable[NodeVolume]
) -> VolumeGroup:
    """Let a node's own data stand in for a lost primary: that machine may have joined anew."""
    holders = group.candidates or (group.primary,)
    if group.operation or not all(ident and planner.is_lost(view, ident) for ident in holders):
        return group
    if any(copy.node_id == node_id for copy in group.copies):
        return group
    own = [volume for volume in listed if volume.name in group.names and not volume.storage]
    # Stale volumes may be half installed, or about to be set aside.
    is_stale = any(stale.node_id == node_id and stale.volumes for stale in group.stale)
    if not is_stale and sum(not volume.is_snapshot for volume in own) == len(group.names):
        return replace(group, candidates=(*holders, node_id), incomplete=False, protected=False)
    copies = [
        VolumeCopy(node_id, group.names, number, completed_at)
        for volume in own
        for number, completed_at in volume.snapshots.items()
        if sum(number in other.snapshots for other in own) == len(group.names)
    ]
    if not copies:
        return group
    return replace(group, copies=(*group.copies, max(copies, key=lambda copy: copy.snapshot)))


def _fail_over(
    view: StoreView, group: VolumeGroup, target: Node, source: str, request_id: str
) -> VolumeGroup:
    copy = next((c for c in group.copies if (c.node_id, c.names) == (source, group.names)), None)
    if copy is None:
        raise FailedPrecondition(f"node {node_name(view, source)} has no data of {group.title}")
    if source != target.id:
        raise FailedPrecondition("a copy can take over only on its own node")
    is_running = any(t.status.state is TaskState.RUNNING for t in tasks_of(view, *group.names))
    if is_running and not planner.is_lost(view, group.primary):
        raise FailedPrecondition(
            f"tasks run on newer data of {group.title}",
            advice="leave out --from to move that data, or stop the tasks first",
        )
    _require_suitable(view, group, target)
    op = replace(operations.failover_to(copy, group), request_id=request_id)
    return operations.enter(replace(group, requested=None), op)


def back_up(
    view: StoreView, group: VolumeGroup, backup: BackupSpec, request_id: str
) -> VolumeGroup:
    """Ask for a backup. Raises FailedPrecondition."""
    _require_idle(group)
    _require_data(view, group)
    op = VolumeOperation(kind=Kind.BACKUP, target=group.primary, names=group.names, backup=backup)
    return replace(group, requested=replace(op, request_id=request_id))


def restore(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> VolumeGroup:
    """Ask for a restore; without a target, on the primary. Raises FailedPrecondition."""
    _require_idle(group, replaces=Kind.MOVE)
    if any(map(view.node, group.candidates)):
        raise FailedPrecondition(unavailable_reason(view, group))
    target = view.node(op.target or group.primary)
    if target is None or planner.is_lost(view, target.id):
        raise FailedPrecondition(
            f"{group.title} has no node that is up", advice="name a node with --node"
        )
    if target.id != group.primary:
        _require_suitable(view, group, target)
    return replace(group, requested=replace(op, target=target.id))


def cancel(group: VolumeGroup) -> VolumeGroup:
    """Withdraw a user's request, or skip a scheduled backup. Raises FailedPrecondition."""
    op = group.operation
    if op and op.phase is OperationPhase.INSTALL:
        raise FailedPrecondition(f"the {op.kind} of {group.title} is in its last step")
    if op and op.kind is Kind.BACKUP and not op.request_id:
        return replace(group, operation=None, scheduled_at=Instant(0))
    if group.requested is None:
        raise FailedPrecondition(f"{group.title} has no move, backup or restore to cancel")
    results = tuple(r for r in group.results if r.request_id != group.requested.request_id)
    return replace(group, requested=None, results=results)


def require_unused(view: StoreView, name: str, *, force: bool) -> None:
    """Refuse to remove the cluster's volume while it is needed. Raises FailedPrecondition.

    Without ``force``, that includes services that wait, sleep or are stopped for a move.
    """
    if (group := view.volumes.get(name)) and not group.shared:
        _require_idle(group, replaces=Kind.MOVE)
    for task in tasks_of(view, name):
        if planner.is_placed(task) and not planner.is_lost(view, task.node_id):
            raise FailedPrecondition(
                f"volume {name} is in use by service {task.service_name}",
                advice="remove the service or scale it to 0, and wait until its tasks have stopped",
            )
    slots = [(task.service_id, task.number) for task in tasks_of(view, name) if task.is_active]
    for service_id, number in () if force else (*slots, *(group.owners if group else ())):
        spec = service.spec if (service := view.service(service_id)) else None
        if spec and name in slot_volumes(spec.task_template, service_id, spec.name, number):
            raise FailedPrecondition(
                f"volume {name} belongs to service {spec.name}",
                advice="remove the service, or use --force: its next task starts empty",
            )


def require_unrelated(view: StoreView, name: str, node_id: str) -> None:
    """Refuse to remove from one node what the cluster counts on. Raises FailedPrecondition."""
    group = view.volumes.get(name)
    if group and group.id in view.volumes.related(node_id):
        raise FailedPrecondition(
            f"node {node_name(view, node_id)} holds a copy of volume {name}, or awaits a cleanup",
            advice=f"lower the label {COPIES.name}, or remove the volume without --node",
        )


def forget(view: StoreView, name: str, new_id: Callable[[], str]) -> list[AnyCommand]:
    """A volume was removed: the next task that mounts it begins with an empty one."""
    group = view.volumes.get(name)
    if group is None:
        return []

    def others(names: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(other for other in names if other != name)

    rest = replace(
        group,
        names=others(group.names),
        requested=None,
        operation=None,
        copies=tuple(replace(copy, names=others(copy.names)) for copy in group.copies),
        stale=tuple(replace(stale, volumes=others(stale.volumes)) for stale in group.stale),
    )
    groups = (VolumeGroup(names=(name,)), *([rest] if rest.names else []))
    lost = [task for task in tasks_of(view, name) if task.is_active and planner.is_placed(task)]
    return [
        ReplaceVolumeGroups(expect={group.id: group.version}, groups=groups),
        *planner.stop_tasks(view, lost, new_id),
    ]


def _require_idle(group: VolumeGroup, replaces: Kind | None = None) -> None:
    if group.shared:
        raise FailedPrecondition(
            f"{group.title} has a driver or mount options, so swarmlet leaves its data alone",
            advice="use the tools of its storage",
        )
    op = group.operation
    if op is None or op.phase is not OperationPhase.INSTALL or op.failed:
        op = group.requested if group.requested and group.requested.kind is not replaces else None
    if op is not None:
        raise FailedPrecondition(
            f"a {op.kind} of {group.title} is under way",
            advice=f"wait for it, or run swarmlet volume cancel {group.id}",
        )


def _require_data(view: StoreView, group: VolumeGroup) -> None:
    if group.incomplete or planner.is_lost(view, group.primary):
        advice = ""
        if group.copies:
            node = node_name(view, group.copies[-1].node_id)
            advice = f"to start from a copy: swarmlet volume move {group.id} {node} --from {node}"
        reason = unavailable_reason(view, group) or f"no node has {group.title}"
        raise FailedPrecondition(reason, advice=advice)


def _require_suitable(view: StoreView, group: VolumeGroup, node: Node) -> None:
    if reason := settings.unsuitable_reason(view, group, node):
        raise FailedPrecondition(f"node {node.hostname} {reason}")
    if not settings.has_room(view, group, node):
        raise FailedPrecondition(
            f"node {node.hostname} has no room for the reservations of the tasks of {group.title}"
        )
