"""An event that can be used again."""

import math

import pytest
import trio
from swarmlet.runtime.wakeup import Wakeup
from trio.testing import wait_all_tasks_blocked


async def start_waiter(nursery, wait):
    woken = trio.Event()

    async def waiter():
        await wait()
        woken.set()

    nursery.start_soon(waiter)
    await wait_all_tasks_blocked()
    return woken


async def test_a_busy_loop_takes_several_wakeups_as_one(nursery):
    wakeup = Wakeup()
    wakeup.set()
    wakeup.set()
    assert (await start_waiter(nursery, wakeup.take)).is_set()
    assert not (await start_waiter(nursery, wakeup.take)).is_set()


async def test_notify_wakes_only_the_tasks_that_already_wait(nursery):
    wakeup = Wakeup()
    early = [await start_waiter(nursery, wakeup.wait) for _ in range(2)]
    wakeup.notify()
    late = await start_waiter(nursery, wakeup.wait)
    assert [woken.is_set() for woken in (*early, late)] == [True, True, False]


async def test_clear_does_not_strand_a_waiting_task(nursery):
    wakeup = Wakeup()
    woken = await start_waiter(nursery, wakeup.wait)
    wakeup.clear()
    wakeup.set()
    await wait_all_tasks_blocked()
    assert woken.is_set()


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
