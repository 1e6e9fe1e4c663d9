"""The requests that this node's proxy has logged: in memory at first, then in the node's archive.

Each service's log consists of parts, which are read like the logs of tasks.
"""

import secrets
from contextlib import closing
from functools import partial
from typing import Final

import trio

from swarmlet.agent.logs.files import ArchivedLog, LogFileWriter
from swarmlet.agent.logs.keeper import LogKeeper
from swarmlet.features.logs.merge import Batches
from swarmlet.features.logs.task_log import TaskLog
from swarmlet.model.logs.lines import (
    ENTRY_OVERHEAD,
    REQUESTS,
    STDOUT,
    GapReason,
    LogEntry,
    LogFilter,
    LogGap,
    LogOrigin,
    log_time,
)
from swarmlet.runtime import log
from swarmlet.runtime.clock import WallClock
from swarmlet.runtime.pacing import run_step
from swarmlet.runtime.wakeup import Wakeup

#: Lines are archived after these seconds, or when those of all services have these bytes.
ARCHIVE_AFTER: Final = 900.0
MEMORY: Final = 4 << 20
#: The lines of a block in the archive, and of a batch for a reader.
_BATCH: Final = 400


class RequestPart:
    """Lines of one service, in the order of time. It grows until ``is_closed``."""

    def __init__(self, origin: LogOrigin) -> None:
        self.origin = origin
        self.entries: list[LogEntry] = []
        self.is_closed = False
        self.changed = Wakeup()


class PartReading(TaskLog):
    """One client's reading of a part that was in memory when it began."""

    def __init__(self, part: RequestPart, selection: LogFilter) -> None:
        super().__init__(part.origin, selection, None)
        self._part = part
        self._position = 0

    async def earlier_lines(self) -> Batches:
        end = len(self._part.entries)
        while self._position < end:
            batch = self._part.entries[self._position : min(end, self._position + _BATCH)]
            self._position += len(batch)
            yield await run_step(partial(self._filter.apply, batch))

    async def later_lines(self) -> Batches:
        while (is_behind := self._position < len(self._part.entries)) or not self._part.is_closed:
            if not is_behind:
                await self._part.changed.wait()
            async for batch in self.earlier_lines():
                yield batch


class RequestLog:
    """``parts`` are those that are not in the archive yet, by the IDs of their origins."""

    def __init__(self, keeper: LogKeeper, now: WallClock) -> None:
        self.parts: dict[str, RequestPart] = {}
        self._keeper = keeper
        self._now = now
        self._open: dict[str, RequestPart] = {}
        self._size = 0
        self._changed = Wakeup()

    def add(self, service_id: str, name: str, time: int, text: str) -> None:
        """Add a line. A ``time`` of 0 means now."""
        if (part := self._open.get(service_id)) is None:
            ident = secrets.token_hex(12)
            origin = LogOrigin(
                task_id=ident, service_id=service_id + REQUESTS, service_name=name + REQUESTS
            )
            part = self.parts[ident] = self._open[service_id] = RequestPart(origin)
            self._keeper.container_added.notify()
        # HAProxy's threads each read the clock before they write.
        stamp = max(log_time(time or self._now()), part.entries[-1].time if part.entries else b"")
        part.entries.append(LogEntry(stamp, STDOUT, f"{text}\n".encode(), part.origin.task_id))
        part.changed.notify()
        self._size += len(text) + ENTRY_OVERHEAD
        self._changed.notify()

    async def run(self) -> None:
        """Move the parts to the archive when they are due, and when the daemon stops."""
        try:
            while True:
                while not self.parts:
                    await self._changed.wait()
                with trio.move_on_after(ARCHIVE_AFTER):
                    while self._size < MEMORY:
                        await self._changed.wait()
                await self._archive_all()
        finally:
            with trio.move_on_after(2, shield=True):
                await self._archive_all()

    async def _archive_all(self) -> None:
        self._open, self._size, archive = {}, 0, self._keeper.archive
        for ident, part in list(self.parts.items()):
            part.is_closed = True
            part.changed.notify()
            reason = GapReason.DISK_FULL
            try:
                await self._keeper.require_room()
                await archive.add(*await trio.to_thread.run_sync(self._write, part))
            except OSError as exc:
                log.warning("log-not-archived", task=ident, reason=exc.strerror)
                first, last = part.entries[0].time, part.entries[-1].time
                await archive.record_gaps(
                    [LogGap(origin=part.origin, reason=reason, first=first, last=last)]
                )
            del self.parts[ident]

    def _write(self, part: RequestPart) -> tuple[ArchivedLog, int]:
        with closing(
            LogFileWriter(self._keeper.archive.path(part.origin.task_id), 4 * MEMORY)
        ) as writer:
            for start in range(0, len(part.entries), _BATCH):
                writer.append(part.entries[start : start + _BATCH])
            return writer.commit(ArchivedLog(origin=part.origin, ended_at=self._now()))
