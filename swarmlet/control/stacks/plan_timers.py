"""Measures for how long a plan has been waiting for something."""

from dataclasses import dataclass, field

from swarmlet.runtime.clock import Instant


@dataclass
class PlanTimers:
    """The timers of one plan: since when each condition has been true, by this leader's clock."""

    #: The plan and its state. The timers begin anew with another.
    phase: str
    began: Instant
    _since: dict[str, Instant] = field(default_factory=dict[str, Instant])

    def lasted(self, what: str, now: Instant, *, holds: bool) -> int:
        """Record whether something holds now, and return for how long it has; -1 if it does not."""
        if not holds:
            self._since.pop(what, None)
            return -1
        return now - self._since.setdefault(what, now)


def timers_of(
    by_stack: dict[str, PlanTimers], stack: str, phase: str, now: Instant, steady_since: Instant
) -> PlanTimers:
    """A stack's timers. They begin anew in another phase, and after a jump of the clock."""
    timers = by_stack.get(stack)
    if timers is None or timers.phase != phase or not steady_since <= timers.began <= now:
        timers = by_stack[stack] = PlanTimers(phase, now)
    return timers
