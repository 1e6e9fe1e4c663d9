"""Virtual time: it passes only while all tasks wait, and then at once."""

import heapq
import itertools
import math
from collections.abc import Callable

import trio


class VirtualClock(trio.abc.Clock):
    """A trio clock with its own cheaper timers, for simulated streams and disks."""

    def __init__(self) -> None:
        self.now = 0.0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()

    def start_clock(self) -> None:
        """Do nothing: virtual time starts at 0."""

    def current_time(self) -> float:
        return self.now

    def call_at(self, moment: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (moment, next(self._numbers), callback))

    async def block(self, seconds: float) -> None:
        """Sleep, whether the caller is cancelled or not."""
        task = trio.lowlevel.current_task()
        self.call_at(self.now + seconds, lambda: trio.lowlevel.reschedule(task))
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)

    async def sleep_until(self, moment: float) -> None:
        """Stand in for trio's, which costs a cancel scope and an exception."""
        if moment <= self.now:
            return await trio.lowlevel.checkpoint()
        sleepers = [trio.lowlevel.current_task()]

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            sleepers.clear()
            return trio.lowlevel.Abort.SUCCEEDED

        if moment < math.inf:
            self.call_at(moment, lambda: sleepers and trio.lowlevel.reschedule(*sleepers))
        await trio.lowlevel.wait_task_rescheduled(abort)
        return await trio.lowlevel.checkpoint_if_cancelled()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Called by trio when no task can run: jump to the next timer."""
        timers = self._timers
        due = min(deadline, timers[0][0]) if timers else deadline
        if due < math.inf:
            self.now = max(self.now, due)
        while timers and timers[0][0] <= self.now:
            heapq.heappop(timers)[2]()
        return 0.0
