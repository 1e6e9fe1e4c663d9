"""Merges logs in the order of time, with one batch of each open log in memory."""

import heapq
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import Final

import trio

from swarmlet.model.logs.lines import END, ENTRY_OVERHEAD, LogEntry, LogTime, entries_size
from swarmlet.runtime.pacing import run_step

#: Batches of lines, each in the order of time.
Batches = AsyncGenerator[list[LogEntry], None]

#: Merged lines are passed on at this size in bytes, or after these seconds of a slow search.
PAGE_SIZE: Final = 64 * 1024
PAGE_DELAY: Final = 0.5

BY_TIME: Final = attrgetter("time")


class _Merger:
    """A heap with the time of each log's next line. A log that is not open has a lower bound."""

    def __init__(self, bounds: Iterable[LogTime]) -> None:
        self.heap = sorted((bound, index) for index, bound in enumerate(bounds))
        self.batches: dict[int, tuple[list[LogEntry], int]] = {}
        self.page: list[LogEntry] = []
        self.size = 0

    def fill_page(self) -> None:
        """Move lines to the page until it is full, or the next log needs another batch."""
        heap = self.heap
        while heap and heap[0][1] in self.batches and self.size < PAGE_SIZE:
            time, index = heapq.heappop(heap)
            batch, start = self.batches.pop(index)
            end = bisect_right(batch, heap[0][0] if heap else END, start + 1, key=BY_TIME)
            self.page += batch[start:end]
            self.size += entries_size(batch[start:end])
            if end < len(batch):
                self.batches[index], time = (batch, end), batch[end].time
            heapq.heappush(heap, (time, index))


async def merge_logs(
    logs: list[tuple[LogTime, Batches]], send: Callable[[list[LogEntry]], Awaitable[None]]
) -> None:
    """Send the lines of all logs. Each is opened when its lower bound of time is reached."""
    merger = _Merger(bound for bound, _ in logs)
    opened, due = set[int](), trio.current_time() + PAGE_DELAY
    try:
        while merger.heap:
            index = merger.heap[0][1]
            if index not in merger.batches:
                opened.add(index)
                batch = await anext(logs[index][1], None)
                if batch is None:
                    opened.remove(index)
                    heapq.heappop(merger.heap)
                elif batch:
                    merger.batches[index] = batch, 0
                    heapq.heapreplace(merger.heap, (batch[0].time, index))
            await run_step(merger.fill_page)
            is_due = merger.size >= PAGE_SIZE or not merger.heap or trio.current_time() >= due
            if merger.page and is_due:
                await send(merger.page)
                merger.page, merger.size, due = [], 0, trio.current_time() + PAGE_DELAY
    finally:
        for index in opened:
            await logs[index][1].aclose()


class LastLines:
    """The last ``count`` lines that were added, within ``limit`` bytes."""

    def __init__(self, count: int, limit: int) -> None:
        #: The number of all lines that were added.
        self.total = 0
        self.lines = deque[LogEntry]()
        self._count = count
        self._limit = limit
        self._size = 0

    @property
    def is_complete(self) -> bool:
        """Whether no line was dropped for the limit of bytes."""
        return len(self.lines) == min(self._count, self.total)

    async def add(self, entries: list[LogEntry]) -> None:
        """Add lines, and drop the oldest."""
        await run_step(partial(self._add, entries))

    def _add(self, entries: list[LogEntry]) -> None:
        self.total += len(entries)
        self.lines += entries
        self._size += entries_size(entries)
        while len(self.lines) > self._count or self._size > self._limit:
            self._size -= len(self.lines.popleft().text) + ENTRY_OVERHEAD

    def pages(self) -> Iterable[list[LogEntry]]:
        """Remove the lines, in batches of about a page."""
        page, size = list[LogEntry](), 0
        while self.lines:
            page.append(self.lines.popleft())
            size += len(page[-1].text) + ENTRY_OVERHEAD
            if size >= PAGE_SIZE or not self.lines:
                yield page
                page, size = [], 0
