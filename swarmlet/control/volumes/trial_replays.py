"""Decides when a database's log is replayed as a trial, and what follows from the result.

A list of bad settings would always lack one. So the cluster does what a failover or a restore would
do, on files that it then discards (docs/design/postgres.md).
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.volumes import databases
from swarmlet.control.volumes.settings import is_ready
from swarmlet.model import capabilities
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.records import (
    BackupSpec,
    OperationKind,
    TrialReplay,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
    repository_key,
)
from swarmlet.model.volumes.requests import VolumeReply
from swarmlet.runtime.clock import SECOND, Instant, format_time
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

_MINUTE: Final = 60 * SECOND
_HOUR: Final = 60 * _MINUTE

#: The pauses after the first, the second and each later pass. The first trial follows a fresh copy
#: or backup, so its log has little of what the application writes.
AFTER_PASSES: Final = (_HOUR, 24 * _HOUR, 7 * 24 * _HOUR)

#: The same after trials that have not passed. Each reads the whole database.
AFTER_RETRIES: Final = (_MINUTE, 10 * _MINUTE, _HOUR, 6 * _HOUR)


class PlannedTrial(NamedTuple):
    """A trial replay, which is due ``pause`` after the time ``since``."""

    operation: VolumeOperation
    since: Instant = Instant(0)
    pause: int = 0


def planned(view: StoreView, group: VolumeGroup) -> Iterator[PlannedTrial]:
    """The next trial replay for each of a database's copies, and for its backups."""
    record = group.database
    if record is None or not view.supports(capabilities.TRIAL_REPLAYS):
        return
    if databases.access(view, group) is None or not record.setup:
        return  # without the setup, the trial would be repeated as soon as that is reported
    names = (volume_of(record.path),)
    for copy in group.copies:
        if copy.is_complete and is_ready(view, copy.node_id) and not needs_snapshot(group, copy):
            op = VolumeOperation(
                kind=OperationKind.REPLAY, target=copy.node_id, names=names, snapshot=copy.snapshot
            )
            yield _after(copy.trial, op)
    backup = _latest_backup(view, group)
    # The log has a known fault, or a backup is about to replace this one.
    if backup is None or record.log_error or record.unreached_backup or group.owed_since:
        return
    # A restore runs on the database's node too, and no other may reach the repository.
    op = VolumeOperation(
        kind=OperationKind.REPLAY, target=group.primary, names=names, backup=backup
    )
    last = _trial_of_backups(group, backup)
    may_be_mended = last and last.error and last.backup_id != backup.backup_id
    yield _after(None if may_be_mended else last, op)


def _after(last: TrialReplay | None, op: VolumeOperation) -> PlannedTrial:
    return PlannedTrial(op, last.tried_at, _pause_after(last)) if last else PlannedTrial(op)


def _pause_after(trial: TrialReplay) -> int:
    if trial.retries:
        return AFTER_RETRIES[min(trial.retries, len(AFTER_RETRIES)) - 1]
    return AFTER_PASSES[min(trial.passes, len(AFTER_PASSES)) - 1]


def _latest_backup(view: StoreView, group: VolumeGroup) -> BackupSpec | None:
    backup = databases.log_backups(view, group)
    record = backup and group.backup_record(backup.repository)
    return replace(backup, backup_id=record.backup_id) if backup and record else None


def _trial_of_backups(group: VolumeGroup, backup: BackupSpec) -> TrialReplay | None:
    """The last trial that counts for a repository's latest backup."""
    record = group.database
    trial = record and record.trial
    if not (record and trial and trial.repository == repository_key(backup.repository)):
        return None
    # The first backup with changed settings may be the first on which the service does not start.
    is_outdated = backup.backup_id != trial.backup_id == record.outdated_backup
    return None if is_outdated and not trial.error else trial


