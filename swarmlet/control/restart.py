"""Applies the restart policy: whether a slot's next task starts now, later, or never.

The answer is derived from the attempts that the store still has, so a new leader gives the same.
Only attempts at the service's current version count: a changed template starts afresh, as in
swarmkit. Sources: swarmkit's orchestrator/restart, and the Engine API's ``RestartPolicy``.
"""

from collections.abc import Iterable
from typing import Final

from swarmlet.model.defaults import (
    GUARD_PERIOD,
    GUARD_STARTS,
    EffectiveRestartPolicy,
    restart_policy,
)
from swarmlet.model.objects import Task, TaskState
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
    tasks = list(attempts)
    newest = max(tasks, key=_age, default=None)
    if newest is None or not newest.ended_at or ended_by_itself(newest):
        return newest
    survivors = (
        task for task in tasks if ended_by_itself(task) and task.ended_at > newest.ended_at
    )
    return max(survivors, key=_age, default=newest)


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
    history = sorted((t for t in attempts if t.spec_version == spec_version), key=_age)
    last = newest_attempt(history)
    if last is None or not ended_by_itself(last):
        return now
    if not should_restart(policy, last) or _is_exhausted(policy, history, last):
        return None
    # A rejected task ended while it was prepared, where its successor would end as well and at
    # once: that one is not made before its time, so the delay counts from the end, not from now.
    since = min(last.status.at, now) if was_rejected(last) or from_end else now
    return Instant(max(since + policy.delay, _backoff_until(history, now), now))


def was_rejected(task: Task) -> bool:
    """Whether a task could not even be prepared (no such image, a bad mount)."""
    return task.status.state is TaskState.REJECTED


def _age(task: Task) -> tuple[int, Instant, str]:
    return (task.spec_version, task.created_at, task.id)


def should_restart(policy: EffectiveRestartPolicy, last: Task) -> bool:
    """Whether the policy's condition asks for a successor to a task that ended by itself."""
    if policy.condition == "on-failure":
        return last.status.state is not TaskState.COMPLETE
    return policy.condition == "any"


def runs_once(spec: ServiceSpec) -> bool:
    """Whether a service's tasks are meant to run only once: a job, or restart condition none."""
    return spec.is_job or restart_policy(spec.task_template).condition == "none"


def _is_exhausted(policy: EffectiveRestartPolicy, history: list[Task], last: Task) -> bool:
    """Whether a slot has used up the restart policy's attempts. The first run is no restart.

    The window reaches back from the last end, not from now: waiting does not bring attempts back.
    The reaper keeps enough ended tasks for this count (``max_attempts`` + 1).
    """
    if not policy.attempts:
        return False
    restarts = [task for task in history if ended_by_itself(task)][1:]
    if policy.window:
        since = max(last.status.at, last.created_at) - policy.window
        restarts = [task for task in restarts if task.created_at >= since]
    return len(restarts) >= policy.attempts


def _backoff_until(history: list[Task], now: Instant) -> int:
    """The earliest start that the restart rate limit allows; bounded even if clocks jumped."""
    if len(history) < GUARD_STARTS:
        return now
    return min(history[-GUARD_STARTS].created_at, now) + GUARD_PERIOD
