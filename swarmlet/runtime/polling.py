"""Periodic checks that share one timer, since wake-ups cost an idle daemon more than the checks."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from swarmlet.runtime.clock import next_tick
from swarmlet.runtime.wakeup import Wakeup

#: Longer delays end at a multiple of this many seconds; shorter ones are kept exactly.
_COARSE_STEP: Final = 5.0


def coarse_deadline(delay: float) -> float:
    """The deadline ``delay`` from now; a long delay ends up to 5 s earlier, to batch timers."""
    deadline = trio.current_time() + delay
    return deadline - deadline % _COARSE_STEP if delay >= _COARSE_STEP else deadline


async def poll_until(condition: Callable[[], object], *, period: float) -> None:
    """Check a condition at or before each multiple of ``period`` after now, until it is true.

    One task checks all conditions, so each must be quick and change nothing. An error in a
    condition is raised to its caller.
    """
    poller = _poller.get(None)
    if poller is None:
        _poller.set(poller := _Poller())
        trio.lowlevel.spawn_system_task(poller.run)
    while True:
        await poller.wait(_Poll(condition, period, next_tick(trio.current_time(), period)))
        if condition():
            return


def check_early(seconds: float) -> None:
    """Check now the conditions due within ``seconds``, except those with a shorter period.

    A task that wakes at this interval anyway calls this, to save the poller's own wake-ups.
    """
    if poller := _poller.get(None):
        poller.check(ahead=seconds)


@dataclass(eq=False, slots=True)
class _Poll:
    condition: Callable[[], object]
    period: float
    due: float
    done: trio.Event = field(default_factory=trio.Event)

    def check(self, now: float, ahead: float) -> float:
        """Check the condition if that is due, and return when it is due next."""
        if self.due <= now + (ahead if ahead <= self.period else 0):
            self.due = next_tick(max(now, self.due), self.period)
            try:
                if self.condition():
                    self.done.set()
            except Exception:  # noqa: BLE001 - the waiter checks again, and gets the error
                self.done.set()
        return self.due


class _Poller:
    def __init__(self) -> None:
        self._polls: list[_Poll] = []
        self._added = Wakeup()
        self._timer = trio.CancelScope()

    async def wait(self, poll: _Poll) -> None:
        self._polls.append(poll)
        self._added.set()
        try:
            await poll.done.wait()
        finally:
            self._polls.remove(poll)

    def check(self, ahead: float = 0.0) -> None:
        now = trio.current_time()
        dues = [poll.check(now, ahead) for poll in self._polls]
        self._timer.deadline = min(dues, default=math.inf)

    async def run(self) -> None:
        while True:
            self._timer = trio.CancelScope()
            self.check()
            self._added.clear()
            await self._added.wait_within(self._timer)


_poller: Final = trio.lowlevel.RunVar[_Poller | None]("poller")
