"""Finds the backup that ``--backup`` means, and downloads files from it."""

import datetime as dt
import posixpath
import re
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import asdict, replace

from swarmlet.cli.app import App
from swarmlet.cli.common.times import to_unix_time
from swarmlet.cli.errors import BadValue, CliError, InvalidSpec, NoSuchObject
from swarmlet.client.api import RemoteError, if_route_is_unknown
from swarmlet.client.objects import find_object
from swarmlet.client.typed import ask, download, find
from swarmlet.errors import About, InvalidInput, SwarmletError
from swarmlet.model.api.docker.services import SERVICES
from swarmlet.model.api.volume_operations import (
    LIST_BACKUPS,
    READ_BACKUP_FILES,
    BackupFilesQuery,
    RepositoryQuery,
    VolumeBackup,
    VolumeBackupListing,
)
from swarmlet.model.api.volumes import SHOW_VOLUME
from swarmlet.model.quantities import quote_input
from swarmlet.model.volumes import unpaused
from swarmlet.model.volumes.labels import name_in_slot
from swarmlet.model.volumes.records import Unpaused
from swarmlet.runtime.clock import SECOND, format_time, utc_now

LATEST: Final = "latest"

#: The help of ``--backup``.
WHICH: Final = (
    "an ID, or the last backup up to a day or time, such as tuesday or '2026-01-31 14:00'"
)

#: Timeouts in seconds: for all nodes to answer, and for a node to fetch files before it sends any.
CALL_TIMEOUT: Final = 180.0
_FETCH_TIMEOUT: Final = 24 * 3600.0

#: Seconds for which a question waits for the list of backups.
_PREVIEW_TIMEOUT: Final = 20.0

_ID: Final = re.compile("[0-9a-f]{8,64}")
_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DAY: Final = 86_400

#: A smaller number of seconds since 1970 is a mistyped time, such as 1431.
_EARLIEST: Final = 10**9


# --- which backup -------------------------------------------------------------------------------


def backup_id(app: App, volume: str, text: str, place: RepositoryQuery) -> str:
    """Resolve the value of ``--backup`` to the ID of a backup; "" means the latest."""
    if text in {"", LATEST}:
        return ""
    return text if _ID.fullmatch(text) else find_backup(app, volume, text, place)


def find_backup(app: App, volume: str, text: str, place: RepositoryQuery) -> str:
    """Look a backup up, say which one it is, and return its ID. Raises NoSuchObject."""
    is_id = bool(_ID.fullmatch(text))
    end = None if is_id or text == LATEST else end_of(text, utc_now())
    backups = _list_backups(app, volume, place).backups
    fitting = [
        backup
        for backup in backups
        if (not is_id or backup.id.startswith(text)) and (end is None or _made_at(backup) <= end)
    ]
    advice = f"swarmlet volume backups {volume} lists them"
    if not fitting and end is not None:
        oldest = format_time(min(map(_made_at, backups)) * SECOND)
        raise NoSuchObject(f"the oldest backup of volume {volume} is of {oldest}", advice=advice)
    if not fitting:
        raise NoSuchObject(f"volume {volume} has no backup {text}", advice=advice)
    chosen = fitting[-1]
    made_at = _made_at(chosen)
    title = f"backup {chosen.id[:8]}".strip()
    line = f"taking the {title} of {volume}, made {format_time(made_at * SECOND)}"
    if end is not None and end - made_at >= _DAY:
        app.warn(f"{line}; there is none from the 24 hours before the time that you named")
    else:
        app.note(line)
    earlier = [backup.id for backup in fitting if not backup.of_new_volume]
    if chosen.of_new_volume and earlier:
        app.warn(
            "it is of a new volume that has taken the name of an earlier one, and may be empty; "
            f"for the earlier one's data, use --backup {earlier[-1][:8]}"
        )
    if _is_bad(chosen):
        good = [backup.id for backup in fitting if not _is_bad(backup)]
        way = f"; for the last good one before it, use --backup {good[-1][:8]}" if good else ""
        app.warn(f"that backup is marked: {backup_note(chosen)}{way}")
    return chosen.id


