"""Time slices for long work, because the event loop also carries Raft's heartbeats.

Work that grows with the cluster takes one of two forms:

- On the loop, it is a generator that yields after each short step: a result, or None if the step
  has none. :func:`run_steps` runs it, and :func:`run_step` runs a single step. The state may change
  between steps. All such work shares one budget: trio runs all runnable tasks before it polls
  sockets and timers again, so a slice for each of a thousand tasks would still stall the loop.
- In a thread, it is a function that calls :mod:`.checkpoints`. :func:`compute` runs it.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

import trio

from swarmlet.runtime import checkpoints

T = TypeVar("T")

#: Seconds of work before other tasks run. A write needs some twenty rounds of the loop.
TIME_SLICE: Final = 0.003

#: Seconds after which a round of the loop counts as long.
LONG_ROUND: Final = 2 * TIME_SLICE


class _Budget:
    """The rest of the current time slice, and the tasks that wait for a new one.

    Tasks that run the same function share one place in the queue. So hundreds of API clients
    delay the leader's loops no more than one does.
    """

    def __init__(self) -> None:
        self.remaining = TIME_SLICE
        self._queue = trio.StrictFIFOLock()
        self._places = defaultdict[str, trio.StrictFIFOLock](trio.StrictFIFOLock)

    async def renew(self) -> None:
        async with self._places[trio.lowlevel.current_task().name], self._queue:
            self.remaining = TIME_SLICE


_process_budget: Final = trio.lowlevel.RunVar[_Budget | None]("budget")


def _budget() -> _Budget:
    if (budget := _process_budget.get(None)) is None:
        _process_budget.set(budget := _Budget())
    return budget


async def run_step(step: Callable[[], T]) -> T:
    """Call a short function, first yielding to the event loop if the time slice is used up."""
    budget = _budget()
    if budget.remaining <= 0:
        await budget.renew()
    started = trio.current_time()
    try:
        return step()
    finally:
        budget.remaining -= trio.current_time() - started


async def run_steps(steps: Iterable[T | None]) -> list[T]:
    """Exhaust a lazy iterable in time slices, and return its items that are not None.

    Other tasks run in between, so it must not iterate over a table that they change.
    """
    iterator, results = iter(steps), list[T]()
    now = trio.lowlevel.current_clock().current_time

    def fill_slice() -> bool:
        deadline = now() + _budget().remaining
        for item in iterator:
            if item is not None:
                results.append(item)
            if now() >= deadline:
                return True
        return False

    while await run_step(fill_slice):
        pass
    return results


async def compute(function: Callable[[], T], *, is_long: bool) -> T:
    """Call a pure function: a long one in a thread, a short one at once, which costs less."""
    return await trio.to_thread.run_sync(run_paced, function) if is_long else function()


def run_paced(function: Callable[[], T]) -> T:
    """Call a function in this worker thread. Its checkpoints can pause or cancel it.

    After each time slice the thread waits for a round of the loop. The loop drops the GIL at each
    system call, and a busy thread then keeps it for 5 ms. Only releasing the GIL does not help: on
    a busy machine the thread has it back before the loop wakes up.
    """
    deadline = time.thread_time() + TIME_SLICE

    def pause() -> None:
        nonlocal deadline
        with suppress(RuntimeError):  # the caller is not in a worker thread
            trio.from_thread.check_cancelled()
            if time.thread_time() >= deadline:
                trio.from_thread.run_sync(lambda: None)
                deadline = time.thread_time() + TIME_SLICE

    token = checkpoints.HOOK.set(pause)
    try:
        return function()
    finally:
        checkpoints.HOOK.reset(token)


class RoundGate:
    """Keeps a burst of woken tasks from making one event loop iteration too long.

    Tasks pass without yielding until the iteration has taken too long. Then they queue, and
    ``width`` of them continue in each further iteration.
    """

    def __init__(self, width: int) -> None:
        self._queue = trio.Semaphore(width)

    async def wait(self) -> None:
        """Return at once, unless this event loop iteration is already long: then wait in line."""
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
    """A timer that is checked after every step of any trio task, so a busy loop cannot delay it.

    It does not wake an idle loop. ``fire`` gets the time and returns the next deadline.
    """

    def __init__(self, fire: Callable[[float], float]) -> None:
        self.deadline = math.inf
        self._fire = fire
        self._now = trio.lowlevel.current_clock().current_time

    @contextmanager
    def installed(self) -> Iterator[None]:
        trio.lowlevel.add_instrument(self)
        try:
            yield
        finally:
            with suppress(KeyError):  # trio logs and removes an instrument that has raised
                trio.lowlevel.remove_instrument(self)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if (now := self._now()) >= self.deadline:
            self.deadline = self._fire(now)


class RateLimiter:
    """A token bucket that limits how often costly work, such as a TLS handshake, may start."""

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