def needs_snapshot(group: VolumeGroup, copy: VolumeCopy) -> bool:
    """Whether a database's copy must be refreshed before its next trial replay."""
    if group.database and copy.snapshot < group.database.setup_since:
        return True  # settings are not in the log, nor is what was done to a stopped database
    # A new snapshot needs none of the log that could not be replayed.
    return bool(copy.trial and copy.trial.error and copy.snapshot < copy.trial.attempt)


def is_still_wanted(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> bool:
    """Whether a trial replay goes on. It gives way to all that changes or saves the data."""
    if databases.access(view, group) is None or not is_ready(view, group.primary):
        return False
    if group.requested or group.owed_since:
        return False
    if group.operation and group.operation.kind in {OperationKind.MOVE, OperationKind.FAILOVER}:
        return False
    if op.backup is None:
        return any(copy.node_id == op.target and copy.term for copy in group.copies)
    return op.target == group.primary and op.backup == _latest_backup(view, group)


def after_reply(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> tuple[VolumeGroup, str]:
    """Record the result of a trial replay. Returns the group, and a warning if it is news."""
    record = group.database
    if record is None:
        return group, ""
    if op.backup is None:
        last = next((copy.trial for copy in group.copies if copy.node_id == op.target), None)
        trial = _with_reply(last, op, reply, now)
        copies = (replace(c, trial=trial) if c.node_id == op.target else c for c in group.copies)
        group = replace(group, copies=tuple(copies))
        subject = f"the copy on node {node_name(view, op.target)}"
    else:
        last = _trial_of_backups(group, op.backup)
        trial = replace(
            _with_reply(last, op, reply, now),
            repository=repository_key(op.backup.repository),
            backup_id=op.backup.backup_id,
        )
        group = replace(group, database=replace(record, trial=trial))
        subject = f"backup {op.backup.backup_id[:8]}"
    if not trial.error or (last and last.error):
        return group, ""
    if op.backup:
        # Only once: if a new backup does not mend it, they would follow each other for ever.
        group = replace(group, owed_since=group.owed_since or view.index)
    return group, f"a trial replay onto {subject} has failed, so a new one is made: {trial.error}"


def _with_reply(
    last: TrialReplay | None, op: VolumeOperation, reply: VolumeReply, now: Instant
) -> TrialReplay:
    last = last or TrialReplay()
    if not reply.error:
        return TrialReplay(
            tried_at=now, passed_at=now, passes=last.passes + 1, unstarted=reply.message
        )
    if reply.refused:  # nothing was learnt, so the last result stands
        return replace(last, tried_at=now, retries=last.retries + 1, obstacle=reply.error)
    retries = last.retries + 1
    return TrialReplay(tried_at=now, attempt=op.attempt, retries=retries, error=reply.error)


def backup_error(view: StoreView, group: VolumeGroup) -> str:
    """Why the last trial replay onto a database's backup has failed; "" if none has."""
    backup = _latest_backup(view, group)
    trial = backup and _trial_of_backups(group, backup)
    return trial.error if trial else ""


def lines(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    """Say of each copy, and of the backups, whether a replay was tried. Failures are problems."""
    for copy in group.copies:
        if copy.is_complete:
            yield from _line(f"the copy on node {node_name(view, copy.node_id)}", copy.trial)
    if backup := _latest_backup(view, group):
        yield from _line("a backup", _trial_of_backups(group, backup))


def _line(subject: str, trial: TrialReplay | None) -> Iterator[str]:
    trial = trial or TrialReplay()
    if trial.error:
        return
    if trial.passed_at:
        line = f"a trial replay onto {subject} has passed ({format_time(trial.passed_at)})"
        if trial.unstarted:
            line += f", but did not show that the service starts: {trial.unstarted}"
        yield f"{line}; the next one is put off: {trial.obstacle}" if trial.obstacle else line
    else:
        line = f"no replay onto {subject} has been tried yet"
        yield f"{line}: {trial.obstacle}" if trial.obstacle else line


def times(group: VolumeGroup) -> list[Instant]:
    """The times that :func:`lines` may name."""
    holders = (*group.copies, group.database)
    return [holder.trial.passed_at for holder in holders if holder and holder.trial]
