"""Which failures of retried work count as lasting."""

import pytest
import trio
from swarmlet.runtime.setbacks import MAX_GAP, RETURNS, Setbacks


@pytest.mark.parametrize(
    ("attempts", "pause", "lasts"), [(1, 600, False), (2, 60, False), (9, 1, False), (3, 5, True)]
)
async def test_a_failure_counts_as_lasting_only_after_several_attempts_and_some_time(
    autojump_clock, attempts, pause, lasts
):
    setbacks = Setbacks()
    for _ in range(attempts):
        setbacks.failed("no")
        await trio.sleep(pause)
    assert bool(setbacks.lasting) == lasts
    setbacks.succeeded()
    assert setbacks.lasting == ""


@pytest.mark.parametrize(("gap", "lasts"), [(1, True), (MAX_GAP, True), (MAX_GAP + 1, False)])
async def test_repeated_failures_count_as_lasting_until_a_long_pause(autojump_clock, gap, lasts):
    setbacks = Setbacks()
    for _ in range(RETURNS):
        assert setbacks.lasting == ""
        setbacks.failed("no")
        setbacks.succeeded()
        await trio.sleep(gap)
    assert bool(setbacks.lasting) == lasts
    await trio.sleep(gap + 10)
    assert setbacks.lasting == ""
