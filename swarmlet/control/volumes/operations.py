"""The phases of an operation: what nodes are asked in each, and what follows from the answer.

A target becomes the primary only after it has installed a complete snapshot. Until then nothing
changes on the old primary.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from swarmlet.clock import SECOND, Instant, format_time
from swarmlet.control.volumes.settings import is_pending_since_failover, services_of
from swarmlet.model import volume_labels as labels
from swarmlet.model import volume_requests as rpc
from swarmlet.model.objects import TaskState
from swarmlet.model.quantities import format_duration
from swarmlet.model.volumes import OperationKind as Kind
from swarmlet.model.volumes import OperationPhase as Phase
from swarmlet.model.volumes import (
    OperationResult,
    StaleData,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.state.commands import ReplaceVolumeGroups
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels, tasks_of


def write(group: VolumeGroup, event: str = "", *, warning: bool = False) -> ReplaceVolumeGroups:
    """The command that stores a changed group."""
    return ReplaceVolumeGroups(
        expect={group.id: group.version} if group.version else {},
        groups=(group,),
        event=event and f"{group.title}: {event}",
        warning=warning,
    )


def failover_to(copy: VolumeCopy, group: VolumeGroup) -> VolumeOperation:
    """The operation that makes a copy the primary."""
    return VolumeOperation(
        kind=Kind.FAILOVER,
        target=copy.node_id,
        names=group.names,
        phase=Phase.INSTALL,
        snapshot=copy.snapshot,
        data_at=copy.data_at,
    )


def enter(group: VolumeGroup, operation: VolumeOperation) -> VolumeGroup:
    """Begin a phase. What it may leave on the target is noted first, in case it never ends."""
    target = operation.target
    group = replace(group, operation=replace(operation, attempt=0))
    if operation.phase is not Phase.INSTALL:
        leaves_files = operation.kind in {Kind.MOVE, Kind.COPY, Kind.RESTORE}
        return with_stale(group, StaleData(target)) if leaves_files else group
    if target == group.primary:
        return replace(group, incomplete=True)
    return with_stale(without_copy(group, target), StaleData(target, operation.names))


def claim(view: StoreView, group: VolumeGroup, now: Instant) -> VolumeGroup:
    """Begin a try of the present phase. No node is asked before this is committed."""
    assert group.operation is not None
    data_at = group.operation.data_at if group.operation.phase is Phase.INSTALL else now
    return replace(group, operation=replace(group.operation, attempt=view.index, data_at=data_at))


def with_stale(group: VolumeGroup, stale: StaleData) -> VolumeGroup:
    """Note that a node needs a cleanup."""
    old = next((s for s in group.stale if s.node_id == stale.node_id), None)
    if old and not stale.volumes:
        return group
    if old and old.volumes:
        stale = StaleData(stale.node_id, tuple(sorted({*old.volumes, *stale.volumes})))
    return replace(group, stale=(*without_stale(group, stale.node_id).stale, stale))


def without_stale(group: VolumeGroup, node_id: str) -> VolumeGroup:
    """Note that a node needs no cleanup."""
    return replace(group, stale=tuple(s for s in group.stale if s.node_id != node_id))


def without_copy(group: VolumeGroup, node_id: str) -> VolumeGroup:
    """Stop counting on the copy of a node."""
    return replace(group, copies=tuple(c for c in group.copies if c.node_id != node_id))


# --- requests -----------------------------------------------------------------------------------


def requests(
    view: StoreView, group: VolumeGroup, addrs: Mapping[str, str]
) -> list[tuple[str, rpc.FencedRequest]]:
    """Which nodes are asked what in the present phase, one after the other."""
    op = group.operation
    assert op is not None
    keep = tuple(copy.snapshot for copy in group.copies if copy.node_id == op.target)
    max_pause = labels.MAX_PAUSE.get(group_labels(view, group), labels.DEFAULT_MAX_PAUSE) / SECOND
    if op.phase is Phase.INSTALL or op.kind not in {Kind.MOVE, Kind.COPY}:
        return [(op.target, _single_request(view, group, op, keep, max_pause))]
    is_move = op.kind is Kind.MOVE
    receive = rpc.ReceiveVolumes(
        names=op.names, attempt=op.attempt, source=group.primary, keep=keep, installs=is_move
    )
    send = rpc.SendVolumes(
        names=op.names,
        attempt=op.attempt,
        target=op.target,
        addr=addrs.get(op.target, ""),
        final=op.phase is Phase.SNAPSHOT,
        max_pause=0 if is_move else max_pause,
    )
    return [(op.target, receive), (group.primary, send)]


def _single_request(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, keep: tuple[int, ...], pause: float
) -> rpc.FencedRequest:
    names, attempt = op.names, op.attempt
    if op.phase is Phase.INSTALL:
        by_name = {name: _volume_labels(view, group, name) for name in names}
        return rpc.InstallVolumes(
            names=names, attempt=attempt, snapshot=op.snapshot, labels=by_name
        )
    if op.kind is Kind.CLEANUP:
        stale = next(s for s in group.stale if s.node_id == op.target)
        return rpc.CleanVolumes(
            names=names, attempt=attempt, volumes=stale.volumes, moved_as=stale.moved_as, keep=keep
        )
    if op.backup is None:
        return rpc.ProtectVolumes(names=names, attempt=attempt)
    stored = view.secrets.get(op.backup.secret_id)
    secret = stored.data if stored else b""
    if op.kind is Kind.RESTORE:
        return rpc.FetchVolumes(names=names, attempt=attempt, backup=op.backup, secret=secret)
    containers = (
        task.container_id
        for task in tasks_of(view, *names)
        if task.status.state is TaskState.RUNNING
        and task.node_id == op.target
        and op.backup.service_id in {"", task.service_id}
    )
    container = next(containers, "")
    return rpc.BackUpVolumes(
        names=names,
        attempt=attempt,
        # A task may start meanwhile. Without the command, only the pause gives consistent data.
        backup=replace(op.backup, pause=True) if op.backup.command and not container else op.backup,
        secret=secret,
        container=container,
        max_pause=pause,
    )


def _volume_labels(view: StoreView, group: VolumeGroup, name: str) -> dict[str, str]:
    """The labels for a volume whose snapshot brings none: a backup holds only files."""
    for service in services_of(view, group):
        for mount in service.spec.task_template.container.mounts:
            if mount.source == name and mount.volume_options:
                return mount.volume_options.labels
    return {}


# --- results ------------------------------------------------------------------------------------


def succeed(
    view: StoreView, group: VolumeGroup, reply: rpc.VolumeReply, now: Instant
) -> ReplaceVolumeGroups:
    """All nodes did what the present phase asks."""
    op = group.operation
    assert op is not None
    if op.phase is Phase.INSTALL:
        return _promote(view, group, op, reply.message, now)
    if op.phase is Phase.PREPARE and op.kind in {Kind.MOVE, Kind.COPY}:
        return write(enter(group, replace(op, phase=Phase.SNAPSHOT)))
    if op.kind is Kind.RESTORE:
        if op.target != group.primary and (missing := set(group.names) - set(reply.names)):
            return fail(view, group, f"the backup lacks volume {min(missing)}", now)
        fetched = tuple(name for name in group.names if name in reply.names)
        op = replace(op, names=fetched, data_at=reply.data_at)
    if op.kind in {Kind.MOVE, Kind.RESTORE}:
        return write(enter(group, replace(op, phase=Phase.INSTALL, snapshot=op.attempt)))
    message = reply.message and f"{reply.message} on node {node_name(view, op.target)}"
    group = _record(_completed(group, op, now), op, message, now)
    return write(group, message, warning=op.kind is Kind.CLEANUP)


def _completed(group: VolumeGroup, op: VolumeOperation, now: Instant) -> VolumeGroup:
    match op.kind:
        case Kind.COPY:
            # The target stays stale, so that the snapshot before this one is removed.
            copy = VolumeCopy(op.target, op.names, op.attempt, op.data_at)
            return replace(group, copies=(*without_copy(group, op.target).copies, copy))
        case Kind.CLEANUP:
            return without_stale(group, op.target)
        case Kind.PROTECT:
            return replace(group, protected=True)
        case _:
            group = replace(group, backed_up_at=now)
            return group if op.request_id else replace(group, scheduled_at=now)


def _promote(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, remark: str, now: Instant
) -> ReplaceVolumeGroups:
    source, target = node_name(view, group.primary), node_name(view, op.target)
    age = format_duration(max((now - op.data_at) // SECOND, 0) * SECOND)
    data = f"with the data of {format_time(op.data_at)}, then {age} old"
    message = {
        Kind.MOVE: f"moved from node {source} to {target}",
        Kind.FAILOVER: f"the copy on node {target} took over from {source} {data}",
        Kind.RESTORE: f"restored on node {target} {data}",
    }[op.kind] + (remark and f"; {remark} there")
    kept = {Kind.BACKUP}
    if op.kind is Kind.MOVE and is_pending_since_failover(view, group):
        kept.add(Kind.FAILOVER)  # it says how old the data is
    if group.primary:
        moved_as = op.snapshot if op.kind is Kind.MOVE else 0
        group = with_stale(group, StaleData(group.primary, group.names, moved_as))
    group = replace(
        without_stale(group, op.target),
        primary=op.target,
        candidates=(),
        incomplete=False,
        protected=op.names == group.names,
        restored_as=op.snapshot if op.kind is Kind.RESTORE else group.restored_as,
        results=tuple(r for r in group.results if r.kind in kept),
    )
    return write(_record(group, op, message, now), message, warning=op.kind is Kind.FAILOVER)


def fail(view: StoreView, group: VolumeGroup, reason: str, now: Instant) -> ReplaceVolumeGroups:
    """The present phase failed. An install stays: its snapshot may be the only data left."""
    op = group.operation
    assert op is not None
    last = group.result(op.kind)
    where = "to" if op.kind in {Kind.MOVE, Kind.COPY, Kind.FAILOVER} else "on"
    message = f"{op.kind} {where} node {node_name(view, op.target)} failed: {reason}"
    group = _record(group, op, message, now, failures=1 + (last.failures if last else 0))
    if op.phase is Phase.INSTALL:
        group = replace(group, operation=replace(op, attempt=0, failed=True))
    return write(group, "" if last and last.message == message else message, warning=True)


def _record(
    group: VolumeGroup, op: VolumeOperation, message: str, now: Instant, failures: int = 0
) -> VolumeGroup:
    """End an operation. A move that a user asked for stays requested until it succeeds."""
    result = OperationResult(
        kind=op.kind,
        target=op.target,
        at=now,
        message=message,
        request_id=op.request_id,
        failures=failures,
    )
    requested = group.requested
    is_retried = failures and op.kind is Kind.MOVE
    if requested and requested.request_id == op.request_id and not is_retried:
        requested = None
    last = group.result(op.kind)
    if last and not (message or last.failures):
        result = last  # it may name data that was set aside
    others = (r for r in group.results if r.kind is not op.kind)
    return replace(group, operation=None, requested=requested, results=(*others, result))
