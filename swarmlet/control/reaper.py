"""The task reaper: deletes removed tasks, and history beyond the retention limit.

A task that may still run is kept, unless its node is down or removed. If that node returns, it
receives its full set of assignments and stops all other tasks.
"""

from collections.abc import Iterable
from typing import Final

from swarmlet.control import restart, updater
from swarmlet.control.decision import Decision, DirtyKey, build_decision, earlier
from swarmlet.control.lost_nodes import may_resume
from swarmlet.model.defaults import (
    GUARD_PERIOD,
    GUARD_STARTS,
    HISTORY_LIMIT,
    history_limit,
    restart_policy,
)
from swarmlet.model.objects import NodeState, Service, Task, TaskState
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, ChangeTasks, DeleteTasks, TaskChange
from swarmlet.state.schedules import run_needs
from swarmlet.state.store import SlotKey, StoreView
from swarmlet.state.task_claims import is_done

#: A slot that moves keeps this many ended tasks: the scheduler avoids nodes where several failed.
_FAILED_SUCCESSORS: Final = 20


def decide(view: StoreView, slots: Iterable[SlotKey], now: Instant) -> Decision:
    """Delete the removed tasks and surplus history of these slots (:attr:`Task.slot_key`)."""
    limit = HISTORY_LIMIT if view.cluster is None else history_limit(view.cluster.spec)
    deletable: list[str] = []
    orphans: list[TaskChange] = []
    wakeups: dict[DirtyKey, Instant] = {}
    for key in sorted(set(slots)):
        tasks = list(view.tasks_in_slot(key))
        service = view.service(key[0])
        if service is None:
            orphans += [
                TaskChange(id=task.id, desired=TaskState.REMOVE)
                for task in tasks
                if task.desired < TaskState.REMOVE and not task.status.state.ended
            ]
            deletable += [task.id for task in tasks if _is_deletable(view, task)]
            continue
        if len(tasks) < limit and all(_is_history(view, task) for task in tasks):
            continue  # most slots: the history has room
        surplus, wake_at = _history(view, service, tasks, limit, now)
        deletable += surplus
        if wake_at is not None:
            wakeups[key] = wake_at
    commands: list[AnyCommand] = []
    if orphans:
        commands.append(ChangeTasks(changes=tuple(orphans)))
    if deletable:
        commands.append(DeleteTasks(ids=tuple(deletable)))
    return build_decision(commands, wakeups)


def _is_history(view: StoreView, task: Task) -> bool:
    """Whether only the history limit could remove a task."""
    return task.is_active or (
        task.desired < TaskState.REMOVE and view.node(task.node_id) is not None
    )


def _is_deletable(view: StoreView, task: Task) -> bool:
    """Whether an unneeded task can be deleted: it has ended, or no live node runs it."""
    state = task.status.state
    if state.ended:
        return True
    if task.desired < TaskState.REMOVE:
        return False
    node = view.node(task.node_id)
    return state < TaskState.ASSIGNED or node is None or node.status.state is NodeState.DOWN


def _history(
    view: StoreView, service: Service, tasks: list[Task], limit: int, now: Instant
) -> tuple[list[str], Instant | None]:
    """A slot's tasks to delete, and when the restart rate limit stops needing some others."""
    deletable = [t.id for t in tasks if t.desired >= TaskState.REMOVE and _is_deletable(view, t)]
    ended_tasks = sorted(
        (t for t in tasks if t.status.state.ended and t.desired < TaskState.REMOVE),
        key=_end_order,
        reverse=True,
    )
    is_vacant = not any(t.is_active and not may_resume(view.node(t.node_id), t) for t in tasks)
    keep = _retention_limit(service, limit if is_vacant or limit <= 0 else limit - 1)
    needed_by_update = updater.tasks_to_retain(view, service, tasks, now)
    if moving := view.open_evictions().get(service.id, {}).keys() & {task.id for task in tasks}:
        needed_by_update |= moving | {task.id for task in ended_tasks[:_FAILED_SUCCESSORS]}
    wake_at: Instant | None = None
    schedule = view.schedule(service.id)
    last = restart.newest_attempt(ended_tasks)
    for index, task in enumerate(ended_tasks):
        if schedule is not None and run_needs(schedule, task):
            continue
        orphan = view.node(task.node_id) is None and task.node_id != ""
        if orphan and not task.slot:
            deletable.append(task.id)  # its slot went with its node
            continue
        if task is last and is_vacant and restart.ended_by_itself(task):
            continue  # the restart policy needs it to decide whether to refill the slot
        if task.id in needed_by_update or (schedule is None and is_done(service, task)):
            continue  # it records the slot's result in an update or a job
        if (keep is None or index < keep) and not orphan:
            continue
        guarded_until = Instant(task.created_at + GUARD_PERIOD)
        if index < GUARD_STARTS and now < guarded_until and not orphan:
            wake_at = earlier(wake_at, guarded_until)
            continue
        deletable.append(task.id)
    return deletable, wake_at


def _end_order(task: Task) -> tuple[int, Instant, str]:
    """Sort ended tasks by the log entry that last wrote them, which no wrong clock changes."""
    return (task.version, task.created_at, task.id)


def _retention_limit(service: Service, limit: int) -> int | None:
    """How many ended tasks of a slot stay; None for all (a negative limit, as in Docker).

    The active task counts towards the limit, as in Docker.
    """
    if limit < 0:
        return None
    attempts = restart_policy(service.spec.task_template).attempts
    return max(limit, attempts + 1 if attempts else 0)
