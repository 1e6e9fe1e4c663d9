"""Periodic checks with a shared timer, in virtual time."""

from unittest import mock

import pytest
import trio
import trio.testing
from swarmlet.runtime.polling import check_early, coarse_deadline, poll_until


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


async def test_check_early_replaces_timer_checks_for_as_long_as_it_is_called(autojump_clock):
    checks = {0.5: [], 1: [], 2: []}

    async def wait(period):
        await poll_until(lambda: checks[period].append(trio.current_time()), period=period)

    async with trio.open_nursery() as nursery:
        for period in checks:
            nursery.start_soon(wait, period)
        for time in (0.25, 1.25, 2.25):
            await trio.sleep_until(time)
            check_early(1)
        await trio.sleep_until(4.25)
        nursery.cancel_scope.cancel()
    assert checks == {0.5: [n / 2 for n in range(1, 9)], 1: [0.25, 1.25, 2.25, 4], 2: [1.25, 4]}


async def test_only_long_delays_end_early_at_a_multiple_of_five_seconds(autojump_clock):
    await trio.sleep(3.25)
    assert [coarse_deadline(delay) for delay in (0.5, 5, 20)] == [3.75, 5, 20]
