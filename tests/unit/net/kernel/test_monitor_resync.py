"""When the kernel is compared with the plan: after a change, rate-limited, and each minute."""

import pytest
from swarmlet.net.kernel.monitor import (
    FULL_RESYNC_INTERVAL,
    MIN_RESYNC_INTERVAL,
    SETTLE_TIME,
    KernelChange,
    ResyncSchedule,
)

ALL = KernelChange.RULES | KernelChange.LINKS


@pytest.fixture
def schedule():
    """A schedule whose last comparison was one second before time 0."""
    schedule = ResyncSchedule()
    assert schedule.due(-MIN_RESYNC_INTERVAL, full=False) == ALL
    schedule.begin_resync(-MIN_RESYNC_INTERVAL)
    return schedule


def test_a_burst_of_changes_causes_one_comparison_after_the_settle_time(schedule):
    assert schedule.invalidate(KernelChange.LINKS, 0.0)
    assert not schedule.invalidate(KernelChange.LINKS, SETTLE_TIME / 2)
    assert schedule.due(SETTLE_TIME / 2, full=False) == KernelChange.NONE
    assert schedule.next_resync == SETTLE_TIME
    assert schedule.due(SETTLE_TIME, full=False) == KernelChange.LINKS


def test_comparisons_keep_a_minimum_interval(schedule):
    schedule.begin_resync(0.0)
    schedule.invalidate(KernelChange.LINKS, 0.0)
    assert schedule.next_resync == MIN_RESYNC_INTERVAL


def test_partial_comparisons_do_not_delay_the_full_one(schedule):
    schedule.begin_resync(FULL_RESYNC_INTERVAL / 2, KernelChange.PORTS)
    assert schedule.due(FULL_RESYNC_INTERVAL, full=False) == ALL


def test_a_full_comparison_is_due_once_a_minute_without_any_change(schedule):
    at = FULL_RESYNC_INTERVAL - MIN_RESYNC_INTERVAL
    assert schedule.next_resync == at
    assert schedule.due(at - 1, full=False) == KernelChange.NONE
    assert schedule.due(at, full=False) == ALL
