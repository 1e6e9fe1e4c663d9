"""The restic repository with the log of one database, below that of its backups.

It is a repository of its own, because the log cannot wait for the locks of other volumes' backups.
Its password is the key of the outer one, so whoever can open the backups can open their log.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Self
from urllib.parse import quote, unquote

import msgspec
import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import damage, files
from swarmlet.features.volumes.node.postgres import spool
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.restic import (
    Backup,
    Repository,
    RepositoryMissing,
    Snapshot,
    SnapshotSummary,
)
from swarmlet.model.volumes import wal
from swarmlet.model.volumes.databases import DatabaseAccess, volume_of
from swarmlet.model.volumes.log_pieces import LogBase, LogPiece
from swarmlet.runtime.clock import Instant

#: The one folder of each piece.
FOLDER: Final = "wal"


class _MasterKey(msgspec.Struct):
    encrypt: str


async def backup_tags(
    database: DatabaseAccess | None, top: Path, stage: Path | None = None
) -> list[str]:
    """The tags that say where a backup has its database, what wrote it, and which log follows it.

    ``top`` has the files of the database's volume. If the backup is made from a ``stage``, that has
    the backup's log, but only placeholders for other files. Raises FailedPrecondition or OSError.
    """
    assert database is not None
    folder = DataFolder(top, database.path)
    last = await files.in_own_thread(DataFolder(stage or top, database.path).last_segment)
    tags = {
        "pgdata": quote(database.path),
        "series": last.series(database.series),
        "segment": last.name,
        "major": await files.in_own_thread(partial(_major_of, folder)),
        "image": quote(database.reference, safe="/:@"),
    }
    return [f"{kind}:{value}" for kind, value in tags.items() if value]


def _major_of(folder: DataFolder) -> str:
    with folder.opened() as directory:
        return parse_major(directory.read_text("PG_VERSION"))


def parse_major(text: str) -> str:
    """The major version in the text of a data folder's ``PG_VERSION``; "" if it has none."""
    return text.strip() if text.strip().isdecimal() else ""


def database_path(backup: Backup) -> str:
    """The data folder of the database in a backup, with its volume; "" if it has none."""
    return unquote(dict(backup.database).get("pgdata", ""))


def base_of(backup: Backup) -> LogBase | None:
    segment = dict(backup.database).get("segment", "")
    if not wal.SEGMENT.fullmatch(segment):
        return None
    series = dict(backup.database).get("series", "")
    return LogBase(backup.id, backup.data_at, series, segment, is_good=not backup.failure)


def bases_of(backups: Iterable[Backup], volume: str, bad: Collection[str] = ()) -> list[LogBase]:
    """The backups that have a database in this volume, the latest last.

    ``bad`` are the IDs of backups that the cluster knows to be unusable, or the starts of those.
    """
    own = (backup for backup in backups if volume_of(database_path(backup)) == volume)
    return [
        base._replace(is_good=False) if base.backup_id.startswith(tuple(bad)) else base
        for base in filter(None, map(base_of, own))
    ]


def database_volume(backups: Sequence[Backup]) -> str:
    """The volume with the database in the latest of these backups that has one; "" for none."""
    paths = filter(None, map(database_path, reversed(backups)))
    return volume_of(next(paths, ""))


