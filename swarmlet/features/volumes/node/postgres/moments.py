"""Brings the database of an unpacked backup forward to a moment, or to the end of its saved log."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import ImageNeeded, RequestRefused
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres import log_repository, replay
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.log_repository import LogRepository, database_volume
from swarmlet.features.volumes.node.postgres.programs import ProgramRunner
from swarmlet.features.volumes.node.postgres.versions import BackupVersions
from swarmlet.features.volumes.node.restic import Backup, Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import log_pieces
from swarmlet.model.volumes.databases import DatabaseAccess, volume_of
from swarmlet.model.volumes.labels import DATABASE
from swarmlet.model.volumes.log_pieces import END_OF_LOG, LogBase, LogPiece, LogSpan
from swarmlet.model.volumes.requests import FetchVolumes, ListedBackup
from swarmlet.runtime.clock import Instant, format_time

#: A refusal names so many periods before the moment that was asked for, and as many after it.
_NAMED_SPANS: Final = 3


class Recovered(NamedTuple):
    #: The time up to which the log was replayed; 0 if none was.
    replayed_to: Instant = Instant(0)
    warnings: tuple[str, ...] = ()


class _UnpackedLog(NamedTuple):
    pieces: list[LogPiece]
    #: It has their segments.
    folder: Path


async def read_spans(
    repository: Repository, backups: Sequence[Backup], bad: Collection[str] = ()
) -> list[LogSpan]:
    """The periods to which a database can be restored from these backups and its log.

    For ``bad``, see :func:`.bases_of`. Raises FailedPrecondition or OSError.
    """
    volume = database_volume(backups)
    if not volume:
        return []
    pieces = await (await LogRepository.below(repository, volume)).pieces()
    return log_pieces.spans(log_repository.bases_of(backups, volume, bad), pieces)


async def promised_backups(
    repository: Repository, backups: Sequence[Backup], now: Instant
) -> set[str]:
    """The IDs of those backups without which a second of the last week could not be restored.

    Raises FailedPrecondition or OSError.
    """
    promised: set[str] = set()
    for volume in sorted({database_volume([backup]) for backup in backups} - {""}):
        pieces = await (await LogRepository.below(repository, volume)).pieces()
        bases = log_repository.bases_of(backups, volume)
        promised |= log_pieces.promised_backups(bases, pieces, now)
    return promised


async def with_log_ends(repository: Repository, backups: Sequence[Backup]) -> list[ListedBackup]:
    """List backups, and add to each database's latest how far its saved log reaches."""
    latest = {database_volume([backup]): log_repository.base_of(backup) for backup in backups}
    ends = {}
    for volume, base in latest.items():
        if base:
            with suppress(FailedPrecondition):  # its restore says why
                pieces = await (await LogRepository.below(repository, volume)).pieces()
                if (end := log_pieces.end_of_chain(base, pieces)) > base.data_at:
                    ends[base.backup_id] = end
    return [replace(b.listed, log_until=ends.get(b.id, Instant(0))) for b in backups]