def moment_to_restore(app: App, volume: str, text: str, place: RepositoryQuery) -> float:
    """Parse the value of ``--at`` into Unix seconds. Raises SwarmletError."""
    now = utc_now()
    first, _, rest = " ".join(text.split()).partition(" ")
    day = _as_date(first.lower(), now.astimezone().date())
    words = f"{day} {rest}".strip() if day != first.lower() else text
    moment = float(to_unix_time("--at", words, now))
    if moment < _EARLIEST:
        raise BadValue(f"--at: {quote_input(text)} is not a time", advice="write it like 14:31:07")
    # An older manager would overlook the moment, and restore the latest backup.
    if _list_backups(app, volume, place).spans is UNSET:
        raise CliError("this manager's release has no --at", advice="upgrade it first")
    return moment


def backup_note(backup: VolumeBackup) -> str:
    """The reasons not to restore a backup, such as "damaged", for the list of backups."""
    notes = {
        "damaged": backup.damaged,
        f"its {backup.failure} has failed": backup.failure,
        "of a new volume": backup.of_new_volume,
        unpaused.NOTES.get(backup.unpaused, backup.unpaused): backup.unpaused,
    }
    return ", ".join(note for note in notes if notes[note])


def note_unpaused(app: App, volume: str, mark: str) -> None:
    """Say below a list that the latest backup of a volume was made without a pause, if it was."""
    if note := unpaused.NOTES.get(mark):
        app.note_below_list(f"The latest backup of {volume} was {note}.")


def describe_for_question(app: App, volume: str, place: RepositoryQuery, ident: str) -> str:
    """The words for a backup in the question before a restore. They have its mark, if any."""
    backups: Sequence[VolumeBackup] = ()
    client = app.client_with_timeout(timeout=_PREVIEW_TIMEOUT)
    # Without the list, the restore fails for the same reason, or warns itself.
    with closing(client), suppress(SwarmletError):
        backups = ask(client, LIST_BACKUPS, replace(place, backup=ident), name=volume).backups
    named = [backup for backup in backups if backup.id.startswith(ident)]
    if named and named[-1].unpaused in {Unpaused.CHANGING, Unpaused.ONLY_DUMP}:
        return "a backup (made without a pause, so a database may not start on it)"
    return "a backup"


def _is_bad(backup: VolumeBackup) -> bool:
    return bool(backup.failure or backup.damaged)


def _list_backups(app: App, volume: str, place: RepositoryQuery) -> VolumeBackupListing:
    """The listing of a volume's backups, which has at least one. Raises SwarmletError."""
    with closing(app.client_with_timeout(timeout=CALL_TIMEOUT)) as client:
        failure: SwarmletError = NoSuchObject(
            f"volume {volume} has no backup", advice=f"swarmlet volume backup {volume} makes one"
        )
        try:
            listing = ask(client, LIST_BACKUPS, place, name=volume)
            for warning in listing.warnings:
                app.warn(warning)
            if listing.backups:
                return listing
        except RemoteError as error:
            if error.remote_code != InvalidInput.code:  # as for a volume without a place
                raise
            failure = error
        # A removed volume may have backups, so the name is in doubt only now.
        if not place.repository and find(client, SHOW_VOLUME, name=volume) is None:
            raise NoSuchObject(
                f"there is no volume {volume}, and no backup of one",
                advice="swarmlet volume ls lists the volumes; for a removed one, add --from",
                about=About("volume", (volume,)),
            )
    raise failure


def _made_at(backup: VolumeBackup) -> int:
    return int(dt.datetime.fromisoformat(backup.created_at).timestamp())


