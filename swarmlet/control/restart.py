"""Applies the restart policy: whether a slot's next task starts now, later, or never.

The answer is derived from the attempts that the store still has, so a new leader gives the same.
Only attempts at the service's current version count: a changed template starts afresh, as in
swarmkit. Sources: swarmkit's orchestrator/restart, and the Engine API's ``RestartPolicy``.
"""

from collections.abc import Iterable
from typing import Final

from swarmlet.control.decision import is_far_ahead
from swarmlet.control.pressure import delay_after_endings
from swarmlet.model.defaults import (
    GUARD_PERIOD,
    GUARD_STARTS,
    LONG_RUN,
    EffectiveRestartPolicy,
    restart_policy,
)
from swarmlet.model.objects import Task, TaskCause, TaskState
from swarmlet.model.serving import has_clients
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.clock import Instant

#: The states of a task that ended by itself. SHUTDOWN (we stopped it) and ORPHANED (its node is
#: gone) are no failures of the task: they count as no attempt and cause no delay.
_BY_ITSELF: Final = frozenset({TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED})


def ended_by_itself(task: Task) -> bool:
    """Whether a task completed, failed or was rejected, rather than being stopped or orphaned."""
    return task.status.state in _BY_ITSELF


def newest_attempt(attempts: Iterable[Task]) -> Task | None:
    """The latest of the tasks that a slot has had.

    A replacement that was stopped because a down node came back is newer than the task that stayed.
    But once the task that stayed has exited, it counts as the latest.
    """
    tasks = _oldest_first(attempts)[::-1]
    newest = next(iter(tasks), None)
    if newest is None or not newest.ended_at or ended_by_itself(newest):
        return newest
    # If the stopped replacement counted, the exit would escape the restart policy and its delay.
    survivors = (
        task for task in tasks if ended_by_itself(task) and task.ended_at > newest.ended_at
    )
    return next(survivors, newest)


def next_start(
    policy: EffectiveRestartPolicy,
    attempts: Iterable[Task],
    *,
    spec_version: int,
    now: Instant,
    from_end: bool = False,
) -> Instant | None:
    """When the slot's next attempt may start: ``now`` for at once, None for never.

    ``attempts`` are the tasks in the slot that the store still has, in any order. ``from_end``:
    the delay counts from the end of the last attempt, since the next one is made only when due.
    """
    # If older versions counted, a fixed version could find the slot's attempts used up.
    history = _oldest_first(task for task in attempts if task.spec_version == spec_version)
    last = newest_attempt(history)
    if last is None or not ended_by_itself(last):
        # Otherwise a drain or a lost node would empty the slot for good under the condition "none".
        return now
    is_wanted = should_restart(policy, last) or _fails_after_first_run(policy, history, last)
    if not is_wanted or _is_exhausted(policy, history, last):
        return None
    # A rejected task ended while it was prepared, where its successor would end as well and at
    # once: that one is not made before its time, so the delay counts from the end, not from now.
    since = last.status.at if was_rejected(last) or from_end else now
    after_delay = _wait_end(since, policy.delay, now)
    # Without a delay, a task that crashes at once would flood its engine and the cluster's log.
    after_backoff = _backoff_until(history, now)
    # A runaway task would bring its node to the brink again and again.
    after_rest = _wait_end(last.status.at, delay_after_endings(history, last), now)
    return Instant(max(after_delay, after_backoff, after_rest, now))


def was_rejected(task: Task) -> bool:
    """Whether a task could not even be prepared (no such image, a bad mount)."""
    return task.status.state is TaskState.REJECTED


def _oldest_first(attempts: Iterable[Task]) -> list[Task]:
    """Sort tasks by their creation, also if the clock was set back in between.

    A task that is dated after the last change of any of them got its date from the earlier clock.
    """
    tasks = list(attempts)
    if len(tasks) < 2:
        return tasks
    _, last_change = max((t.version, max(t.created_at, t.updated_at)) for t in tasks)
    return sorted(
        tasks, key=lambda t: (t.spec_version, t.created_at <= last_change, t.created_at, t.id)
    )


def should_restart(policy: EffectiveRestartPolicy, last: Task) -> bool:
    """Whether the policy's condition asks for a successor to a task that ended by itself."""
    if policy.condition == "on-failure":
        return last.status.state is not TaskState.COMPLETE
    return policy.condition == "any"


def _fails_after_first_run(policy: EffectiveRestartPolicy, history: list[Task], last: Task) -> bool:
    """Whether to restart a failed task, because its history shows that it is no one-time task.

    Nothing in the spec tells such a task from a server. But a server that was rebooted or moved,
    was healthy, or has run for long, may have failed only because the cluster took its database
    away for a moment.
    """
    if not policy.after_first_run or last.status.state is TaskState.COMPLETE:
        return False
    is_rebooted = last.status.cause is TaskCause.FAILED_AFTER_BOOT
    has_served = _was_healthy(last) or has_run_long(last)
    return is_rebooted or has_served or earlier_run(history, last) is not None


def _was_healthy(task: Task) -> bool:
    """Whether a task has passed a health check of its spec. Until then, it is not running."""
    return bool(task.running_at) and task.spec.container.has_health_check


def earlier_run(tasks: Iterable[Task], latest: Task) -> Task | None:
    """The last task of the same version that had a process before a slot's latest one."""
    others = (t for t in tasks if t.id != latest.id and t.spec_version == latest.spec_version)
    return newest_attempt(filter(has_had_process, others))


def has_had_process(task: Task) -> bool:
    container = task.status.container
    has_process = container is not None and (container.pid > 0 or container.exit_code is not None)
    return has_process or bool(task.running_at)


def has_succeeded(spec: ServiceSpec, task: Task) -> bool:
    """Whether a task has completed. A server whose health check has never passed has failed.

    Without a check, nothing tells it from a program that needs a port for one run, as certbot does.
    """
    if task.status.state is not TaskState.COMPLETE:
        return False
    was_never_healthy = task.spec.container.has_health_check and not task.running_at
    return spec.is_job or not (was_never_healthy and has_clients(spec))


def has_run_long(task: Task) -> bool:
    return 0 < task.running_at <= task.ended_at - LONG_RUN


def runs_once(spec: ServiceSpec) -> bool:
    """Whether a service's tasks are meant to run only once: a job, or restart condition none."""
    policy = restart_policy(spec.task_template)
    return spec.is_job or (policy.condition == "none" and not policy.after_first_run)


def _is_exhausted(policy: EffectiveRestartPolicy, history: list[Task], last: Task) -> bool:
    """Whether a slot has used up the restart policy's attempts. The first run is no restart.

    The window reaches back from the last end, not from now: waiting does not bring attempts back.
    The reaper keeps enough ended tasks for this count (``max_attempts`` + 1).
    """
    if not policy.attempts:
        return False
    restarts = [task for task in history if ended_by_itself(task)][1:]
    if policy.window:
        end = max(last.status.at, last.created_at)
        restarts = [task for task in restarts if abs(end - task.created_at) <= policy.window]
    return len(restarts) >= policy.attempts


def _backoff_until(history: list[Task], now: Instant) -> int:
    """The earliest start that the restart rate limit allows."""
    if len(history) < GUARD_STARTS:
        return now
    return _wait_end(history[-GUARD_STARTS].created_at, GUARD_PERIOD, now)


def _wait_end(since: Instant, period: int, now: Instant) -> int:
    """When a wait ends: within ``period`` from now, and at once if the clock was set back."""
    return now if is_far_ahead(since + period, period, now) else min(since, now) + period