class LogRestore:
    """The part of one restore or verification that concerns the log.

    Methods raise SwarmletError or OSError.
    """

    def __init__(
        self,
        storage: VolumeStorage,
        runner: ProgramRunner,
        repository: Repository,
        request: FetchVolumes,
    ) -> None:
        self._storage = storage
        self._runner = runner
        self._repository = repository
        self._request = request
        self._database = request.database
        spec = request.backup
        is_backup_alone = request.installs and spec.is_without_log
        #: The moment that is asked for; 0 for a backup as it is.
        self._until = Instant(0) if is_backup_alone else spec.until or END_OF_LOG
        self._listed: tuple[LogRepository, list[LogPiece]] | None = None

    @property
    def has_moment(self) -> bool:
        return 0 < self._until < END_OF_LOG

    async def _log(self, volume: str) -> tuple[LogRepository, list[LogPiece]]:
        if self._listed is None:
            repository = await LogRepository.below(self._repository, volume)
            self._listed = repository, await repository.pieces()
        return self._listed

    def _bases(self, backups: Sequence[Backup], volume: str) -> list[LogBase]:
        bad = (*self._request.refuted, *self._request.damaged)
        return log_repository.bases_of(backups, volume, bad)

    async def backup_for_moment(self, name: str) -> str:
        """The ID of the latest backup of a volume from which the log reaches the moment."""
        own = [backup for backup in await self._repository.backups() if name in backup.names]
        volume = database_volume(own)
        if not volume:
            raise RequestRefused(f"no backup of volume {name} has a database's log")
        _, pieces = await self._log(volume)
        bases = self._bases(own, volume)
        if base := log_pieces.base_for(self._until, bases, pieces):
            return base.backup_id
        spans = log_pieces.spans(bases, pieces)
        earlier = [span for span in spans if span.start <= self._until]
        nearest = [*earlier[-_NAMED_SPANS:], *spans[len(earlier) :][:_NAMED_SPANS]]
        raise RequestRefused(
            f"the saved log does not reach {format_time(self._until)}; the nearest times that can "
            f"be restored are: {'; '.join(map(str, nearest)) or 'none'}"
        )

    async def choose_image(self, backup: Backup) -> None:
        """Find the image that can replay the log onto a backup, before that is downloaded."""
        if not log_repository.database_path(backup):
            return
        versions = BackupVersions(self._runner, self._repository, self._request, backup)
        await versions.require_service_opens()
        if not (self._until and self._database):
            return
        if self._database.image:
            self._database = await versions.reader(self._database)
        elif image := await versions.recorded_image():
            raise ImageNeeded(f"no service with the label {DATABASE.name} mounts the volume", image)

    async def bring_forward(self, backup: Backup, later: Sequence[Backup], work: Path) -> Recovered:
        """Replay the log onto a backup that is unpacked in ``work``, as far as was asked."""
        base = log_repository.base_of(backup)
        path = log_repository.database_path(backup)
        if base is None or volume_of(path) not in await files.in_own_thread(lambda: _volumes(work)):
            return Recovered()
        folder = DataFolder(work / volume_of(path) / "_data", path)
        await files.in_own_thread(folder.make_ordinary)
        if not self._until:
            return await self._without_asking_for_log(base, volume_of(path))
        database = self._database
        if database is None or not database.image:
            return self._without_log(f"no service with the label {DATABASE.name} mounts it")
        # A verification of an earlier backup needs no log that a later one replaces.
        end = later[0].data_at if later and not self._request.installs else self._until
        try:
            async with self._storage.work_folder() as scratch:
                unpacked = await self._unpack(base, volume_of(path), end, scratch)
                if unpacked.pieces:
                    await self._replay(database, folder, unpacked, scratch)
        except RequestRefused:
            raise
        except FailedPrecondition as exc:
            way = f"for the backup without later commits, use --backup {backup.id[:8]}"
            raise FailedPrecondition(f"{exc.message}; {way}") from exc
        if self.has_moment:
            return Recovered(self._until)
        reached = log_pieces.end_of_chain(base, unpacked.pieces)
        _, listed = await self._log(volume_of(path))
        if end == END_OF_LOG and log_pieces.later_than(base, listed)[-1:] != unpacked.pieces[-1:]:
            return self._at_gap(reached)
        return Recovered(reached) if unpacked.pieces else self._without_log("none of them is saved")

    async def _unpack(self, base: LogBase, volume: str, end: Instant, work: Path) -> _UnpackedLog:
        """Fetch the saved log from a backup up to a time, or up to its first lost part."""
        repository, listed = await self._log(volume)
        chain = log_pieces.chain_from(base, listed)
        needed = log_pieces.up_to(chain, end) or chain
        try:
            return _UnpackedLog(needed, await repository.unpack(needed, work / "all"))
        except files.ProgramFailed as exc:
            if not self._request.installs:
                raise  # a verification is there to find that
            own = [piece for piece in listed if piece.series == base.series]
            lost = await repository.trace_failure(exc, own, self._storage.work_folder)
        # Else the only way out would be the backup alone, without up to a day of commits.
        await files.remove(work / "all")
        chain = log_pieces.chain_from(base, [piece for piece in own if piece.id not in lost])
        needed = log_pieces.up_to(chain, end) or chain
        if self.has_moment and not log_pieces.up_to(chain, end):
            way = f"--backup {base.backup_id[:8]}"
            for span in log_pieces.spans([base], chain):
                way = f"--at '{format_time(span.end)}'"
            raise RequestRefused(
                f"the store has lost a part of the database's log; for all before it, use {way}"
            )
        return _UnpackedLog(needed, await repository.unpack(needed, work / "whole"))

    async def _replay(
        self, database: DatabaseAccess, folder: DataFolder, log: _UnpackedLog, work: Path
    ) -> None:
        name = replay.container_name(f"{self._request.attempt}-{self._request.names[0]}")
        run = replay.Replay(self._runner, database, folder, work, name)
        moment = self._until if self.has_moment else None
        async with files.keeping_reserve(work):
            shortfall = await run.run(log.folder, moment)
        if shortfall:
            raise FailedPrecondition(shortfall)

    async def _without_asking_for_log(self, base: LogBase, volume: str) -> Recovered:
        """Warn that restoring a named backup leaves out later commits, which ``--at`` would get."""
        with suppress(FailedPrecondition):  # a backup is named when its log cannot be read
            _, pieces = await self._log(volume)
            bases = self._bases(await self._repository.backups(), volume)
            own = (each for each in bases if each.backup_id == base.backup_id)
            reaches = filter(None, (log_pieces.reach_of(each, bases, pieces) for each in own))
            for span in filter(None, map(log_pieces.whole_seconds, reaches)):
                way = f"use --at '{format_time(span.end)}' in place of --backup"
                return Recovered(warnings=(f"for the commits since that backup, {way}",))
        return Recovered()

    def _without_log(self, reason: str) -> Recovered:
        if self.has_moment:
            raise RequestRefused(
                f"the database's log cannot be replayed without its image: {reason}; deploy that "
                "first, if need be with no replica"
            )
        return Recovered(warnings=(f"any commits since that backup are left out: {reason}",))

    def _at_gap(self, reached: Instant) -> Recovered:
        text = f"the database's log has a gap after {format_time(reached)}"
        if not self._request.installs:
            raise FailedPrecondition(text)
        return Recovered(reached, (f"{text}, so later commits are missing",))


def _volumes(work: Path) -> list[str]:
    """The volumes that are unpacked in a folder. A link would lead out of it."""
    root = work.resolve()
    folders = (entry / "_data" for entry in root.iterdir())
    return [path.parent.name for path in folders if path.resolve() == path and path.is_dir()]
