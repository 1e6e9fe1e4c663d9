"""The folder with the logs of this node's ended tasks: its index, its limits, and its losses."""

import errno
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.agent.core.log_eviction import LogFootprint, choose_evictions
from swarmlet.agent.logs import files
from swarmlet.agent.logs.files import ArchivedLog
from swarmlet.model.logs.lines import GapReason, LogGap, log_time
from swarmlet.model.logs.settings import LogSettings
from swarmlet.runtime import checkpoints, durable, log
from swarmlet.runtime.clock import SECOND, WallClock
from swarmlet.runtime.pacing import compute
from swarmlet.runtime.wakeup import Wakeup

#: The most logs on a node, whose index is in memory. Each takes at least this part of the limit.
MAX_LOGS: Final = 20_000

#: Logs leave this much of their disk free: a tenth, and at most these bytes.
MAX_RESERVE: Final = 1 << 30

#: Seconds between two checks of the ages of logs and of the free space, while there are logs.
CHECK_INTERVAL: Final = 60.0

#: How many spans of deleted logs are recorded, and for how long in nanoseconds.
MAX_GAPS: Final = 2000
GAP_LIFETIME: Final = 90 * 86_400 * SECOND

_GAPS_FILE: Final = "deleted"
_DISK_BLOCK: Final = 4096


class _GapsFile(msgspec.Struct):
    format: int
    gaps: list[LogGap]


