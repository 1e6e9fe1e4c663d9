"""Finds the backups that releases up to 0.6 have made without a pause. They have no tag for it."""

from collections.abc import Sequence
from contextlib import suppress

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.restic import Backup, Repository
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.requests import UnpausedRead


def with_likely_mark(backup: Backup, spec: BackupSpec) -> Backup:
    """Mark a backup whose tags leave it open, if its service's settings ask for no pause."""
    if backup.may_be_unpaused and not spec.pause:
        return backup._replace(unpaused=UnpausedRead(backup.names, after_command=None))
    return backup


async def with_changes(repository: Repository, backup: Backup, spec: BackupSpec) -> Backup:
    """Look up the volumes whose files changed during an older backup, if a restore depends on it.

    That takes a list of all its files, so it is done only for a backup that may be restored.
    """
    backup = with_likely_mark(backup, spec)
    if backup.unpaused:
        is_open = backup.unpaused.after_command is None
    else:  # 0.2 stored no times, and nor does a backup that only a note confirms
        is_open = backup.may_be_unpaused or (backup.read is None and not spec.pause)
    if not (is_open and spec.command):
        return backup
    with suppress(FailedPrecondition):  # it is damaged, and its restore says how
        changed = await repository.changed_volumes(backup)
        if changed or backup.unpaused:
            return backup._replace(unpaused=UnpausedRead(changed, after_command=None))
    return backup


async def with_marks(
    repository: Repository, backups: Sequence[Backup], spec: BackupSpec
) -> list[Backup]:
    """Mark one volume's backups, and look into the one that a restore with ``spec`` would take."""
    named = [backup for backup in backups if backup.id.startswith(spec.backup_id)]
    return [
        await with_changes(repository, backup, spec)
        if backup in named[-1:]
        else with_likely_mark(backup, spec)
        for backup in backups
    ]
