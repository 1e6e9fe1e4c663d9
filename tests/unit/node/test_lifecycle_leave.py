"""Refusals and waits when a manager leaves the cluster."""

from unittest import mock

import pytest
import trio
import trio.testing
from swarmlet.api.backend import ManagerHealth
from swarmlet.errors import Unavailable
from swarmlet.node import lifecycle


@pytest.mark.parametrize(
    ("managers", "message", "advice"),
    [
        (0, "promotion has not finished", "demote this node first"),
        (1, "last manager erases all current state", "make another node a manager"),
        (3, "leaves 2 managers out of 3", "demote this node first"),
    ],
)
def test_refused_leave_gives_advice_that_fits_the_number_of_managers(managers, message, advice):
    """For example, the last manager cannot be demoted."""
    health = [ManagerHealth(leader=n == 0, reachable=True) for n in range(managers)]
    with pytest.raises(Unavailable, match=message) as caught:
        lifecycle.refuse_manager(health)
    assert advice in caught.value.advice


async def test_leave_waits_for_a_pending_demotion():
    """`node demote` returns before the node has noticed; `leave` may follow in the next moment."""
    role_manager = mock.Mock()
    role_manager.is_demoted.return_value = True
    gone = role_manager.manager_gone = trio.Event()
    done = trio.Event()

    async def settle() -> None:
        await lifecycle.wait_for_demotion(role_manager)
        done.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(settle)
        await trio.testing.wait_all_tasks_blocked()
        assert not done.is_set()
        gone.set()


async def test_leave_stops_waiting_for_a_stuck_demotion(autojump_clock):
    role_manager = mock.Mock(manager_gone=trio.Event())
    await lifecycle.wait_for_demotion(role_manager)
    assert trio.current_time() < 10


async def test_leave_does_not_wait_without_a_pending_demotion(autojump_clock):
    role_manager = mock.Mock(manager_gone=trio.Event())
    role_manager.is_demoted.return_value = False
    began = trio.current_time()
    await lifecycle.wait_for_demotion(role_manager)
    assert trio.current_time() == began
