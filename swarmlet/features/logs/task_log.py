"""Reads the selected lines of one task, from its container or else from its node's archive.

The generators hold connections while they yield, so each caller closes them explicitly.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.agent.logs import files
from swarmlet.agent.logs.archive import LogArchive
from swarmlet.agent.logs.container_log import ContainerLog
from swarmlet.engine.core.log_stream import MAX_ENTRY, LineJoiner, LogCursor
from swarmlet.errors import EngineError, NotFound, SwarmletError
from swarmlet.features.logs.merge import BY_TIME, Batches, LastLines
from swarmlet.model.logs.lines import (
    BEGINNING,
    END,
    GapReason,
    LogEntry,
    LogFilter,
    LogGap,
    LogOrigin,
    LogTime,
    instant_of,
    log_time,
)
from swarmlet.runtime.clock import Seconds
from swarmlet.runtime.pacing import run_step

#: Seconds before a followed log is reopened.
RETRY: Final = Seconds(1.0)

#: The bytes of a task's last matching lines that are kept in memory. More need a second pass.
TAIL_BUFFER: Final = 256 * 1024

#: The statuses of an engine for a container that is being removed, and for an unreadable driver.
_BEING_REMOVED, _NOT_READABLE = 409, 501


class LiveContainer(NamedTuple):
    """A task's container. ``open`` returns its log."""

    open: Callable[[], Awaitable[ContainerLog]]
    started_at: int
    #: Returns when its task ended, or 0.
    ended_at: Callable[[], int]


