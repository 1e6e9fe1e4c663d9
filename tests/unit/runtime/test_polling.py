"""Periodic checks with a shared timer, in virtual time."""

from unittest import mock

import pytest
import trio
import trio.testing
from swarmlet.runtime.polling import coarse_deadline, poll_until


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


async def test_poll_until_keeps_waiting_if_the_condition_turns_false_before_it_returns(
    autojump_clock,
):
    await poll_until(mock.Mock(side_effect=[True, False, True, True]), period=1)
    assert trio.current_time() == 2


async def test_a_cancelled_wait_is_checked_no_more(autojump_clock):
    condition = mock.Mock(return_value=False)
    with trio.move_on_after(2.5):
        await poll_until(condition, period=1)
    await trio.sleep(10)
    assert condition.call_count == 2


async def test_an_error_in_a_polled_condition_reaches_only_its_waiter(autojump_clock):
    with pytest.raises(KeyError):
        await poll_until(mock.Mock(side_effect=KeyError), period=1)
    await poll_until(lambda: True, period=1)
    assert trio.current_time() == 2


async def test_coarse_deadline_rounds_only_long_delays_to_whole_seconds(autojump_clock):
    await trio.sleep(0.25)
    assert (coarse_deadline(0.5), coarse_deadline(5)) == (0.75, 5)
