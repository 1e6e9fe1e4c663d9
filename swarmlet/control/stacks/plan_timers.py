"""Measures for how long a plan has been waiting for something."""

from dataclasses import dataclass, field

from swarmlet.runtime.clock import Instant


@dataclass
class Timers:
    """Since when each condition has been true, by this leader's clock."""

    _since: dict[str, Instant] = field(default_factory=dict[str, Instant], init=False)

    def lasted(self, what: str, now: Instant, *, holds: bool) -> int:
        """Record whether something holds now, and return for how long it has; -1 if it does not."""
        if not holds:
            self._since.pop(what, None)
            return -1
        return now - self._since.setdefault(what, now)


@dataclass
class PlanTimers(Timers):
    """The timers of one plan."""

    #: The plan and its state. The timers begin anew with another.
    phase: str
    began: Instant
    #: For how long the stack's services have not come up, since a plan has last changed one.
    obstacles: Timers = field(default_factory=Timers)

    def note_change(self) -> None:
        self.obstacles = Timers()


def timers_of(
    by_stack: dict[str, PlanTimers],
    stack: str,
    phase: str,
    now: Instant,
    steady_since: Instant,
    *,
    in_line: bool = False,
) -> PlanTimers:
    """A stack's timers. They begin anew in another phase, and after a jump of the clock.

    A plan ``in_line`` takes the obstacles over from the one before it. Otherwise each repetition of
    a stuck deployment would make its correction wait as long again.
    """
    timers = by_stack.get(stack)
    if timers is None or not steady_since <= timers.began <= now:
        by_stack[stack] = PlanTimers(phase, now)
    elif timers.phase != phase:
        by_stack[stack] = PlanTimers(phase, now, timers.obstacles if in_line else Timers())
    return by_stack[stack]
