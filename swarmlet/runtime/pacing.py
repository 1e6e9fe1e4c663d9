"""Time slices for bulk work on the event loop, which also carries Raft's heartbeats.

trio runs all runnable tasks before it looks at sockets and timers again. A checkpoint in each of a
thousand tasks therefore does not keep the loop responsive: the tasks need one budget between them.
"""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

import trio

T = TypeVar("T")

#: Seconds of work before other tasks run. A write needs some twenty rounds of the loop.
TIME_SLICE: Final = 0.003

#: Seconds after which a round of the loop is long. Each pacer that is busy takes a slice of it.
LONG_ROUND: Final = 2 * TIME_SLICE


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

    async def collect(self, items: Iterable[T | None]) -> list[T]:
        """All items of a lazy iterable. It yields None for a step without a result.

        Other tasks run in between, so it must not iterate over a table that they change.
        """
        iterator, results, has_more = iter(items), list[T](), True
        while has_more:
            has_more = await self.call(lambda: self._extend(results, iterator))
        return results

    def _extend(self, results: list[T], items: Iterator[T | None]) -> bool:
        """Take items until the time slice ends; return whether more may follow."""
        now = trio.lowlevel.current_clock().current_time
        deadline = now() + self._remaining
        for item in items:
            if item is not None:
                results.append(item)
            if now() >= deadline:
                return True
        return False


class RoundGate:
    """Spreads a burst over several rounds of the loop: many tasks woke, each for a short step.

    Tasks pass without a checkpoint until the round is long. Then they queue, and ``width`` of them
    go on in each further round.
    """

    def __init__(self, width: int) -> None:
        self._queue = trio.Semaphore(width)

    async def wait(self) -> None:
        """Return when the caller may take its step."""
        timer = _round_timer.get(None)
        if timer is None:
            _round_timer.set(timer := _RoundTimer())
            trio.lowlevel.add_instrument(timer)
        if timer.now() - timer.started_at > LONG_ROUND:
            await self._queue.acquire()
            self._queue.release()


class _RoundTimer(trio.abc.Instrument):
    def __init__(self) -> None:
        self.now = trio.lowlevel.current_clock().current_time
        self.started_at = self.now()

    def after_io_wait(self, timeout: float) -> None:
        self.started_at = self.now()


_round_timer: Final = trio.lowlevel.RunVar[_RoundTimer | None]("round_timer")


class StepAlarm(trio.abc.Instrument):
    """A timer that does not wait for the end of a round: it fires after the step of any task.

    It does not wake an idle loop. ``fire`` gets the time and returns the next deadline.
    """

    def __init__(self, fire: Callable[[float], float]) -> None:
        self.deadline = math.inf
        self._fire = fire
        self._now = trio.lowlevel.current_clock().current_time

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Let it fire inside the block."""
        trio.lowlevel.add_instrument(self)
        try:
            yield
        finally:
            with suppress(KeyError):  # trio logs and removes an instrument that has raised
                trio.lowlevel.remove_instrument(self)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """See trio.abc.Instrument."""
        if (now := self._now()) >= self.deadline:
            self.deadline = self._fire(now)


class ThreadPacer:
    """Gives a worker thread at most one time slice in each round of the loop.

    The loop drops the interpreter's lock at each system call, and a busy thread then keeps it for
    5 ms. To release the lock is no cure: on a busy machine the thread has it back before the loop
    wakes up. So the thread waits for the loop.
    """

    def __init__(self, clock: Callable[[], float] = time.thread_time) -> None:
        self._clock = clock
        self._deadline: float | None = None

    def pause(self) -> None:
        """Call this between short steps. It does nothing outside trio's worker threads."""
        now = self._clock()
        if self._deadline is None:
            self._deadline = now + TIME_SLICE
        elif now >= self._deadline:
            self._deadline = None
            with suppress(RuntimeError):
                trio.from_thread.run_sync(lambda: None)


class RateLimiter:
    """A token bucket, for work whose time is spent in later steps, such as a TLS handshake."""

    def __init__(self, *, rate: float, burst: int) -> None:
        self._spacing = 1 / rate
        self._credit = (burst - 1) / rate
        self._next = float("-inf")
        self._queue = trio.StrictFIFOLock()

    async def wait(self) -> None:
        """Take a token. A task that is cancelled while it waits takes none."""
        async with self._queue:
            await trio.sleep_until(self._next)
            self._next = max(self._next, trio.current_time() - self._credit) + self._spacing
