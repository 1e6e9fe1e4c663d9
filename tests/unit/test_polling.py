"""Shared timers, in virtual time."""

import math
from unittest import mock

import pytest
import trio
import trio.testing
from swarmlet.polling import Wakeup, coarse_deadline, poll_until


async def test_each_condition_is_checked_at_its_own_period(autojump_clock):
    ended = {}

    async def wait(start, period, true_from):
        await trio.sleep_until(start)
        await poll_until(lambda: trio.current_time() >= true_from, period=period)
        ended[start] = trio.current_time()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait, 0, 10, 11)
        nursery.start_soon(wait, 1, 0.5, 2.2)  # earlier than the timer that runs
        nursery.start_soon(wait, 2, 1, 0)
        nursery.start_soon(wait, 30, 1, 32)  # after a time without any
    assert ended == {0: 20, 1: 2.5, 2: 3, 30: 32}


async def test_the_condition_holds_when_the_waiter_continues(autojump_clock):
    await poll_until(mock.Mock(side_effect=[True, False, True, True]), period=1)
    assert trio.current_time() == 2


async def test_a_cancelled_wait_is_checked_no_more(autojump_clock):
    condition = mock.Mock(return_value=False)
    with trio.move_on_after(2.5):
        await poll_until(condition, period=1)
    await trio.sleep(10)
    assert condition.call_count == 2


async def test_an_error_reaches_only_its_waiter(autojump_clock):
    with pytest.raises(KeyError):
        await poll_until(mock.Mock(side_effect=KeyError), period=1)
    await poll_until(lambda: True, period=1)
    assert trio.current_time() == 2


async def test_only_long_delays_end_on_whole_seconds(autojump_clock):
    await trio.sleep(0.25)
    assert (coarse_deadline(0.5), coarse_deadline(5)) == (0.75, 5)


@pytest.mark.parametrize("set_at", [0, 1, 2, 3, 4])
async def test_a_wakeup_is_never_lost(autojump_clock, nursery, set_at):
    wakeup = Wakeup()

    async def wake():
        await trio.sleep_until(set_at)
        wakeup.set()
        wakeup.set()

    nursery.start_soon(wake)
    await trio.sleep(1)
    await wakeup.wait_until(3)
    assert trio.current_time() == min(max(set_at, 1), 3)
    await wakeup.wait_until(9)
    assert trio.current_time() == max(set_at, 1)
    wakeup.clear()
    await wakeup.wait_until(9)
    assert trio.current_time() == 9


@pytest.mark.parametrize(("limit", "deadline"), [(0, -math.inf), (0, 1), (1, 1), (1, math.inf)])
async def test_a_wait_can_be_cancelled_and_repeated(autojump_clock, limit, deadline):
    wakeup = Wakeup()
    with trio.move_on_at(limit) as scope:
        await wakeup.wait_until(deadline)
    assert scope.cancelled_caught
    with trio.testing.assert_checkpoints():
        await wakeup.wait_until(0)
