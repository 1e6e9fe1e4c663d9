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
    by_stack: dict[str, PlanTimers], stack: str, phase: str, now: Instant, steady_since: Instant
) -> PlanTimers:
    """A stack's timers. They begin anew in another phase, and after a jump of the clock."""
    timers = by_stack.get(stack)
    if timers is None or timers.phase != phase or not steady_since <= timers.began <= now:
        timers = by_stack[stack] = PlanTimers(phase, now)
    return timers


def timers_in_line(
    by_stack: dict[str, PlanTimers], stack: str, phase: str, now: Instant, steady_since: Instant
) -> PlanTimers:
    """As :func:`timers_of`, but a plan takes the obstacles over from the one before it.

    Otherwise each repetition of a stuck deployment would make its correction wait as long again.
    """
    before = by_stack.get(stack)
    timers = timers_of(by_stack, stack, phase, now, steady_since)
    if before is not None and steady_since <= before.began <= now:
        timers.obstacles = before.obstacles
    return timers
