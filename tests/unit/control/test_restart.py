"""The restart policy: when a slot's earlier attempts allow the next one."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.control.restart import next_start
from swarmlet.model.defaults import GUARD_PERIOD, GUARD_STARTS, EffectiveRestartPolicy
from swarmlet.model.objects import Task, TaskState, TaskStatus
from swarmlet.model.specs import TaskSpec
from swarmlet.runtime.clock import SECOND, Instant, Nanos

NOW = Instant(1_000 * SECOND)


def policy(
    condition: str = "any", *, delay: float = 5, attempts: int = 0, window: float = 0
) -> EffectiveRestartPolicy:
    return EffectiveRestartPolicy(
        condition, Nanos(int(delay * SECOND)), attempts, Nanos(int(window * SECOND))
    )


def attempt(
    state: TaskState, *, created: float, ended: float | None = None, spec_version: int = 1
) -> Task:
    end = created + 1 if ended is None else ended
    return Task(
        id=f"t{created:09.3f}",
        created_at=Instant(int(created * SECOND)),
        service_id="s",
        service_name="web",
        slot=1,
        spec=TaskSpec(),
        spec_version=spec_version,
        status=TaskStatus(state=state, at=Instant(int(end * SECOND))),
        desired=TaskState.SHUTDOWN,
    )


def decide(
    rules: EffectiveRestartPolicy, attempts: Sequence[Task], *, spec_version: int = 1
) -> Instant | None:
    return next_start(rules, attempts, spec_version=spec_version, now=NOW)


@pytest.mark.parametrize(
    ("condition", "state", "again"),
    [
        ("any", TaskState.COMPLETE, True),
        ("any", TaskState.FAILED, True),
        ("any", TaskState.REJECTED, True),
        ("on-failure", TaskState.COMPLETE, False),
        ("on-failure", TaskState.FAILED, True),
        ("on-failure", TaskState.REJECTED, True),
        ("none", TaskState.COMPLETE, False),
        ("none", TaskState.FAILED, False),
        ("none", TaskState.SHUTDOWN, True),
        ("none", TaskState.ORPHANED, True),
        ("none", TaskState.RUNNING, True),
    ],
)
def test_the_restart_condition_decides_which_ended_tasks_are_replaced(condition, state, again):
    """A task that was stopped or lost its node is replaced under any condition."""
    start = decide(policy(condition), [attempt(state, created=900)])
    assert (start is not None) == again


def test_the_restart_delay_counts_from_now():
    assert decide(policy(delay=5), [attempt(TaskState.FAILED, created=900)]) == NOW + 5 * SECOND


@pytest.mark.parametrize("state", [TaskState.SHUTDOWN, TaskState.ORPHANED, TaskState.RUNNING])
def test_a_stopped_or_orphaned_task_is_replaced_without_delay(state):
    """RUNNING stands for a task that was told to stop because its node is down or drained."""
    assert decide(policy(delay=5), [attempt(state, created=900)]) == NOW


def test_an_empty_slot_starts_at_once():
    assert decide(policy(), []) == NOW


def test_restart_attempts_of_an_older_template_do_not_count():
    old = [attempt(TaskState.FAILED, created=900 + i) for i in range(4)]
    assert decide(policy(attempts=1), old, spec_version=2) == NOW


def failures(*created: float) -> list[Task]:
    return [attempt(TaskState.FAILED, created=second) for second in created]


def test_max_attempts_counts_restarts_not_starts():
    assert decide(policy(attempts=2), failures(900, 910)) is not None
    assert decide(policy(attempts=2), failures(900, 910, 920)) is None


def test_only_restart_attempts_within_the_window_count():
    """Restarts at 700 and 990; the last one ended at 991."""
    assert decide(policy(attempts=2, window=60), failures(600, 700, 990)) is not None
    assert decide(policy(attempts=2, window=300), failures(600, 700, 990)) is None


def test_waiting_does_not_restore_used_up_restart_attempts():
    """The window reaches back from the last failure, not from now."""
    used_up = failures(900, 910, 920)
    rules = policy(attempts=2, window=30)
    for seconds in (0, 100, 10_000):
        now = Instant(NOW + seconds * SECOND)
        assert next_start(rules, used_up, spec_version=1, now=now) is None


def test_the_first_restarts_are_not_rate_limited():
    quick = failures(*(999 + i / 10 for i in range(GUARD_STARTS - 1)))
    assert decide(policy(delay=0), quick) == NOW


def test_a_fast_crash_loop_is_rate_limited():
    quick = failures(*(999 + i / 10 for i in range(GUARD_STARTS)))
    assert decide(policy(delay=0), quick) == 999 * SECOND + GUARD_PERIOD


def in_log_order(*attempts: Task) -> list[Task]:
    """The tasks as the store has them, if they ended in this order."""
    return [replace(t, version=n, updated_at=t.status.at) for n, t in enumerate(attempts)]


def test_a_task_that_completes_after_the_clock_was_set_back_is_still_the_last_attempt():
    completed = attempt(TaskState.COMPLETE, created=2_000, ended=990)
    assert decide(policy("on-failure"), in_log_order(*failures(900), completed)) is None


def test_restarts_under_a_clock_that_was_ahead_are_outside_the_window():
    attempts = in_log_order(*failures(9_000, 9_010, 990))
    assert decide(policy(attempts=2, window=60), attempts) is not None


def test_restarts_under_a_clock_that_was_ahead_do_not_count_for_the_rate_limit():
    assert decide(policy(delay=0), failures(*range(9_000, 9_000 + GUARD_STARTS))) == NOW


@given(
    st.lists(st.integers(0, 2_000), max_size=12),
    st.sampled_from([0.0, 0.1, 5.0]),
    st.sampled_from([TaskState.FAILED, TaskState.COMPLETE, TaskState.SHUTDOWN]),
)
def test_the_restart_wait_is_bounded_whatever_the_timestamps(created, delay, state):
    """The start is never in the past, and never later than the delay or the rate limit needs."""
    start = decide(policy(delay=delay), [attempt(state, created=second) for second in created])
    assert start is not None
    assert NOW <= start <= NOW + max(int(delay * SECOND), GUARD_PERIOD)


def test_a_task_that_crashes_at_once_is_started_less_than_twice_a_second():
    """Simulated: a slot with delay 0 whose task fails at once; the reaper keeps five attempts."""
    now, starts = 0, list[Task]()
    for _ in range(60):
        begin = next_start(policy(delay=0), starts[-5:], spec_version=1, now=Instant(now))
        assert begin is not None
        now = begin
        starts.append(attempt(TaskState.FAILED, created=now / SECOND))
        now += SECOND // 1000
    spent = starts[-1].created_at - starts[0].created_at
    assert spent > 30 * SECOND