class LogArchive:
    """The archived logs by task ID, and the time spans of the deleted ones.

    ``has_container``: whether a task's log is still in the engine, so that no line is lost yet.
    """

    def __init__(
        self, directory: Path, has_container: Callable[[str], bool], *, clock: WallClock
    ) -> None:
        self.settings = LogSettings()
        self.logs: dict[str, ArchivedLog] = {}
        self.loaded = trio.Event()
        self._directory = directory
        self._has_container = has_container
        self._clock = clock
        self._sizes: dict[str, int] = {}
        #: When each task ended, in trio's time, so that a jump of the clock changes no log's age.
        self._ended_at: dict[str, float] = {}
        self._gaps: dict[tuple[str, str, GapReason], LogGap] = {}
        self._has_unsaved_gaps = False
        self._lock = trio.Lock()
        self._changed = Wakeup()

    @property
    def gaps(self) -> list[LogGap]:
        """The spans of deleted logs, one for each service and reason."""
        return list(self._gaps.values())

    @property
    def size(self) -> int:
        """The bytes that the logs take on disk."""
        return sum(self._sizes.values())

    def path(self, task_id: str) -> Path:
        return self._directory / (task_id + files.SUFFIX)

    def configure(self, settings: LogSettings) -> None:
        """Set the limits, which then apply to the existing logs too."""
        if settings != self.settings:
            self.settings = settings
            self._changed.set()

    async def run(self) -> None:
        """Read the index, then delete logs that exceed the limits, until cancelled."""
        if await trio.Path(self._directory).is_dir():
            logs, gaps = await compute(self._scan, is_long=True)
            for record, size in logs:
                self._index(record, size)
            self._merge_gaps(gaps)
            self._has_unsaved_gaps = False
        self.loaded.set()
        while True:
            self._changed.clear()
            if self.logs or self._has_unsaved_gaps:
                await self._expire()
                await self.make_room()
            if self.logs or self._has_unsaved_gaps:
                interval = min(CHECK_INTERVAL, max(self.settings.retention / SECOND / 4, 1))
                await self._changed.wait_until(trio.current_time() + interval)
            else:
                await self._changed.wait()

    def _scan(self) -> tuple[list[tuple[ArchivedLog, int]], list[LogGap]]:
        """Read all records. Deletes files that are unfinished or damaged."""
        logs = []
        gaps = []
        paths = []
        with suppress(OSError):
            paths = sorted(self._directory.iterdir())
        for path in paths:
            checkpoints.checkpoint()
            try:
                if path.name == _GAPS_FILE:
                    gaps = msgspec.msgpack.decode(path.read_bytes(), type=_GapsFile).gaps
                elif path.suffix == files.SUFFIX:
                    logs.append((files.read_record(path), path.stat().st_size))
                elif path.suffix == durable.TEMPORARY:
                    path.unlink()
            except (OSError, msgspec.DecodeError, UnicodeDecodeError) as exc:
                log.warning("archived-log-unreadable", path=str(path), reason=str(exc))
                if getattr(exc, "errno", None) == errno.EBADMSG:
                    _unlink([path])
        return logs, gaps

    def _index(self, record: ArchivedLog, size: int) -> None:
        self.logs[record.origin.task_id] = record
        self._sizes[record.origin.task_id] = -(-size // _DISK_BLOCK) * _DISK_BLOCK
        age = max(self._clock() - record.ended_at, 0) / SECOND
        self._ended_at[record.origin.task_id] = trio.current_time() - age

    async def add(self, record: ArchivedLog, size: int) -> None:
        """Enter a committed file, and delete logs until the limits hold, possibly this one."""
        if not self.logs:
            self._changed.set()
        self._index(record, size)
        if not self.settings.retention:  # it was changed while the file was written
            await self._expire()
        await self.make_room()

    async def record_gaps(self, gaps: Iterable[LogGap]) -> None:
        """Record that lines are lost."""
        async with self._lock:
            self._merge_gaps(gaps)
            await self._save_gaps()

    def _merge_gaps(self, gaps: Iterable[LogGap]) -> None:
        for gap in gaps:
            key = gap.origin.service_id, gap.origin.stack, gap.reason
            old = self._gaps.get(key)
            merged = replace(
                gap,
                origin=replace(gap.origin, task_id="", slot="", details=b""),
                first=min(gap.first, old.first) if old else gap.first,
                last=max(gap.last, old.last) if old else gap.last,
            )
            if merged != old:
                self._gaps[key] = merged
                self._has_unsaved_gaps = True

    async def _save_gaps(self) -> None:
        if not self._has_unsaved_gaps:
            return
        oldest = log_time(self._clock() - self.settings.retention - GAP_LIFETIME)
        by_age = sorted(self._gaps.items(), key=lambda item: item[1].last)
        self._gaps = {key: gap for key, gap in by_age[-MAX_GAPS:] if gap.last >= oldest}
        data = msgspec.msgpack.encode(_GapsFile(1, self.gaps))
        try:
            await trio.to_thread.run_sync(self._write_gaps, data)
            self._has_unsaved_gaps = False
        except OSError as exc:
            log.info("deleted-logs-not-recorded", reason=exc.strerror)
            if not self.logs:
                self._changed.notify()  # the timer retries the write

    def _write_gaps(self, data: bytes) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        durable.replace_file(self._directory / _GAPS_FILE, data)

    async def _expire(self) -> None:
        async with self._lock:
            retention = self.settings.retention
            oldest = trio.current_time() - retention / SECOND
            expired = [i for i, ended_at in self._ended_at.items() if ended_at <= oldest]
            await self._delete(expired, GapReason.EXPIRED if retention else GapReason.NOT_KEPT)

    async def make_room(self) -> bool:
        """Delete logs until the node's limit holds and the disk has its reserve.

        Returns False if the disk lacks the reserve even without logs.
        """
        async with self._lock:
            limit = self.settings.node_size
            if self.size > limit or len(self.logs) > MAX_LOGS:
                await self._evict(limit)
            lacking = await trio.to_thread.run_sync(self.lacking_space)
            if lacking > 0 and self.logs:
                chosen = await self._choose_logs_to_evict(lacking, 0)
                await self._delete(chosen, GapReason.DISK_FULL)
                lacking = await trio.to_thread.run_sync(self.lacking_space)
            return lacking <= 0

    async def _evict(self, limit: int) -> None:
        """Delete logs for the limit of bytes, then for the limit of files."""
        chosen = await self._choose_logs_to_evict(self.size - limit, 0)
        await self._delete(chosen, GapReason.EVICTED)
        if len(self.logs) > MAX_LOGS:  # a hundredth more, so that not each new log needs a choice
            excess = len(self.logs) - MAX_LOGS + MAX_LOGS // 100
            chosen = await self._choose_logs_to_evict(excess, 1)
            await self._delete(chosen, GapReason.EVICTED)

    async def _choose_logs_to_evict(self, excess: int, fixed_size: int) -> list[str]:
        if excess <= 0:
            return []
        logs = dict(self.logs)
        sizes = dict(self._sizes)

        def footprint(task_id: str) -> LogFootprint:
            checkpoints.checkpoint()
            record = logs[task_id]
            size = fixed_size or sizes[task_id]
            return LogFootprint(record.ended_at, task_id, record.origin.service_name, size)

        is_long = len(logs) > 1000
        return await compute(
            lambda: choose_evictions(map(footprint, logs), excess), is_long=is_long
        )

    def lacking_space(self) -> int:
        """The bytes by which the disk's free space is below the reserve. Blocks."""
        try:
            disk = os.statvfs(
                self._directory if self._directory.exists() else self._directory.parent
            )
        except OSError:
            return -MAX_RESERVE  # the next write reports the cause
        return min(disk.f_blocks * disk.f_frsize // 10, MAX_RESERVE) - disk.f_bavail * disk.f_frsize

    async def _delete(self, task_ids: list[str], reason: GapReason) -> None:
        for task_id in task_ids:
            record = self.logs.pop(task_id)
            del self._sizes[task_id], self._ended_at[task_id]
            if self._has_container(task_id):
                continue  # its lines can still be read from the engine
            if spans := _time_spans(record):
                first = min(span[0] for span in spans)
                last = max(span[1] for span in spans)
                gap = LogGap(origin=record.origin, reason=reason, first=first, last=last)
                self._merge_gaps([gap])
        await self._save_gaps()  # first, so that a crash loses no log without a trace
        if task_ids:
            await trio.to_thread.run_sync(_unlink, [self.path(task_id) for task_id in task_ids])
            await self._save_gaps()  # a full disk may have room now


def _time_spans(record: ArchivedLog) -> list[tuple[bytes, bytes]]:
    """The time spans in which a task wrote lines, including the gaps in its archived log."""
    spans = [(gap.first, gap.last) for gap in record.gaps]
    return [*spans, (record.first, record.last)] if record.lines else spans


def _unlink(paths: Iterable[Path]) -> None:
    for path in paths:
        try:
            path.unlink(missing_ok=True)
        except OSError as exc:
            log.warning("archived-log-not-deleted", path=str(path), reason=exc.strerror)