class LogRepository:
    """The restic repository that holds the pieces of one database's write-ahead log.

    Methods raise FailedPrecondition or OSError.
    """

    def __init__(self, repository: Repository) -> None:
        self._repository = repository

    @classmethod
    async def below(cls, backups: Repository, volume: str) -> Self:
        key = msgspec.json.decode(await backups.read_master_key(), type=_MasterKey)
        return cls(backups.below(f"log/{volume}", key.encrypt))

    async def create(self) -> None:
        """Create the repository, unless it is there."""
        await self._repository.open(create=True)

    async def pieces(self) -> list[LogPiece]:
        """List the saved parts of the log; none if the repository certainly does not exist."""
        with suppress(RepositoryMissing):
            return list(filter(None, map(_piece_of, await self._repository.snapshots())))
        return []

    async def save(self, piece: LogPiece, parent: str, top: Path) -> LogPiece:
        """Save the WAL files in ``FOLDER`` below ``top`` as a snapshot; return it with its ID."""
        tags = {
            "series": piece.series,
            "first": piece.first,
            "last": piece.last,
            # Release 0.6 reads no additions, and must not count on their commits.
            "at": piece.segments_at or piece.at,
            "until": piece.at,
            "branched": piece.branched_at,
            "branched-in": "+".join(piece.branched_in),
            "backup": piece.backup_id,
            "fingerprint": piece.fingerprint,
        }
        output = await self._repository.run(
            *("backup", "--json", "--quiet", FOLDER),
            f"--parent={parent}" if parent else "--force",
            *(f"--tag={kind}:{value}" for kind, value in tags.items()),
            cwd=top,
        )
        return piece._replace(id=SnapshotSummary.of(output).snapshot_id)

    async def unpack(self, pieces: Sequence[LogPiece], work: Path) -> Path:
        """Restore the WAL segments of these snapshots into a folder below ``work``; return it."""
        target = trio.Path(work, "pieces")
        await target.mkdir(parents=True)
        for piece in pieces:
            folder = trio.Path(work, piece.id)
            async with files.keeping_reserve(work):
                argv = ("restore", "--verify", "--no-lock", piece.id, f"--target={folder}")
                await self._repository.run(*argv)
            if await (folder / FOLDER).is_symlink():
                continue  # anybody may have written the piece, and the link may lead anywhere
            await files.in_own_thread(partial(spool.join_additions, Path(folder, FOLDER)))
            for file in await (folder / FOLDER).iterdir():
                await file.rename(target / file.name)  # a later piece has more of a segment
        return Path(target)

    async def trace_failure(
        self, failure: files.ProgramFailed, pieces: Sequence[LogPiece], work: damage.WorkFolder
    ) -> set[str]:
        """Find the log snapshots whose data is lost or corrupted, without writing anything.

        Raises ``failure`` if that is not its cause. Nobody must give up commits for an outage.
        """
        idents = [piece.id for piece in pieces]
        with suppress(FailedPrecondition, OSError):  # why the search has failed too says less
            findings, lost = await damage.find_damaged(self._repository, failure, idents, work)
            if lost and (findings.missing or findings.altered):  # an index can be made anew
                return lost
        raise failure

    async def remove(self, idents: Collection[str]) -> None:
        # Else most of the log would be uploaded a third time, to free a little room.
        await self._repository.remove(sorted(idents), prunes=True, repacks=False)

    async def damaged(self, pieces: Collection[LogPiece], work: damage.WorkFolder) -> set[str]:
        """Repair restic's index, and return the IDs of the log snapshots that lack data.

        After the repair, lost data is saved again.
        """
        if await damage.inspect(self._repository) is None:
            return set()
        async with damage.inspecting(self._repository, work) as inspector:
            return await inspector.damaged([piece.id for piece in pieces], await inspector.repair())


def _piece_of(snapshot: Snapshot) -> LogPiece | None:
    def text(kind: str) -> str:
        return "".join(snapshot.values(kind))

    if not (wal.SEGMENT.fullmatch(text("first")) and wal.SEGMENT.fullmatch(text("last"))):
        return None
    return LogPiece(
        id=snapshot.id,
        series=text("series"),
        first=text("first"),
        last=text("last"),
        at=Instant(snapshot.number("until") or snapshot.number("at") or 0),
        branched_at=Instant(snapshot.number("branched") or 0),
        branched_in=tuple(wal.SEGMENT.findall(text("branched-in"))),
        backup_id=text("backup"),
        fingerprint=text("fingerprint"),
    )
