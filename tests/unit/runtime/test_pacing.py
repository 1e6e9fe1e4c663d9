"""Long work takes a bounded share of each round of the event loop."""

from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest
import trio
from swarmlet.runtime import pacing
from swarmlet.runtime.checkpoints import BATCH, checkpoint, paced
from swarmlet.runtime.pacing import (
    LONG_ROUND,
    TIME_SLICE,
    RateLimiter,
    RoundGate,
    compute,
    run_paced,
    run_step,
    run_steps,
)
from trio.testing import assert_no_checkpoints


async def test_work_that_fits_in_one_time_slice_does_not_yield_to_the_event_loop(mock_clock):
    with assert_no_checkpoints():
        assert await run_steps([0, None, 2]) == [0, 2]


async def test_many_tasks_share_one_time_slice_in_each_round_of_the_loop(mock_clock):
    results, rounds = list[list[int]](), [0.0]

    def step(number: int) -> int:
        mock_clock.jump(TIME_SLICE / 4)
        return number

    async def work() -> None:
        results.append(await run_steps(map(step, range(10))))

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(work)
        while len(results) < 50:
            await trio.lowlevel.checkpoint()
            rounds.append(trio.current_time())
    assert results == [list(range(10))] * 50
    # This task may run first in one round and last in the next.
    assert max(after - before for before, after in pairwise(rounds)) < 3 * TIME_SLICE


async def test_many_tasks_of_one_kind_do_not_starve_another_kind(mock_clock, nursery):
    client_steps = []

    async def client():
        while True:
            await run_step(lambda: client_steps.append(mock_clock.jump(2 * TIME_SLICE)))

    for _ in range(100):
        nursery.start_soon(client)
    for _ in range(10):
        await run_step(lambda: mock_clock.jump(2 * TIME_SLICE))
    assert 5 <= len(client_steps) <= 20


async def test_round_gate_does_not_block_while_the_loop_iteration_is_short(mock_clock):
    gate = RoundGate(2)
    with assert_no_checkpoints():
        for _ in range(10):
            await gate.wait()


async def test_round_gate_spreads_a_burst_of_tasks_over_loop_iterations(mock_clock):
    gate, done, rounds = RoundGate(2), [], [0.0]

    async def work():
        await gate.wait()
        mock_clock.jump(TIME_SLICE)
        done.append(None)

    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(work)
        while len(done) < 100:
            await trio.lowlevel.checkpoint()
            rounds.append(trio.current_time())
    assert max(after - before for before, after in pairwise(rounds)) < LONG_ROUND + 4 * TIME_SLICE


async def test_a_rate_limiter_passes_a_burst_at_once_and_the_rest_at_its_rate(autojump_clock):
    limiter, times = RateLimiter(rate=2, burst=3), list[float]()
    for _ in range(5):
        await limiter.wait()
        times.append(trio.current_time())
    assert times == [0, 0, 0, 0.5, 1]


async def test_a_worker_thread_gets_one_time_slice_per_event_loop_iteration(monkeypatch):
    steps, seen = [0], [0]
    clock = SimpleNamespace(thread_time=lambda: steps[0] * TIME_SLICE * 0.3)
    monkeypatch.setattr(pacing, "time", clock)

    def work() -> None:
        for _ in range(100):
            steps[0] += 1
            checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(compute, work, is_long=True))
        while seen[-1] < 100:
            await trio.lowlevel.checkpoint()
            seen.append(steps[0])
    # A slice has four steps; one slice may end and the next begin between two samples.
    assert max(after - before for before, after in pairwise(seen)) <= 8
    run_paced(work)  # on the loop itself it must not wait


async def test_a_short_computation_runs_on_the_loop():
    assert await compute(trio.lowlevel.current_task, is_long=False) is trio.lowlevel.current_task()


@pytest.mark.parametrize("size", [0, BATCH, BATCH + 1, 3 * BATCH])
async def test_paced_iteration_yields_every_item(size):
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
