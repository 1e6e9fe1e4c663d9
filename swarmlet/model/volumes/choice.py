"""Chooses the backup for a restore, or refuses if only a person can make the choice."""

from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.model.volumes import earlier_volume
from swarmlet.model.volumes.requests import BackupFailure, ListedBackup
from swarmlet.runtime.clock import format_time

_FAILURES: Final = {
    BackupFailure.COMMAND: "was saved although a part of its command had failed",
    BackupFailure.VERIFICATION: "has failed its verification",
}


def title_of(backup: ListedBackup) -> str:
    return f"{backup.id[:8]} of {format_time(backup.data_at)}"


def with_refuted(backups: Sequence[ListedBackup], refuted: Collection[str]) -> list[ListedBackup]:
    """Mark the backups in ``refuted`` as having failed their verification.

    Their repository may not record that yet.
    """
    return [
        replace(backup, failure=BackupFailure.VERIFICATION)
        if backup.id and backup.id in refuted
        else backup
        for backup in backups
    ]


def failure_warning(backup: ListedBackup) -> str:
    """A warning that a backup was reported as failed; "" if it was not."""
    return f"backup {title_of(backup)} {_FAILURES[backup.failure]}" if backup.failure else ""


def last_good(backups: Sequence[ListedBackup]) -> ListedBackup | None:
    """The latest backup that was not reported as failed."""
    return next((backup for backup in reversed(backups) if not backup.failure), None)


def named(name: str, backups: Sequence[ListedBackup], ident: str) -> ListedBackup:
    """The latest of a volume's backups whose ID begins with ``ident``. Raises NotFound."""
    for backup in reversed(backups):
        if backup.id.startswith(ident):
            return backup
    known = ", ".join(f"{b.id[:8]} ({format_time(b.data_at)})" for b in backups[-10:])
    raise NotFound(f"there is no such backup of volume {name}; the latest are: {known or 'none'}")


def require_clear_latest(backups: Sequence[ListedBackup]) -> None:
    """Refuse to restore the latest backup by default if the user may want an earlier one."""
    earlier_volume.require_clear_latest(backups)
    latest = backups[-1]
    good = last_good(backups)
    # Not simply the good one: a harmless part of a command may have been failing for months.
    if good and good != latest:
        raise FailedPrecondition(
            f"the latest {failure_warning(latest)}; use --backup {good.id[:8]} for the last good "
            f"one, of {format_time(good.data_at)}, or --backup {latest.id[:8]} to take it anyway"
        )
