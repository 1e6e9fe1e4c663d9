"""Long computations beside the loop."""

import pytest
import trio
from swarmlet.net.plan.checkpoints import BATCH, paced
from swarmlet.net.worker import compute


async def test_a_short_computation_runs_on_the_loop():
    assert await compute(trio.lowlevel.current_task, is_long=False) is trio.lowlevel.current_task()


@pytest.mark.parametrize("size", [0, BATCH, BATCH + 1, 3 * BATCH])
async def test_checkpoints_leave_no_item_out(size):
    assert await compute(lambda: list(paced(range(size))), is_long=True) == list(range(size))


async def test_a_long_computation_is_cancelled_at_a_checkpoint():
    seen = []

    def walk():
        trio.from_thread.run_sync(scope.cancel)
        seen.extend(paced(range(10 * BATCH)))

    with trio.CancelScope() as scope:
        await compute(walk, is_long=True)
    assert scope.cancelled_caught
    assert len(seen) == BATCH
