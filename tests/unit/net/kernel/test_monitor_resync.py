"""When a host is looked at: soon after news, not too often, and once a minute whatever happens."""

import pytest
from swarmlet.net.kernel.monitor import (
    MIN_RESYNC_INTERVAL,
    RECONCILE,
    SETTLE,
    KernelChange,
    ResyncSchedule,
)

ALL = KernelChange.RULES | KernelChange.LINKS


@pytest.fixture
def doubts():
    """Of a host that was looked at a second before 0."""
    doubts = ResyncSchedule()
    assert doubts.due(-MIN_RESYNC_INTERVAL, full=False) == ALL
    doubts.begin_resync(-MIN_RESYNC_INTERVAL)
    return doubts


def test_news_is_looked_at_when_it_has_settled(doubts):
    """All of a burst by one look, and nothing but what it is about."""
    assert doubts.invalidate(KernelChange.LINKS, 0.0)
    assert not doubts.invalidate(KernelChange.LINKS, SETTLE / 2)
    assert doubts.due(SETTLE / 2, full=False) == KernelChange.NONE
    assert doubts.next_resync == SETTLE
    assert doubts.due(SETTLE, full=False) == KernelChange.LINKS


def test_looks_keep_a_distance(doubts):
    doubts.begin_resync(0.0)
    doubts.invalidate(KernelChange.LINKS, 0.0)
    assert doubts.next_resync == MIN_RESYNC_INTERVAL


def test_partial_looks_do_not_delay_the_full_one(doubts):
    doubts.begin_resync(RECONCILE / 2, KernelChange.PORTS)
    assert doubts.due(RECONCILE, full=False) == ALL


def test_without_news_all_is_looked_at_once_a_minute(doubts):
    at = RECONCILE - MIN_RESYNC_INTERVAL
    assert doubts.next_resync == at
    assert doubts.due(at - 1, full=False) == KernelChange.NONE
    assert doubts.due(at, full=False) == ALL
