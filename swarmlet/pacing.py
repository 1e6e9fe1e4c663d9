"""Time slices for bulk work on the event loop, which also carries Raft's heartbeats.

trio runs all runnable tasks before it looks at sockets and timers again. A checkpoint in each of a
thousand tasks therefore does not keep the loop responsive: the tasks need one budget between them.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

import trio

T = TypeVar("T")

#: Seconds of work before other tasks run. A write needs some twenty rounds of the loop.
TIME_SLICE: Final = 0.003


class Pacer:
    """A budget that any number of tasks share.

    Work runs at once, without a checkpoint, until a time slice is used up. After that, tasks queue
    and one of them gets a new slice in each round of the loop.
    """

    def __init__(self) -> None:
        self._remaining = TIME_SLICE
        self._queue = trio.StrictFIFOLock()

    async def call(self, step: Callable[[], T]) -> T:
        """Run one short step and charge its time to the budget."""
        if self._remaining <= 0:
            async with self._queue:
                self._remaining = TIME_SLICE
        started = trio.current_time()
        try:
            return step()
        finally:
            self._remaining -= trio.current_time() - started

    async def take(self, items: Iterator[T]) -> tuple[list[T], bool]:
        """The items that one time slice produces, and whether more may follow."""
        return await self.call(lambda: self._take(items))

    def _take(self, items: Iterator[T]) -> tuple[list[T], bool]:
        now = trio.lowlevel.current_clock().current_time
        deadline = now() + self._remaining
        batch: list[T] = []
        for item in items:
            batch.append(item)
            if now() >= deadline:
                return batch, True
        return batch, False

    async def collect(self, items: Iterable[T | None]) -> list[T]:
        """All items of a lazy iterable. It yields None for a step without a result.

        Other tasks run in between, so it must not iterate over a table that they change.
        """
        iterator, results, more = iter(items), list[T](), True
        while more:
            batch, more = await self.take(iterator)
            results += [item for item in batch if item is not None]
        return results
