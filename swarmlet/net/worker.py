"""Runs long computations in a worker thread, which pauses at their checkpoints for the loop."""

from collections.abc import Callable
from typing import TypeVar

import trio

from swarmlet.net.plan import checkpoints
from swarmlet.runtime.pacing import ThreadPacer

T = TypeVar("T")


async def compute(function: Callable[[], T], *, is_long: bool) -> T:
    """Call a function that changes nothing. A short one runs at once: a thread would cost more."""
    return await trio.to_thread.run_sync(run_paced, function) if is_long else function()


def run_paced(function: Callable[[], T]) -> T:
    """Call a function in a worker thread of trio. At a checkpoint it may also be cancelled."""
    pacer = ThreadPacer()

    def pause() -> None:
        trio.from_thread.check_cancelled()
        pacer.pause()

    checkpoints.HOOK.set(pause)  # in the thread's copy of the context
    return function()
