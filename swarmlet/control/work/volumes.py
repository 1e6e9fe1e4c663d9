"""Lists the operations on volumes: moves, failovers, backups, restores and their checks."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control.volumes import notes
from swarmlet.model.api.volume_operations import CANCEL
from swarmlet.model.api.work import Cancellation, Work, WorkState, WorkSubject, work_id
from swarmlet.model.volumes.records import (
    OperationKind,
    OperationPhase,
    OperationResult,
    VolumeGroup,
    VolumeOperation,
)
from swarmlet.state.store import StoreView

#: The cluster does these all the time, so they would bury the rest.
_ROUTINE: Final = frozenset({OperationKind.COPY, OperationKind.PROTECT, OperationKind.CLEANUP})


def volume_work(view: StoreView, group: VolumeGroup) -> Iterator[Work]:
    """Yield list entries for the running, waiting and ended operations of a volume group.

    An operation that no user has requested has the same ID as the last result of its kind.
    """
    operations = notes.shown_operations(group)
    for op in filter(_is_listed, operations):
        state = WorkState.RUNNING if op in group.operations else WorkState.WAITING
        work = replace(
            _outline(group, op), state=state, details=notes.attempt_line(view, group, op)
        )
        if reason := _why_it_goes_on(group, op):
            yield replace(work, why_it_goes_on=reason)
        else:
            path = CANCEL.target(name=group.id)
            yield replace(work, cancellation=Cancellation(path, "the volume stays as it is"))
    retried = {op.request_id for op in operations if op.request_id}
    for result in filter(_is_listed, group.outcomes):
        if result.request_id not in retried:
            state = WorkState.FAILED if result.failures else WorkState.SUCCEEDED
            work = _outline(group, result)
            yield replace(work, state=state, details=result.message, ended_at=result.at)


def _is_listed(record: VolumeOperation | OperationResult) -> bool:
    return bool(record.request_id) or record.kind not in _ROUTINE


def _outline(group: VolumeGroup, record: VolumeOperation | OperationResult) -> Work:
    return Work(
        id=work_id(WorkSubject.VOLUME, record.request_id or f"{group.id} {record.kind}"),
        kind=record.kind.noun,
        subject=WorkSubject.VOLUME,
        name=group.id,
        other_names=group.names[1:],
        author="" if record.request_id else "the cluster",
        advice=f"see swarmlet volume inspect {group.id}",
    )


def _why_it_goes_on(group: VolumeGroup, op: VolumeOperation) -> str:
    """Why this operation on a volume group cannot be cancelled now; "" if it can."""
    if group.operation and group.operation.phase is OperationPhase.INSTALL:
        return f"the {group.operation.kind} is in its last step, which replaces the data"
    if group.requested and group.requested.request_id == op.request_id:
        return ""
    if op.request_id:
        return "it is ending already"
    if op.kind not in {OperationKind.BACKUP, OperationKind.VERIFY}:
        return "the cluster has begun it, and would begin it again"
    backups = (each for each in group.operations if each.kind is OperationKind.BACKUP)
    first = group.requested or next(backups, op)
    return "" if first == op else f"the {first.kind} of this volume must be cancelled first"