class TaskLog:
    """One client's reading of a task's log. It collects ``gaps`` and ``failures``."""

    def __init__(
        self,
        origin: LogOrigin,
        selection: LogFilter,
        container: LiveContainer | None,
        archive: LogArchive | None = None,
    ) -> None:
        self.origin = origin
        self.gaps: list[LogGap] = []
        self.failures: list[LogGap] = []
        self._filter = selection
        self._container = container
        self._archive = archive
        self._source: ContainerLog | None = None
        self._cursor = LogCursor()
        self._joiner = LineJoiner()
        self._is_complete = False

    @property
    def first(self) -> LogTime:
        """A time before which the log has no line."""
        record = self._record()
        is_whole = record is not None and (self._container is None or not record.gaps)
        return record.first if record and is_whole else BEGINNING

    @property
    def may_grow(self) -> bool:
        return not self._is_complete

    def _record(self) -> files.ArchivedLog | None:
        return self._archive.logs.get(self.origin.task_id) if self._archive else None

    async def earlier_lines(self) -> Batches:
        """Yield the selected lines that the task has written so far."""
        limits = [n for n in (self._filter.tail, self._filter.last) if n is not None]
        tail, count = min(limits, default=None), 0
        try:
            async with aclosing(self._tail(tail)) as batches:
                async for batch in batches:
                    count += len(batch)
                    yield batch  # noqa: ASYNC119
            if tail is None or count < tail:
                await self._find_early_gaps()
        except SwarmletError as exc:
            self._fail(exc)

    async def _tail(self, count: int | None) -> Batches:
        """Yield the last lines. One more is read, since an engine's tail may begin inside it."""
        skip, pieces = 0, None
        if count is not None:
            pieces = count + 1 if self._filter.passes_last_lines or not count else None
            while True:
                last = LastLines(count + 1, TAIL_BUFFER)
                async with aclosing(self._read(tail=pieces)) as batches:
                    async for batch in batches:
                        await last.add(batch)
                if not (count and pieces and last.total <= count and self._cursor.pieces >= pieces):
                    break
                self._cursor, self._joiner, pieces = LogCursor(), LineJoiner(), pieces * 8
            if last.is_complete or not count:
                yield _without_first(sorted(last.lines, key=BY_TIME), len(last.lines) - count)
                return
            skip = last.total - count
            self._cursor, self._joiner = LogCursor(), LineJoiner()
            del last
        held: list[LogEntry] = []
        async with aclosing(self._read(tail=pieces)) as batches:
            async for batch in batches:
                lines = held + batch
                if len(lines) > skip:
                    yield _without_first(lines, skip)  # noqa: ASYNC119
                    held, skip = [], 0
                else:
                    held = lines[-1:]
                    skip -= len(lines) - len(held)

    async def later_lines(self) -> Batches:
        """Yield further lines until the task has ended. Reconnects after errors of the engine."""
        is_new = self._cursor.last is None
        while not self._is_complete:
            has_ended = self._container is None or bool(self._container.ended_at())
            try:
                async with aclosing(self._read(follow=not has_ended, holds_back=True)) as batches:
                    async for batch in batches:
                        if is_new and batch:  # its first lines may be rotated away already
                            is_new = False
                            await self._find_early_gaps()
                        yield batch  # noqa: ASYNC119
            except SwarmletError as exc:
                if has_ended or (isinstance(exc, EngineError) and exc.status == _NOT_READABLE):
                    self._fail(exc)
            if not self._is_complete:
                await trio.sleep(RETRY)

    def _fail(self, error: SwarmletError) -> None:
        ended_at = self._container.ended_at() if self._container else 0
        first = log_time(self._container.started_at if self._container else 0)
        self.failures.append(
            LogGap(
                origin=self.origin,
                reason=GapReason.UNREADABLE,
                first=self._cursor.last.time if self._cursor.last else first,
                last=log_time(ended_at) if ended_at else END,
                detail=error.message,
            )
        )
        self._is_complete = bool(ended_at) or getattr(error, "status", 0) == _NOT_READABLE

    async def _find_early_gaps(self) -> None:
        if self._container is None:
            self.gaps += record.gaps if (record := self._record()) else ()
        elif self._source is not None:
            with suppress(NotFound):
                self.gaps += await self._source.find_gaps()

    async def _read(
        self, *, tail: int | None = None, follow: bool = False, holds_back: bool = False
    ) -> Batches:
        """Yield the selected lines after the cursor. ``holds_back`` an unfinished last line."""
        record = self._record()
        if self._container is not None and (record is None or record.gaps):
            has_ended = bool(self._container.ended_at())
            try:
                async with aclosing(self._read_container(tail, follow=follow)) as batches:
                    async for batch in batches:
                        yield batch  # noqa: ASYNC119
            except (NotFound, EngineError) as exc:
                if isinstance(exc, EngineError) and exc.status != _BEING_REMOVED:
                    raise
            else:
                if has_ended or not holds_back:
                    yield self._select(self._joiner.flush())
                self._is_complete = has_ended
                return
        self._container, self._is_complete = None, True
        yield self._select(self._joiner.flush())
        async with aclosing(self._read_archive(tail)) as batches:
            async for batch in batches:
                yield batch  # noqa: ASYNC119

    def _select(self, entries: list[LogEntry]) -> list[LogEntry]:
        return sorted(self._filter.apply(entries), key=BY_TIME)

    def _join_and_select(self, pieces: list[LogEntry]) -> list[LogEntry]:
        return self._select(self._joiner.feed(pieces))

    async def _read_container(self, tail: int | None, *, follow: bool) -> Batches:
        assert self._container is not None
        if self._source is None:
            self._source = await self._container.open()
        since = instant_of(self._filter.since) if self._filter.since else 0
        pieces = self._source.read(
            self._cursor, since=since, tail=tail, follow=follow, details=self._filter.details
        )
        async with aclosing(pieces) as batches:
            async for batch in batches:
                self.origin = self._source.origin
                if lost := self._cursor.lost:
                    self._cursor.lost = None
                    self._add_gap(GapReason.ROTATED, *lost)
                    yield self._select(self._joiner.flush())  # noqa: ASYNC119
                yield await run_step(partial(self._join_and_select, batch))  # noqa: ASYNC119
                if batch and min(map(BY_TIME, batch)) > self._filter.until:
                    return

    def _add_gap(self, reason: GapReason, first: LogTime, last: LogTime, detail: str = "") -> None:
        gap = LogGap(origin=self.origin, reason=reason, first=first, last=last, detail=detail)
        self.gaps.append(gap)

    async def _read_archive(self, tail: int | None) -> Batches:
        record, last_read = self._record(), self._cursor.last
        if self._archive is None or record is None:
            return
        self.origin, path = record.origin, self._archive.path(self.origin.task_id)
        since, text = self._filter.since, b"" if self._filter.ignore_case else self._filter.text
        if last_read is not None:
            since, text = max(since, log_time(self._cursor.resume())), b""
            self.gaps += (gap for gap in record.gaps if gap.last > last_read.time)
        skip = 0 if tail is None else max(record.lines - tail, 0)
        reached = record.first
        try:
            blocks = await trio.to_thread.run_sync(files.list_blocks, path) if record.lines else ()
            for block, skipped in _with_skipped_lines(blocks, skip):
                if block.last >= since and block.first <= self._filter.until:
                    needed = b"" if skipped else text
                    entries = await trio.to_thread.run_sync(files.read_block, path, block, needed)
                    entries = self._cursor.advance(entries) if last_read else entries[skipped:]
                    yield await run_step(partial(self._select, entries))
                reached = block.last
        except FileNotFoundError:
            self._add_gap(GapReason.EVICTED, reached, record.last)
        except OSError as exc:
            detail = f"its archive: {exc.strerror}"
            self._add_gap(GapReason.UNREADABLE, reached, record.last, detail)


def _without_first(lines: list[LogEntry], count: int) -> list[LogEntry]:
    """Drop the first ``count`` lines. Mark the next as cut if it continues a dropped long line."""
    if 0 < count < len(lines) and len(text := lines[count - 1].text) >= MAX_ENTRY:
        mark = b"" if text.endswith(b"\n") else "[cut] … ".encode()
        lines[count] = replace(lines[count], text=mark + lines[count].text)
    return lines[max(count, 0) :]


def _with_skipped_lines(
    blocks: Iterable[files.LogBlock], skip: int
) -> Iterable[tuple[files.LogBlock, int]]:
    """The blocks that remain after ``skip`` lines, each with the lines to skip at its start."""
    for block in blocks:
        if block.lines > skip:
            yield block, skip
        skip = max(skip - block.lines, 0)
