"""What can be trusted in a backup that was made without a pause.

Its files are of different instants. That does no harm to uploads, but a database may not start on
them, or start with wrong data. Every restore, and every mention of a backup, asks :func:`judge`.
"""

from collections.abc import Collection, Mapping
from typing import Final

from swarmlet.model.volumes import choice
from swarmlet.model.volumes.records import Unpaused
from swarmlet.model.volumes.requests import ListedBackup

#: The mark of each such backup in lists.
NOTES: Final[Mapping[str, str]] = {
    Unpaused.UNCHANGED: "made without a pause, but no file changed",
    Unpaused.CHANGING: "made without a pause",
    Unpaused.ONLY_DUMP: "made without a pause: trust only its dump",
}


def judge(
    backup: ListedBackup, names: Collection[str], command: str, *, is_database: bool = False
) -> Unpaused | None:
    """What some volumes of a backup are worth; None if it was not made without a pause.

    ``command`` is the backup command that their service has now, and ``is_database`` whether it has
    the setting ``database``.
    """
    read = backup.unpaused
    if read is None:
        return None
    is_older = read.after_command is None
    if set(read.changed).isdisjoint(names):
        # So a volume that holds only dumps is restored like any other. An older release has not
        # looked at the files again, and a write may have come while restic read the last of them.
        return Unpaused.CHANGING if is_older else Unpaused.UNCHANGED
    # Who writes a dump in place of the pause has said that the files themselves are no backup.
    has_dump = bool(command) if is_older else read.after_command
    return Unpaused.ONLY_DUMP if has_dump or is_database else Unpaused.CHANGING


def reason(backup: ListedBackup) -> str:
    """Why no service is started on a backup that is judged ``ONLY_DUMP``."""
    return (
        f"{_title(backup)} was made without a pause: its files were read while they changed, and "
        "only a dump in it can be trusted"
    )


def warning(backup: ListedBackup, verdict: Unpaused | None) -> str:
    """The warning for a restore that takes a backup's files; "" if it needs none."""
    if verdict is Unpaused.ONLY_DUMP:
        return reason(backup)
    if verdict is Unpaused.CHANGING:
        return f"{_title(backup)} was made without a pause, so a database may not start on it"
    return ""


def _title(backup: ListedBackup) -> str:
    return " ".join(f"backup {choice.title_of(backup)}".split())  # a tar file has no ID
