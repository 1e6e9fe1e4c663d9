"""Distinguishes a new volume's backups from those of an earlier volume with the same name.

A service that is deployed before its data is restored starts empty. Its backups are still made,
since it may get real data. But they are marked until a user has chosen between the two volumes.
"""

from collections.abc import Mapping, Sequence

from swarmlet.errors import FailedPrecondition
from swarmlet.model.volumes.records import BackupRecord
from swarmlet.model.volumes.requests import ListedBackup
from swarmlet.runtime.clock import Instant, format_time


def unchecked(new_since: Mapping[str, Instant], last: BackupRecord | None) -> dict[str, Instant]:
    """The new volumes that have had no backup yet in the repository of ``last``."""
    return {name: at for name, at in new_since.items() if last is None or last.data_at < at}


def earlier_backup(
    backups: Sequence[ListedBackup], new_since: Mapping[str, Instant], last: BackupRecord | None
) -> ListedBackup | None:
    """The latest of a group's backups that is older than one of its new volumes, if any."""
    is_undecided = bool(backups) and backups[-1].is_of_new_volume
    if not is_undecided:
        # Else a node whose clock is behind would take its own first backup for an earlier one.
        new_since = unchecked(new_since, last)
    for backup in reversed(backups):
        is_older = any(backup.data_at < new_since.get(name, 0) for name in backup.names)
        if is_older and not backup.is_of_new_volume:
            return backup
    return None


def last_unmarked(backups: Sequence[ListedBackup]) -> ListedBackup | None:
    """The latest backup that is not tagged as made from a newly created volume."""
    return next((backup for backup in reversed(backups) if not backup.is_of_new_volume), None)


def require_clear_latest(backups: Sequence[ListedBackup]) -> None:
    """Refuse to guess whether a user wants a new volume's data, or that of the one before it."""
    latest = backups[-1]
    earlier = last_unmarked(backups)
    if latest.is_of_new_volume and earlier:
        raise FailedPrecondition(
            "the latest backup is of a new volume that has taken the name of an earlier one; "
            f"use --backup {earlier.id[:8]} for the earlier one's data of "
            f"{format_time(earlier.data_at)}, or --backup {latest.id[:8]} for the new one's of "
            f"{format_time(latest.data_at)}"
        )
