"""A task is stopped when nobody sends it connections any more, or when that took too long."""

import pytest
from swarmlet.manager.core.drain import LINGER, PATIENCE, DrainTracker


@pytest.fixture
def one():
    withdrawals = DrainTracker()
    withdrawals.begin(["t"], {"a": 3, "b": 7}, 10.0)
    return withdrawals


def test_it_is_held_until_the_last_node_confirms_and_a_little_longer(one):
    """What is under way then is still answered."""
    one.confirm("a", 3, 10.1)
    assert one.wake_at == 10.0 + PATIENCE
    one.confirm("b", 8, 10.2)
    assert one.wake_at == 10.2 + LINGER
    assert one.is_draining("t")
    assert one.expired(10.2 + LINGER) == [(["t"], set())]
    assert not one.is_draining("t")


def test_an_older_confirmation_says_nothing(one):
    one.confirm("a", 2, 10.2)
    one.remove_node("b", 10.3)
    assert one.wake_at == 10.0 + PATIENCE
    one.confirm("a", 3, 10.4)
    assert one.wake_at == 10.4 + LINGER


def test_a_node_that_is_lost_is_not_waited_for(one):
    one.remove_node("a", 10.1)
    one.remove_node("b", 10.2)
    assert one.wake_at == 10.2 + LINGER


def test_what_was_told_before_is_waited_for_too():
    """The message is on its way, or its rules are not in force yet."""
    withdrawals = DrainTracker()
    withdrawals.begin(["t"], {"a": 3}, 10.0)
    withdrawals.confirm("a", 2, 10.1)
    assert withdrawals.wake_at == 10.0 + PATIENCE
    withdrawals.confirm("a", 3, 10.2)
    assert withdrawals.wake_at == 10.2 + LINGER


def test_a_node_that_comes_back_confirms_all_that_it_is_told_anew(one):
    """It may not have heard of what its earlier session was told."""
    one.remove_node("b", 10.1)
    one.on_reconnect("a", 1)
    one.confirm("a", 1, 10.2)
    assert one.wake_at == 10.2 + LINGER


def test_the_last_word_never_makes_it_wait_longer(one):
    one.remove_node("a", 10.1)
    one.remove_node("b", 10.0 + PATIENCE - LINGER / 2)
    assert one.wake_at == 10.0 + PATIENCE


def test_a_silent_node_holds_a_task_only_so_long(one):
    assert one.wake_at == 10.0 + PATIENCE
    assert one.expired(10.0 + PATIENCE / 2) == []
    assert one.expired(10.0 + PATIENCE) == [(["t"], {"a", "b"})]
    assert not one.is_draining("t")
    assert one.wake_at == float("inf")


def test_what_nobody_serves_is_not_held():
    withdrawals = DrainTracker()
    withdrawals.begin(["t"], {}, 0.0)
    assert not withdrawals.is_draining("t")
