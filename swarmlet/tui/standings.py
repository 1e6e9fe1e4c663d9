"""The tasks of a service in the order of the tables, sorted when one of them changes. Pure."""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Final

import msgspec

from swarmlet.model.board import HealthSummary, TaskRow
from swarmlet.model.objects import TaskState

#: States in which a task will never run again.
ENDED: Final = frozenset(state.name.lower() for state in TaskState if state.ended)
#: Those of them that say that somebody wanted it so.
STOPPED: Final = frozenset({"shutdown", "remove", "orphaned"})
#: Those that nobody wanted.
BROKEN: Final = frozenset({"failed", "rejected"})


class TaskSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of a service, by slot or node, the newest of each first.

    ``live`` are those that matter now: what has not ended, and what ended without a successor.
    ``states`` counts these by state. ``legacy_health`` is shown only if the manager sends no health
    of the service (release 0.1).
    """

    tasks: tuple[TaskRow, ...] = ()
    live: tuple[TaskRow, ...] = ()
    states: Mapping[str, int] = {}
    legacy_health: HealthSummary = HealthSummary()


def summarize_tasks(tasks: Iterable[TaskRow], nodes: Mapping[str, str]) -> TaskSummary:
    """The standing of one service from all its tasks; ``nodes`` are the names of nodes."""

    def slot_key(task: TaskRow) -> tuple[int, str]:
        return task.slot, "" if task.slot else nodes.get(task.node, task.node)

    newest = sorted(tasks, key=lambda task: -task.created)
    ordered = tuple(sorted(newest, key=slot_key))
    live: list[TaskRow] = []
    reason, completed = "", 0
    for _, group in groupby(ordered, slot_key):
        slot = list(group)
        if slot[0].state == "complete" == slot[0].desired:
            completed += 1
            continue
        live += [t for t in slot if t.state not in ENDED or (t is slot[0] and not _is_stopped(t))]
        reason = reason or _slot_error(slot)
    running = [t for t in live if t.state == "running" and t.desired not in STOPPED]
    return TaskSummary(
        tasks=ordered,
        live=tuple(live),
        states=Counter(task.state for task in live),
        legacy_health=HealthSummary(
            running=len(running),
            updated=sum(task.current for task in running),
            completed=completed,
            cause="no-place" if any(task.state == "pending" for task in live) else "failing",
            reason=reason,
        ),
    )


def _is_stopped(task: TaskRow) -> bool:
    return task.state in STOPPED


def _slot_error(slot: list[TaskRow]) -> str:
    """Why a slot does not run: what its newest task says, or what the one before it died of."""
    newest = slot[0]
    if newest.state in ("running", "complete") or _is_stopped(newest):
        return ""
    return newest.error or first_error(slot[1:])


def first_error(tasks: Iterable[TaskRow]) -> str:
    """What the first of some tasks died of that did not end as it should; "" if all did."""
    return next((task.error or task.state for task in tasks if task.state in BROKEN), "")
