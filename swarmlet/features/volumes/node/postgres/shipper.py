"""Saves a database's log beside its backups, twice a minute, from the files that it writes anyway.

Nothing here holds the database back. If the store is silent for so long that the database removes
a segment first, the log has a gap, and the leader learns that a new backup is needed.
"""

import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres import log_repository
from swarmlet.features.volumes.node.postgres.folder import LOG, DataFolder, Directory
from swarmlet.features.volumes.node.postgres.log_repository import LogRepository
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import log_pieces, wal
from swarmlet.model.volumes.databases import DatabaseOrder, LogPlace, volume_of
from swarmlet.model.volumes.log_pieces import LogBase, LogPiece
from swarmlet.runtime import clock, log
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between two pieces; and for a log that does not change, to show that it is still saved.
PERIOD: Final = 30.0
_IDLE_PERIOD: Final = 600.0

#: Seconds after which the log counts as overdue, and before a failed piece is tried again.
_OVERDUE: Final = 90.0
_RETRY: Final = 10.0

#: Seconds between two checks of what the store still has, and two removals of expired pieces.
_CHECK_EVERY: Final = 300.0
_TIDY_EVERY: Final = 3600.0

#: A piece replaces the one before it until it has so many bytes, and never has more than the limit.
#: Otherwise a restore would read thousands of snapshots.
_FULL_PIECE: Final = 128 << 20
_MAX_PIECE: Final = 256 << 20

_FAILURES: Final = (SwarmletError, OSError, msgspec.DecodeError)


class _Store(NamedTuple):
    """A cached listing of a database's backups and of the saved parts of its log."""

    repository: LogRepository
    place: tuple[str, str]
    bases: list[LogBase]
    pieces: list[LogPiece]
    #: The list of backups is known to lack none.
    is_whole: bool


class _Spooled(NamedTuple):
    piece: LogPiece
    #: How far the last segment is written.
    length: int
    size: int
    is_behind: bool