def end_of(text: str, now: dt.datetime) -> int:
    """The last second of a day or a time in Unix seconds: 03:00 includes the backup of 03:00:20.

    A weekday is the last one before today. Raises InvalidSpec.
    """
    first, _, rest = " ".join(text.lower().split()).removeprefix("last ").partition(" ")
    words = f"{_as_date(first, now.astimezone().date())} {rest}".strip()
    words = re.sub(r"^(\d{4}-\d\d-\d\d)(?=( [a-z]+)?$)", r"\1 23:59:59", words)
    words = re.sub(r" (?=\d:)", " 0", words)
    words = re.sub(r"((?:^|[ t])\d\d?:\d\d)(?![\d:])", r"\1:59", words)
    refusal = InvalidSpec(
        f"{quote_input(text)} is no identifier of a backup, and no time in the past",
        advice="give an ID from swarmlet volume backups, latest, tuesday, 3d (ago), 2026-01-31, "
        "or '2026-01-31 14:00'",
    )
    if not words or words.isdecimal():
        raise refusal  # it would count as seconds since 1970
    try:
        end = int(float(to_unix_time("--backup", words, now)))
    except BadValue as exc:
        raise refusal from exc
    if end > now.timestamp() + _DAY:
        raise refusal  # a mistyped year would mean the latest backup, which has the damage
    return end


def _as_date(word: str, today: dt.date) -> str:
    """Turn "today", "yesterday" or a weekday into a date; any other word stays as it is."""
    days_ago = {"today": 0, "yesterday": 1}
    for number, name in enumerate(_WEEKDAYS):
        days_ago[name] = days_ago[name[:3]] = (today.weekday() - number) % 7 or 7
    if word not in days_ago:
        return word
    return (today - dt.timedelta(days=days_ago[word])).isoformat()


# --- its files ----------------------------------------------------------------------------------


class VolumePath(NamedTuple):
    """A volume, and an absolute path from its top."""

    volume: str
    path: str


def locate(app: App, owner: str, path: str) -> VolumePath:
    """Find a path of a service (``shop_db``, or a slot: ``shop_db.2``) or of a volume."""
    absolute = posixpath.normpath("/" + path.lstrip("/"))
    name, _, slot = owner.partition(".")
    service = find_object(app.client, SERVICES, name)
    if not service or service.spec.name != name or not (slot or "1").isdecimal():
        return VolumePath(owner, absolute)
    mounts = service.spec.task_template.container.mounts
    by_target = {posixpath.normpath(mount.target): mount for mount in mounts}
    volumes = {
        target: name_in_slot(mount.source, service.id, name, int(slot or "1"))
        for target, mount in by_target.items()
        if mount.type == "volume" and mount.source
    }
    above = [target for target in by_target if posixpath.commonpath([target, absolute]) == target]
    target = max(above, key=len, default="")
    if target in volumes:
        options = by_target[target].volume_options
        subpath = options.subpath if options else ""
        inner = posixpath.join("/", subpath, posixpath.relpath(absolute, target))
        return VolumePath(volumes[target], posixpath.normpath(inner))
    if owner in volumes.values():  # a stack often gives a service and its volume one name
        return VolumePath(owner, absolute)
    raise NoSuchObject(
        f"{absolute} is in no named volume of service {name}, so no backup has it",
        advice=f"its volumes are at {', '.join(sorted(volumes))}" if volumes else "",
    )


def download_files(app: App, source: VolumePath, place: RepositoryQuery) -> Iterator[bytes]:
    """Yield a tar archive of a file or a folder of the backup that ``place`` names."""
    too_old = CliError("this manager's release has no cp --backup", advice="upgrade it first")
    client = app.client_with_timeout(timeout=_FETCH_TIMEOUT)
    with closing(client), if_route_is_unknown(too_old):
        query = BackupFilesQuery(**asdict(place), path=source.path)
        yield from download(client, READ_BACKUP_FILES, query, name=source.volume)
