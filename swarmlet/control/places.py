"""Which places an update takes from a service: those that it frees and nobody gets back.

A slot may have no place when an update begins: its node is off, or no node has room. It loses
nothing, and the update passes over it. But when the update stops a task whose successor finds no
place, the new version may fit nowhere: then the update must not go on and stop the others as well.
"""

from collections.abc import Iterable

from swarmlet.control import restart
from swarmlet.control.enforcer import keeps_tasks
from swarmlet.control.filters import TaskRequirements
from swarmlet.control.nodeset import load_without
from swarmlet.model.objects import Task, TaskState
from swarmlet.state.store import StoreView


def is_unschedulable(task: Task) -> bool:
    """Whether the scheduler looked for a node for a task, and found none."""
    return task.is_active and task.status.state <= TaskState.PENDING and bool(task.status.err)


def replaced_task(view: StoreView, attempts: Iterable[Task]) -> Task | None:
    """The task of a slot that an update stopped, or is about to, while no later one has run.

    Its place is its successor's. None if nothing ran in the slot, or if what ran there is gone for
    another reason: it ended by itself, or its node was lost or emptied.
    """
    history = sorted(
        (task for task in attempts if task.desired < TaskState.REMOVE),
        key=lambda task: (task.created_at, task.id),
    )
    last_run = max(
        (index for index, task in enumerate(history) if task.running_at), default=len(history)
    )
    if (
        last_run + 1 >= len(history)
        or history[last_run + 1].spec_version == history[last_run].spec_version
    ):
        return None
    last = history[last_run]
    is_lost = restart.ended_by_itself(last) or not keeps_tasks(view.node(last.node_id))
    return None if is_lost else last


def scheduling_priority(view: StoreView, task: Task) -> tuple[bool, int]:
    """Who is placed first, the lower the sooner: who replaces what an update stops, the last first.

    So the room that a task frees is its successor's, not that of others who wait for any.
    """
    last = replaced_task(view, view.tasks_in_slot(task.slot_key))
    return (True, 0) if last is None else (False, -last.version)


def was_already_unschedulable(view: StoreView, task: Task) -> bool | None:
    """Whether a task has no place, and the present update is not the reason.

    After an earlier update others may have taken the room. Then the answer is None: it depends on
    whether this version fits at all (:func:`fits_instead`).
    """
    if not is_unschedulable(task):
        return False
    attempts = list(view.tasks_in_slot(task.slot_key))
    last = replaced_task(view, attempts)
    if last is None:
        return True
    has_intermediate = any(
        last.spec_version < attempt.spec_version < task.spec_version for attempt in attempts
    )
    if not has_intermediate or not 0 < last.ended_at <= task.status.at:
        return False
    return None


def fits_instead(view: StoreView, task: Task, other: Task) -> bool:
    """Whether a task would fit on the node of another one, once that is gone."""
    load = load_without(view, other)
    return load is not None and TaskRequirements.from_task(task).failed_filter(load) is None
