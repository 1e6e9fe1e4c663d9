"""Tasks that share a pacer do a bounded amount of work in each round of the loop."""

from itertools import pairwise

import trio
from swarmlet.runtime.pacing import (
    LONG_ROUND,
    TIME_SLICE,
    Pacer,
    RateLimiter,
    RoundGate,
    ThreadPacer,
)
from trio.testing import assert_no_checkpoints


async def test_work_within_a_slice_does_not_yield(mock_clock):
    with assert_no_checkpoints():
        assert await Pacer().collect([0, None, 2]) == [0, 2]


async def test_many_tasks_share_one_slice_a_round(mock_clock):
    pacer, results, rounds = Pacer(), list[list[int]](), [0.0]

    def step(number: int) -> int:
        mock_clock.jump(TIME_SLICE / 4)
        return number

    async def work() -> None:
        results.append(await pacer.collect(map(step, range(10))))

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(work)
        while len(results) < 50:
            await trio.lowlevel.checkpoint()
            rounds.append(trio.current_time())
    assert results == [list(range(10))] * 50
    # This task may run first in one round and last in the next.
    assert max(after - before for before, after in pairwise(rounds)) < 3 * TIME_SLICE


async def test_a_gate_is_open_in_a_short_round(mock_clock):
    gate = RoundGate(2)
    with assert_no_checkpoints():
        for _ in range(10):
            await gate.wait()


async def test_a_gate_spreads_a_burst_over_rounds(mock_clock):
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


async def test_a_burst_passes_at_once_and_the_rest_at_the_rate(autojump_clock):
    limiter, times = RateLimiter(rate=2, burst=3), list[float]()
    for _ in range(5):
        await limiter.wait()
        times.append(trio.current_time())
    assert times == [0, 0, 0, 0.5, 1]


async def test_a_thread_gets_one_slice_a_round():
    steps, seen = [0], [0]
    pacer = ThreadPacer(clock=lambda: steps[0] * TIME_SLICE * 0.4)

    def work() -> None:
        for _ in range(100):
            steps[0] += 1
            pacer.pause()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, work)
        while seen[-1] < 100:
            await trio.lowlevel.checkpoint()
            seen.append(steps[0])
    # A slice has four steps; one may end and the next begin between two looks.
    assert max(after - before for before, after in pairwise(seen)) <= 8
    work()  # on the loop itself it must not wait
