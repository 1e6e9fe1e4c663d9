"""Periodic checks that share one timer, since wake-ups cost an idle daemon more than the checks."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from swarmlet.runtime.clock import next_tick
from swarmlet.runtime.wakeup import Wakeup

#: Shorter delays (seconds) are kept exactly.
_COARSE_FROM: Final = 5.0


def coarse_deadline(delay: float) -> float:
    """The deadline ``delay`` from now; long delays end on whole seconds, to batch timers."""
    deadline = trio.current_time() + delay
    return deadline // 1 if delay >= _COARSE_FROM else deadline


async def poll_until(condition: Callable[[], object], *, period: float) -> None:
    """Check a condition at each multiple of ``period`` after now, until it is true.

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


@dataclass(eq=False, slots=True)
class _Poll:
    condition: Callable[[], object]
    period: float
    due: float
    done: trio.Event = field(default_factory=trio.Event)

    def check(self, now: float) -> float:
        """Check the condition if that is due, and return when it is due next."""
        if self.due <= now:
            self.due = next_tick(now, self.period)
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

    async def wait(self, poll: _Poll) -> None:
        self._polls.append(poll)
        self._added.set()
        try:
            await poll.done.wait()
        finally:
            self._polls.remove(poll)

    async def run(self) -> None:
        while True:
            now = trio.current_time()
            due = min([poll.check(now) for poll in self._polls], default=math.inf)
            self._added.clear()
            await self._added.wait_until(due)


_poller: Final = trio.lowlevel.RunVar[_Poller | None]("poller")
