"""Saves a database's log beside its backups, each minute, from the files that it writes anyway.

Nothing here holds the database back. If the store is silent for so long that the database removes
a segment first, the log has a gap, and the leader learns that a new backup is needed.
"""

import math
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
from swarmlet.features.volumes.node.postgres.folder import LOG, DataFolder
from swarmlet.features.volumes.node.postgres.log_repository import LogRepository
from swarmlet.features.volumes.node.postgres.spool import Spooled, add, fill
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import log_pieces, wal
from swarmlet.model.volumes.databases import DatabaseOrder, LogPlace, volume_of
from swarmlet.model.volumes.log_pieces import OVERDUE, LogBase, LogPiece
from swarmlet.runtime import clock, log
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between two pieces: as many as leave time to save one within the promised minute. And
#: for a log that does not change, to show that it is still saved.
PERIOD: Final = 50.0
_IDLE_PERIOD: Final = 600.0

#: Seconds before a failed piece is tried again.
_RETRY: Final = 10.0

#: Seconds between two checks of what the store still has, and two removals of expired pieces.
_CHECK_EVERY: Final = 900.0
_TIDY_EVERY: Final = 3600.0

#: A piece replaces the one before it until it has so many bytes. Otherwise a restore would read
#: thousands of snapshots.
_FULL_PIECE: Final = 128 << 20

#: restic reads a piece of up to so many bytes anew, which spares the store a listing.
_SMALL_PIECE: Final = 32 << 20

_FAILURES: Final = (SwarmletError, OSError, msgspec.DecodeError)


class _Store(NamedTuple):
    """A cached listing of a database's backups and of the saved parts of its log."""

    backups: Repository
    repository: LogRepository
    place: LogPlace
    bases: list[LogBase]
    pieces: list[LogPiece]
    #: The list of backups is known to lack none.
    is_whole: bool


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
        self._open: Spooled | None = None
        #: That piece is to be final as soon as it can.
        self._is_closing = False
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
        #: The latest backup and the saved log have all commits before this time; 0 if unknown.
        self.saved_until = Instant(0)

    @property
    def error(self) -> str | None:
        """Why the log is overdue; None until that is known."""
        if trio.current_time() - max(self._succeeded_at, self._began_at) > OVERDUE / SECOND:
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
            if store is None or _start_of(store.place) != _start_of(place):
                store = self._store = await self._open_store(place)
                self._open = None  # the next piece names the new backup, and expires with it
            while await self._ship(store, spool, place):
                pass
            self._succeeded_at = began_at
            self._failure = ""
            self._end_round(began_at)
            if began_at - self._checked_at > _CHECK_EVERY:
                await self._check(store, place)
            await self._wakeup.wait_until(began_at + PERIOD)

    async def _open_store(self, place: LogPlace) -> _Store:
        backups = Repository(place.repository, place.secret, await self._storage.restic_cache())
        backups = backups.with_known_layout()
        backups.lost_hosts = place.lost_hosts
        await backups.open_known(place.repository_id)
        repository = await LogRepository.below(backups, volume_of(self._order().path))
        await repository.create()
        return await self._list(backups, repository, place)

    async def _list(
        self, backups: Repository, repository: LogRepository, place: LogPlace
    ) -> _Store:
        listed = await backups.backups()
        return _Store(
            backups=backups,
            repository=repository,
            place=place,
            bases=log_repository.bases_of(listed, volume_of(self._order().path)),
            pieces=await repository.pieces(),
            is_whole=not backups.unreadable and any(b.id == place.backup_id for b in listed),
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
        now = clock.wall_clock()
        blank = LogPiece("", series, "", "", now, backup_id=place.backup_id)
        target = spool / log_repository.FOLDER
        spooled = None
        async with files.keeping_reserve(spool):
            if earlier and place.takes_additions:
                spooled = await files.in_own_thread(partial(add, folder, target, earlier, now))
            if spooled is None:
                work = partial(fill, folder, target, starts, earlier, blank)
                spooled = await files.in_own_thread(work)
        if earlier is None or self._has_news(spooled, earlier):
            parent = earlier.piece.id if earlier and spooled.size > _SMALL_PIECE else ""
            piece = await store.repository.save(spooled.piece, parent, spool)
            store.pieces.append(piece)
            self._saved_at = trio.current_time()
            self._open = None if self._is_final(spooled) else spooled._replace(piece=piece)
            self._is_closing = self._is_closing and self._open is not None
        self._note_reach(store, base, spooled)
        return spooled.is_behind

    def _note_reach(self, store: _Store, base: LogBase | None, spooled: Spooled) -> None:
        is_reached = base is not None and not log_pieces.has_gap(base, store.pieces)
        if is_reached:
            self.saved_until = spooled.piece.at  # also if it had nothing new, and was not saved
        elif base:
            self.saved_until = log_pieces.end_of_chain(base, store.pieces)
        else:
            self.saved_until = Instant(0)
        if not spooled.is_behind:
            self.unreached_backup = "" if is_reached else spooled.piece.backup_id

    def _is_final(self, spooled: Spooled) -> bool:
        """Whether a piece is to stay, so that the next one begins with its last segment."""
        piece = spooled.piece
        if spooled.is_behind:
            return True
        # The next one would replace a single segment anyway. And each addition that stays would
        # be a file of its own in the store.
        if piece.first == piece.last or piece.segments_at:
            return False
        return spooled.size >= _FULL_PIECE or self._is_closing

    def _has_news(self, spooled: Spooled, earlier: Spooled) -> bool:
        # Not by the length alone: a slow writer may fill its record after a later one.
        if (spooled.piece.last, spooled.checksum) != (earlier.piece.last, earlier.checksum):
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
        if is_first:
            store = known
        elif place == known.place:
            store = await self._list(known.backups, known.repository, place)
        else:
            store = await self._open_store(place)  # with the new secret, or the lost machines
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
            self._is_closing = True
            if store.is_whole:  # else the log of a backup that is merely not listed would go
                needless |= log_pieces.expired(store.bases, store.pieces, clock.wall_clock())
        await store.repository.remove(needless)
        store.pieces[:] = (piece for piece in store.pieces if piece.id not in needless)


def _start_of(place: LogPlace) -> tuple[str, str]:
    """The backup that the log is to follow, with its repository."""
    return place.repository, place.backup_id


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
