"""Whether an update has failed in one slot, as read from the slot's tasks.

An update's own tasks carry the service's ``spec_version``. In each slot one of those is the
*deciding attempt*: the first that came up, ended by itself, or missed its deadline. It shows
whether the slot failed, and when the delay and the monitor period start. The reaper keeps it during
the update, so all progress is in the store (docs/design/control.md).
"""

from collections.abc import Sequence

from swarmlet.control import restart
from swarmlet.control.decision import is_far_ahead
from swarmlet.control.outcomes import outage_grace, proof, trial
from swarmlet.model import serving
from swarmlet.model.defaults import PROGRESS_GRACE, progress_timeout, restart_policy
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.runtime.clock import Instant


def progress_deadline(service: Service, task: Task) -> Instant | None:
    """The deadline for a starting task's next status report; None if the task is not starting.

    A task that no node has room for has no deadline: the update's message says what it waits for.
    One that has a process must serve by then, whatever it reports.
    """
    has_process = task.status.state >= TaskState.STARTING and task.status.container is not None
    has_own_timeout = serving.TIMEOUT.name in service.spec.labels
    if serving.is_optional(task.spec) and has_process and not has_own_timeout:
        return None  # a late task is replaced, which could end a long migration of its data
    if timeout := ready_timeout(service, task):
        since = task.unready_since or task.updated_at
        return Instant(since + timeout - progress_grace(service, task))
    if not TaskState.ASSIGNED <= task.status.state < TaskState.RUNNING:
        return None
    limit = progress_timeout(service.spec.task_template)
    return Instant(max(task.updated_at, task.not_before) + limit)


def ready_timeout(service: Service, task: Task) -> int:
    """The time that a task has to come to serve; 0 if it does not wait for that."""
    if task.status.unready:
        return serving.TIMEOUT.get(service.spec.labels, serving.DEFAULT_TIMEOUT)
    container = task.status.container
    is_starting = task.status.state is TaskState.STARTING and container and container.pid
    return serving.TIMEOUT.get(service.spec.labels, 0) if is_starting else 0


def progress_grace(service: Service, task: Task) -> int:
    """The time after a task's deadline in which a report that was delayed still counts."""
    return min(PROGRESS_GRACE, ready_timeout(service, task) // 2 or PROGRESS_GRACE)


def missed_deadline(task: Task, now: Instant) -> bool:
    """Whether an update has declared a task failed for not starting in time."""
    if task.late_at <= now:
        return task.late_at > 0
    return is_far_ahead(task.late_at, progress_timeout(task.spec) + PROGRESS_GRACE, now)


def deciding_attempt(attempts: Sequence[Task], now: Instant) -> Task | None:
    """The task that decides a slot's update: the first that ran, ended or missed its deadline."""
    if len(attempts) < 2:
        return next(iter(attempts), None)
    history = sorted(attempts, key=lambda task: (task.created_at, task.id))
    decided_tasks = (task for task in history if decided_at(task, now) is not None)
    return next(decided_tasks, history[-1] if history else None)


def decided_at(task: Task, now: Instant) -> Instant | None:
    """When a task first ran, ended by itself or missed its deadline; None if it has not yet."""
    times = [task.late_at] if missed_deadline(task, now) else []
    if task.running_at or task.status.state is TaskState.RUNNING:
        times.append(task.running_at or task.created_at)
    if restart.ended_by_itself(task):
        times.append(task.ended_at or task.status.at)
    return min(times, default=None)


def _has_failed(service: Service, task: Task, monitor: int, now: Instant) -> bool:
    """Whether a slot's deciding attempt counts as a failure of the update."""
    if missed_deadline(task, now):
        return True  # or a task that hangs at its start would hold the update for ever
    if not restart.ended_by_itself(task):
        return False  # a drain or a lost node says nothing about the new version
    if task.status.stopped_by_hand:
        return False
    policy = restart_policy(service.spec.task_template)
    if restart.has_succeeded(service.spec, task) and not restart.should_restart(policy, task):
        # The restart policy allows this exit. Otherwise each update of a service that does its
        # work and ends would pause.
        return False
    if not task.running_at:
        return True
    # After the monitor period, a crash is left to the restart policy. Otherwise any crash of a
    # slot that was updated long ago could roll a slow update back.
    ended_at = task.ended_at or task.status.at
    return ended_at - task.running_at <= monitor


def failed_attempt(
    service: Service, attempts: Sequence[Task], monitor: int, now: Instant
) -> Task | None:
    """The task by which the update has failed in a slot, if it has."""
    first = deciding_attempt(attempts, now)
    if first is None or missed_deadline(first, now):
        return first
    failed = first_failure(service, first, attempts, monitor, now)
    return None if failed and outage_grace.excuses(service, failed, attempts) else failed


def first_failure(
    service: Service, first: Task, attempts: Sequence[Task], monitor: int, now: Instant
) -> Task | None:
    """A slot's earliest failure that counts, excused or not. ``first`` is its deciding attempt."""
    if _has_failed(service, first, monitor, now):
        return first
    if trial.is_watched(service) and (crash := _crash_in_first_minute(service, attempts)):
        return crash
    return proof.failed_attempt(service, attempts)


def _crash_in_first_minute(service: Service, attempts: Sequence[Task]) -> Task | None:
    # Later attempts count too, or a drain in the first minute would hide a version that dies.
    began = min((task.running_at for task in attempts if task.running_at), default=0)
    crashed = (task for task in attempts if trial.has_crashed(service.spec, task))
    in_time = (task for task in crashed if task.ended_at - began <= trial.FIRST_MINUTE)
    return min(in_time, key=lambda task: (task.ended_at, task.id), default=None)
