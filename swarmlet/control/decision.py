"""The result of a control decision: commands to propose, and times at which to decide again.

Every ``decide`` of this package is a pure function of a :class:`~swarmlet.state.store.StoreView`,
the changed IDs, and the time. It is idempotent: when its commands have been applied, the same
call returns nothing. See docs/design/control.md.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from swarmlet.model.naming import without_task_prefix
from swarmlet.model.objects import Task, TaskState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, ChangeTasks, TaskChange
from swarmlet.state.store import SlotKey

#: The ``steady_since`` to use if all timestamps are from one clock that never jumped.
ALWAYS_STEADY: Final = Instant(0)

#: The key of an object that needs a decision: a service, a node, or a slot.
DirtyKey = str | SlotKey


class Decision(msgspec.Struct, frozen=True):
    """Commands in the order in which they must be applied, in one proposal.

    ``again`` maps IDs to the time at which to decide on them again even without a change (see
    :class:`WakeupTimers`); ``wake_at`` is the earliest such time. ``deferred`` IDs did not fit into
    this step, and stay dirty.
    """

    commands: tuple[AnyCommand, ...] = ()
    wake_at: Instant | None = None
    again: Mapping[DirtyKey, Instant] = msgspec.field(default_factory=dict)
    deferred: frozenset[DirtyKey] = frozenset()


class WakeupTimers:
    """The deadlines at which a control loop decides on IDs again, even without a change."""

    def __init__(self) -> None:
        self._deadlines: dict[DirtyKey, Instant] = {}
        self._queue: list[tuple[Instant, DirtyKey]] = []
        self._last_now = Instant(0)

    def schedule(self, decided_ids: Iterable[DirtyKey], decision: Decision) -> None:
        """Replace the deadlines of the decided IDs with the decision's new ones."""
        for ident in (*decided_ids, *decision.again):
            if ident in self._deadlines:
                del self._queue[bisect_left(self._queue, (self._deadlines.pop(ident), ident))]
        for ident, deadline in decision.again.items():
            self._deadlines[ident] = deadline
            insort(self._queue, (deadline, ident))

    def due(self, now: Instant, limit: int | None = None) -> set[DirtyKey]:
        """The IDs whose deadline has passed; with ``limit``, only the earliest ones.

        After the clock was set back, all IDs are due.
        """
        before = self._last_now
        self._last_now = now
        if now < before - SECOND:
            return set(self._deadlines)
        return {ident for deadline, ident in self._queue[:limit] if deadline <= now}

    @property
    def wake_at(self) -> Instant | None:
        return self._queue[0][0] if self._queue else None


def build_decision(commands: Sequence[AnyCommand], wakeups: Mapping[DirtyKey, Instant]) -> Decision:
    """A decision that wakes at the earliest of ``wakeups``."""
    return Decision(tuple(commands), min(wakeups.values(), default=None), wakeups)


def earlier(instant: Instant | None, other: Instant | None) -> Instant | None:
    """The earlier of two wake-up times; None means never."""
    if instant is None or other is None:
        return other if instant is None else instant
    return min(instant, other)


def is_far_ahead(deadline: int, period: int, now: Instant) -> bool:
    """Whether a period ends so far in the future that the clock must have been set back.

    A small difference between the clocks of two leaders does not count.
    """
    return deadline - now > 2 * period + SECOND


def change_commands(changes: list[TaskChange]) -> tuple[AnyCommand, ...]:
    """A tuple with one command for these task changes; empty if there are none."""
    return (ChangeTasks(changes=tuple(changes)),) if changes else ()


def without_rpc_prefix(message: str) -> str:
    """A refusal's message without the gRPC prefix that Docker's clients expect in it."""
    return message.rpartition(" desc = ")[2]


def short_reason(task: Task) -> str:
    """A task's stored error without Docker's prefix "task: "."""
    return without_task_prefix(task.status.reason)


def shut_down(task_id: str) -> TaskChange:
    return TaskChange(id=task_id, desired=TaskState.SHUTDOWN)