class LogShipper:
    """Saves a database's write-ahead log to its backup repository, piece by piece.

    ``order`` gives the leader's present order. ``on_change`` is called when an attribute has
    changed.
    """

    def __init__(
        self,
        storage: VolumeStorage,
        folder: Callable[[], Awaitable[DataFolder]],
        order: Callable[[], DatabaseOrder],
        on_change: Callable[[], None],
    ) -> None:
        self._storage = storage
        self._folder = folder
        self._order = order
        self._on_change = on_change
        self._wakeup = Wakeup()
        self._rounds = Wakeup()
        self._store: _Store | None = None
        #: The last piece that was saved, while the next one is to replace it.
        self._open: _Spooled | None = None
        self._failure = ""
        self._began_at = trio.current_time()
        #: When the last round began that has succeeded, and the last one that has ended at all.
        self._succeeded_at = -math.inf
        self._tried_at = -math.inf
        self._saved_at = -math.inf
        self._asked_at = -math.inf
        self._checked_at = -math.inf
        self._tidied_at = -math.inf
        self.unreached_backup = ""
        self.has_gone_back = False

    @property
    def error(self) -> str | None:
        """Why the log is overdue; None until that is known."""
        if trio.current_time() - max(self._succeeded_at, self._began_at) > _OVERDUE:
            return self._failure or "the store is slow, or does not answer"
        return "" if self._succeeded_at >= self._began_at else None

    def wake(self) -> None:
        self._wakeup.set()

    async def ship_now(self) -> None:
        """Save all commits up to now. Raises FailedPrecondition."""
        asked_at = self._asked_at = trio.current_time()
        self._wakeup.set()
        while self._tried_at < asked_at:
            await self._rounds.wait()
        if self._succeeded_at < asked_at:
            raise FailedPrecondition(self._failure or "the log is not saved")

    async def run(self) -> None:
        while True:
            began_at = trio.current_time()
            self._wakeup.clear()
            if self._order().log_place is None:
                self._began_at = began_at
                self._end_round(began_at)
                await self._wakeup.wait()
                self._began_at = trio.current_time()
                continue
            try:
                async with self._storage.work_folder() as spool:
                    await self._ship_regularly(spool)
            except _FAILURES as exc:
                self._failure = exc.message if isinstance(exc, SwarmletError) else str(exc)
                log.warning("database-log-not-saved", path=self._order().path, reason=self._failure)
                self._end_round(trio.current_time())
                await self._wakeup.wait_until(trio.current_time() + _RETRY)
            finally:
                self._store = None
                self._open = None

    def _end_round(self, began_at: float) -> None:
        self._tried_at = began_at
        self._rounds.notify()
        self._on_change()

    async def _ship_regularly(self, spool: Path) -> None:
        while place := self._order().log_place:
            began_at = trio.current_time()
            self._wakeup.clear()
            store = self._store
            if store is None or store.place != (place.repository, place.backup_id):
                store = self._store = await self._list(place)
                self._open = None  # the next piece names the new backup, and expires with it
            while await self._ship(store, spool, place):
                pass
            self._succeeded_at = began_at
            self._failure = ""
            self._end_round(began_at)
            if began_at - self._checked_at > _CHECK_EVERY:
                await self._check(store, place)
            await self._wakeup.wait_until(began_at + PERIOD)

    async def _list(self, place: LogPlace) -> _Store:
        backups = Repository(place.repository, place.secret, await self._storage.restic_cache())
        backups.lost_hosts = place.lost_hosts
        await backups.open_known(place.repository_id)
        listed = await backups.backups()
        is_whole = not backups.unreadable and any(b.id == place.backup_id for b in listed)
        volume = volume_of(self._order().path)
        repository = await LogRepository.below(backups, volume)
        await repository.create()
        return _Store(
            repository=repository,
            place=(place.repository, place.backup_id),
            bases=log_repository.bases_of(listed, volume),
            pieces=await repository.pieces(),
            is_whole=is_whole,
        )

    async def _ship(self, store: _Store, spool: Path, place: LogPlace) -> bool:
        """Save the new part of the write-ahead log, if any. Returns whether more is left."""
        folder = await self._folder()
        last = await files.in_own_thread(folder.last_segment)
        series = last.series(self._order().series)
        _require_latest_history(store.bases, series)
        own = [piece for piece in store.pieces if piece.series == series]
        self.has_gone_back = await files.in_own_thread(partial(_has_gone_back, folder, own))
        if self.has_gone_back:
            return False  # two histories in one series could not be told apart
        base = next((b for b in store.bases if b.backup_id == place.backup_id), None)
        base = base if base and base.series == series else None
        earlier = self._open if self._open and self._open.piece.series == series else None
        starts = [earlier.piece.last] if earlier else log_pieces.resume_points(base, own)
        blank = LogPiece("", series, "", "", clock.wall_clock(), backup_id=place.backup_id)
        async with files.keeping_reserve(spool):
            fill = partial(
                _fill_spool, folder, spool / log_repository.FOLDER, starts, earlier, blank
            )
            spooled = await files.in_own_thread(fill)
        if earlier is None or self._has_news(spooled, earlier):
            piece = await store.repository.save(
                spooled.piece, earlier.piece.id if earlier else "", spool
            )
            store.pieces.append(piece)
            self._saved_at = trio.current_time()
            is_full = spooled.is_behind or (
                spooled.size >= _FULL_PIECE and piece.first != piece.last
            )
            self._open = None if is_full else spooled._replace(piece=piece)
        if not spooled.is_behind:
            is_reached = base is not None and not log_pieces.has_gap(base, store.pieces)
            self.unreached_backup = "" if is_reached else place.backup_id
        return spooled.is_behind

    def _has_news(self, spooled: _Spooled, earlier: _Spooled) -> bool:
        if (spooled.piece.last, spooled.length) != (earlier.piece.last, earlier.length):
            return True
        is_asked = self._asked_at > self._succeeded_at
        return is_asked or trio.current_time() - self._saved_at > _IDLE_PERIOD

    async def _check(self, known: _Store, place: LogPlace) -> None:
        """Find the saved parts of the log that the repository has lost.

        The next round saves them again, or notices a gap.
        """
        is_first = self._checked_at == -math.inf
        self._checked_at = trio.current_time()
        # restic may have named a new piece by the start of its ID, so each is known by its time.
        saved = {piece.at for piece in log_pieces.without_superseded(known.pieces)}
        store = known if is_first else await self._list(place)
        damaged: set[str] = set()
        try:
            damaged = await store.repository.damaged(store.pieces, self._storage.work_folder)
            await self._remove_needless(store, damaged)
        except _FAILURES as exc:  # a lost node's lock may be in the way, and the log is saved
            log.warning("database-log-not-tidied", path=self._order().path, reason=str(exc))
        whole = [piece for piece in store.pieces if piece.id not in damaged]
        self._store = store._replace(pieces=whole)
        if not saved <= {piece.at for piece in whole}:
            self._open = None  # else the next piece would begin behind what is lost
            self._wakeup.set()

    async def _remove_needless(self, store: _Store, damaged: set[str]) -> None:
        """Remove damaged snapshots of the log, and once an hour the expired ones."""
        needless = set(damaged)
        if self._checked_at - self._tidied_at > _TIDY_EVERY:
            self._tidied_at = self._checked_at
            # With the superseded pieces gone, one lost file would cost all that this one has.
            self._open = None
            if store.is_whole:  # else the log of a backup that is merely not listed would go
                needless |= log_pieces.expired(store.bases, store.pieces, clock.wall_clock())
        await store.repository.remove(needless)
        store.pieces[:] = (piece for piece in store.pieces if piece.id not in needless)


