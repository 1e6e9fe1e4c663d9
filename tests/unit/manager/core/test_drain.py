"""A task is stopped once no node sends it connections, or after a timeout."""

import pytest
from swarmlet.manager.core.drain import LINGER, PATIENCE, DrainTracker


@pytest.fixture
def tracker():
    withdrawals = DrainTracker()
    withdrawals.begin(["t"], {"a": 3, "b": 7}, 10.0)
    return withdrawals


def test_a_task_stops_a_short_delay_after_all_nodes_confirm_its_withdrawal(tracker):
    """The extra time lets requests in flight finish."""
    tracker.confirm("a", 3, 10.1)
    assert tracker.wake_at == 10.0 + PATIENCE
    tracker.confirm("b", 8, 10.2)
    assert tracker.wake_at == 10.2 + LINGER
    assert tracker.is_draining("t")
    assert tracker.expired(10.2 + LINGER) == [(["t"], set())]
    assert not tracker.is_draining("t")


def test_the_confirmation_of_an_earlier_message_is_ignored(tracker):
    tracker.confirm("a", 2, 10.2)
    tracker.remove_node("b", 10.3)
    assert tracker.wake_at == 10.0 + PATIENCE
    tracker.confirm("a", 3, 10.4)
    assert tracker.wake_at == 10.4 + LINGER


def test_a_node_that_is_lost_is_not_waited_for(tracker):
    tracker.remove_node("a", 10.1)
    tracker.remove_node("b", 10.2)
    assert tracker.wake_at == 10.2 + LINGER


def test_a_task_stop_waits_for_a_forwarding_update_that_is_still_in_flight():
    """The message may be in transit, or its rules not yet applied."""
    withdrawals = DrainTracker()
    withdrawals.begin(["t"], {"a": 3}, 10.0)
    withdrawals.confirm("a", 2, 10.1)
    assert withdrawals.wake_at == 10.0 + PATIENCE
    withdrawals.confirm("a", 3, 10.2)
    assert withdrawals.wake_at == 10.2 + LINGER


def test_a_reconnected_node_confirms_with_the_first_message_of_its_new_session(tracker):
    """The node may have missed the messages of its earlier session."""
    tracker.remove_node("b", 10.1)
    tracker.on_reconnect("a", 1)
    tracker.confirm("a", 1, 10.2)
    assert tracker.wake_at == 10.2 + LINGER


def test_the_delay_after_the_last_confirmation_never_extends_the_drain_timeout(tracker):
    tracker.remove_node("a", 10.1)
    tracker.remove_node("b", 10.0 + PATIENCE - LINGER / 2)
    assert tracker.wake_at == 10.0 + PATIENCE


def test_a_silent_node_delays_a_stop_only_until_the_timeout(tracker):
    assert tracker.wake_at == 10.0 + PATIENCE
    assert tracker.expired(10.0 + PATIENCE / 2) == []
    assert tracker.expired(10.0 + PATIENCE) == [(["t"], {"a", "b"})]
    assert not tracker.is_draining("t")
    assert tracker.wake_at == float("inf")


def test_a_stop_does_not_wait_if_no_node_forwards_to_the_task():
    withdrawals = DrainTracker()
    withdrawals.begin(["t"], {}, 0.0)
    assert not withdrawals.is_draining("t")
