"""What a decider returns: commands to propose, and when to look again though nothing changed.

Every ``decide`` of this package is a pure function of a :class:`~swarmlet.state.store.StoreView`,
what became dirty, and the time. It is idempotent: when its commands have been applied, the same
call returns nothing. See docs/design/control.md.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from swarmlet.model.objects import TaskState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, ChangeTasks, TaskChange
from swarmlet.state.store import SlotKey

#: For ``steady_since``, if all stamps are from one clock that never jumped.
ALWAYS_STEADY: Final = Instant(0)

#: What a decider is asked about: a service, a node, or a slot.
DirtyKey = str | SlotKey


class Decision(msgspec.Struct, frozen=True):
    """Commands in the order in which they must be applied, in one proposal.

    ``wake_at`` is the earliest of ``again``: when which of the dirty ids must be looked at again
    though nothing changes (see :class:`WakeupTimers`). ``deferred`` ids were not decided, because
    the step was long enough: they stay dirty.
    """

    commands: tuple[AnyCommand, ...] = ()
    wake_at: Instant | None = None
    again: Mapping[DirtyKey, Instant] = msgspec.field(default_factory=dict)
    deferred: frozenset[DirtyKey] = frozenset()


class WakeupTimers:
    """What becomes dirty by time alone. A loop keeps one; a new leader starts with all dirty."""

    def __init__(self) -> None:
        self._deadlines: dict[DirtyKey, Instant] = {}
        self._queue: list[tuple[Instant, DirtyKey]] = []
        self._last_now = Instant(0)

    def schedule(self, decided_ids: Iterable[DirtyKey], decision: Decision) -> None:
        """These ids were decided, and the decision says when to look at some of them again."""
        for ident in (*decided_ids, *decision.again):
            if ident in self._deadlines:
                del self._queue[bisect_left(self._queue, (self._deadlines.pop(ident), ident))]
        for ident, deadline in decision.again.items():
            self._deadlines[ident] = deadline
            insort(self._queue, (deadline, ident))

    def due(self, now: Instant, limit: int | None = None) -> set[DirtyKey]:
        """What must be decided again by now; with a limit, the earliest of it.

        After the clock was set back, all deadlines are in doubt.
        """
        before, self._last_now = self._last_now, now
        if now < before - SECOND:
            return set(self._deadlines)
        return {ident for deadline, ident in self._queue[:limit] if deadline <= now}

    @property
    def wake_at(self) -> Instant | None:
        """When the next one is due."""
        return self._queue[0][0] if self._queue else None


def build_decision(commands: Sequence[AnyCommand], wakeups: Mapping[DirtyKey, Instant]) -> Decision:
    """A decision that wakes at the earliest of ``wakeups``."""
    return Decision(tuple(commands), min(wakeups.values(), default=None), wakeups)


def earlier(instant: Instant | None, other: Instant | None) -> Instant | None:
    """The earlier of two wake-up times; None is never."""
    if instant is None or other is None:
        return other if instant is None else instant
    return min(instant, other)


def is_far_ahead(deadline: int, period: int, now: Instant) -> bool:
    """Whether the end of a period is so far away that the clock must have been set back.

    A small difference between the clocks of two leaders does not count.
    """
    return deadline - now > 2 * period + SECOND


def change_commands(changes: list[TaskChange]) -> tuple[AnyCommand, ...]:
    """One command for these changes, or none."""
    return (ChangeTasks(changes=tuple(changes)),) if changes else ()


def shut_down(task_id: str) -> TaskChange:
    """Ask a task to stop."""
    return TaskChange(id=task_id, desired=TaskState.SHUTDOWN)