def _require_latest_history(bases: list[LogBase], series: str) -> None:
    """Raise FailedPrecondition if the database has been replaced, as by a recovery elsewhere."""
    if any(base.series == series for base in bases) and bases[-1].series != series:
        raise FailedPrecondition(
            "another database has taken over this volume's backups, last at "
            f"{clock.format_time(bases[-1].data_at)}, as after a recovery on other machines; "
            "switch off the one that is outdated, and make a backup of the other"
        )


def _has_gone_back(folder: DataFolder, pieces: list[LogPiece]) -> bool:
    """Whether a database lacks log that is saved, as when somebody has put older files back."""
    if not pieces:
        return False
    saved = log_pieces.without_superseded(pieces)[-1]
    last = folder.last_segment().name
    if saved.last > last:
        return True
    if wal.timeline_of(saved.last) != wal.timeline_of(last):
        return False  # after a failover, the former node may have saved more of its own timeline
    # A quiet database stays in one segment for days, so the names alone would not show it.
    with suppress(FileNotFoundError), folder.opened(LOG) as source:
        return not wal.continues(source.read(saved.last), saved.fingerprint)
    return False


def _fill_spool(
    folder: DataFolder, spool: Path, starts: list[str], earlier: _Spooled | None, blank: LogPiece
) -> _Spooled:
    """Copy the WAL segments to save next, from the first of ``starts`` that still exists."""
    spool.mkdir(exist_ok=True)
    kept = [n for n in os.listdir(spool) if earlier and n < earlier.piece.last]  # noqa: PTH208
    kept = list(filter(wal.SEGMENT.fullmatch, kept))
    for path in spool.iterdir():
        if path.name not in kept:
            path.unlink()
    with folder.opened(LOG) as source:
        present = list(filter(wal.SEGMENT.fullmatch, source.written_segments()))
        if earlier and earlier.piece.last not in present:
            raise FailedPrecondition("the database has removed log that was not saved yet")
        names = log_pieces.segments_from(starts, present)
        size = source.status(names[0]).st_size
        taken = names[: max(_MAX_PIECE // size, 2)]
        length = 0
        for name in taken:
            trio.from_thread.check_cancelled()
            length = _copy_segment(source, name, spool / name)
        for name in filter(wal.HISTORY.fullmatch, source.names()):
            (spool / name).write_bytes(source.read(name))
        piece = blank._replace(
            first=earlier.piece.first if earlier else min(taken, key=wal.place_of),
            last=taken[-1],
            branched_at=_branched_at(source, taken[-1]),
            fingerprint=wal.fingerprint(taken[-1], (spool / taken[-1]).read_bytes()),
        )
        if taken != names:  # it has the commits up to the last write to its last segment
            piece = piece._replace(at=Instant(source.status(taken[-1]).st_mtime_ns - SECOND))
    return _Spooled(piece, length, size * (len(kept) + len(taken)), is_behind=taken != names)


def _copy_segment(source: Directory, name: str, target: Path) -> int:
    """Copy what is written of a segment, and return its length."""
    length = wal.end_of(name, source.read(name)).length
    # A second time: the first read may have met a page before its end, and then the next page.
    data = source.read(name)
    # Afterwards: PostgreSQL renames a segment before it writes another into its file.
    source.status(name)
    with target.open("wb") as file:
        file.write(data[:length])
        file.truncate(len(data))
    return length


def _branched_at(source: Directory, segment: str) -> Instant:
    with suppress(FileNotFoundError):
        return Instant(source.status(f"{wal.timeline_of(segment)}.history").st_mtime_ns)
    return Instant(0)
