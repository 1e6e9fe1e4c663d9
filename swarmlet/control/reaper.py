"""The task reaper: deletes removed tasks, and history beyond the retention limit.

A task that may still run is kept, unless its node is down or removed. If that node returns, it
receives its full set of assignments and stops all other tasks.
"""

from collections.abc import Iterable
from typing import Final

from swarmlet.control import kept_containers, pressure, restart, updater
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
            for task in tasks:
                # The state machine leaves the tasks of a large service as they are when it removes
                # that service, to keep its step short. They would run for ever.
                if task.desired < TaskState.REMOVE and not task.status.state.ended:
                    orphans.append(TaskChange(id=task.id, desired=TaskState.REMOVE))
                if _is_deletable(view, task):
                    deletable.append(task.id)
            continue
        if len(tasks) < limit and all(_is_history(view, task) for task in tasks):
            continue  # a short cut for most slots: the history has room
        surplus, wake_at = _surplus_history(view, service, tasks, limit, now)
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


def _surplus_history(
    view: StoreView, service: Service, tasks: list[Task], limit: int, now: Instant
) -> tuple[list[str], Instant | None]:
    """A slot's tasks to delete, and when the restart rate limit stops needing some others.

    The leader's decisions have no memory but the ended tasks. So a task that one of them still
    reads is kept, however low the history ``limit`` is.
    """
    deletable: list[str] = []
    newest_first: list[Task] = []
    for task in tasks:
        if task.desired >= TaskState.REMOVE:
            if _is_deletable(view, task):
                deletable.append(task.id)
        elif task.status.state.ended:
            newest_first.append(task)
    newest_first.sort(key=_end_order, reverse=True)

    is_vacant = _is_vacant(view, tasks)
    keep = _retention_limit(service, limit, is_vacant=is_vacant)
    needed_by_update = updater.tasks_to_retain(view, service, tasks, now)
    needed_by_move = _needed_by_move(view, service, tasks, newest_first)
    schedule = view.schedule(service.id)
    last_attempt = restart.newest_attempt(newest_first)
    needed_by_restart = _needed_by_restart(service, tasks)
    endings = {task.id for task in pressure.endings_to_retain(newest_first)}
    has_container = kept_containers.holder(service, tasks)
    wake_at: Instant | None = None
    for index, task in enumerate(newest_first):
        if schedule is not None and run_needs(schedule, task):
            continue  # its run would do the slot again, or the history would lack the run's log
        is_node_removed = task.node_id != "" and view.node(task.node_id) is None
        if is_node_removed and not task.slot:
            # A global service's slot went with its node. No later task would ever push this out.
            deletable.append(task.id)
            continue
        if is_vacant and task is last_attempt and restart.ended_by_itself(task):
            continue  # the slot would look new, and be refilled whatever the restart policy says
        if task.id in needed_by_update:
            continue  # the update would forget that it has taken this slot, or failed in it
        if task.id in needed_by_move:
            continue
        if task is needed_by_restart:
            continue  # a server that was moved would be in its first run again, and stay down
        # A scheduled job is left out, or it would keep a task of every run that it has ever had.
        if schedule is None and is_done(service, task):
            continue  # the job would do the work of this slot again
        if is_node_removed:
            deletable.append(task.id)  # its container and its logs went with the node
            continue
        if task is has_container:
            continue  # its container would go with it, and the slot's next task would get a new one
        if schedule is None and task.id in endings:
            continue  # a runaway task would return at once, also to the disk that it has filled
        if keep is None or index < keep:
            continue
        # The rate limit counts the latest starts. Without them, a task that crashes at once and
        # has no restart delay would be restarted in a hot loop.
        guarded_until = Instant(task.created_at + GUARD_PERIOD)
        if index < GUARD_STARTS and now < guarded_until:
            wake_at = earlier(wake_at, guarded_until)
            continue
        deletable.append(task.id)
    return deletable, wake_at


def _is_vacant(view: StoreView, tasks: list[Task]) -> bool:
    """Whether no task fills a slot. A task that is away with its node does not fill it."""
    for task in tasks:
        if task.is_active and not may_resume(view.node(task.node_id), task):
            return False
    return True


def _needed_by_move(
    view: StoreView, service: Service, tasks: list[Task], newest_ended: list[Task]
) -> set[str]:
    """The IDs of the tasks that a slot needs while it moves to another node."""
    # The record of a move is stored on the old task, and would be deleted with it.
    moving = view.open_evictions().get(service.id, {}).keys() & {task.id for task in tasks}
    if not moving:
        return set()
    # Without the failed successors, the scheduler would choose the same bad node again and again.
    return moving | {task.id for task in newest_ended[:_FAILED_SUCCESSORS]}


def _needed_by_restart(service: Service, tasks: list[Task]) -> Task | None:
    """The old task to keep as proof that a slot has run, if the restart policy needs that."""
    if not restart_policy(service.spec.task_template).after_first_run:
        return None
    latest = restart.newest_attempt(tasks)
    return restart.earlier_run(tasks, latest) if latest else None


def _end_order(task: Task) -> tuple[int, Instant, str]:
    """Sort ended tasks by the log entry that last wrote them, which no wrong clock changes."""
    return (task.version, task.created_at, task.id)


def _retention_limit(service: Service, limit: int, *, is_vacant: bool) -> int | None:
    """How many ended tasks of a slot stay; None for all (a negative limit, as in Docker)."""
    if limit < 0:
        return None
    if limit > 0 and not is_vacant:
        limit -= 1  # the active task counts towards the limit, as in Docker
    max_attempts = restart_policy(service.spec.task_template).attempts
    if not max_attempts:
        return limit
    # The restart policy counts a slot's restarts by its ended tasks, and the first run is no
    # restart. With fewer than max_attempts + 1 of them it would never reach its maximum, and
    # restart a failing task for ever.
    return max(limit, max_attempts + 1)
