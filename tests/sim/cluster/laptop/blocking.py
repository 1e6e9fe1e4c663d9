"""Lets code that blocks, such as a command, wait in the simulation's event loop.

Such code runs in a greenlet, and takes turns with a task of trio that does its waiting. With real
threads, the kernel would choose the order of events, and a seed could not be repeated.
"""

from contextlib import nullcontext
from contextvars import ContextVar, copy_context
from functools import partial

import outcome
from greenlet import getcurrent, greenlet

#: The greenlet of the event loop. It gets an async function, and returns that function's outcome.
EVENT_LOOP: ContextVar[greenlet] = ContextVar("event_loop")


def wait(function, *arguments, **options):
    """Call an async function from blocking code. The simulation runs until it returns or raises."""
    return EVENT_LOOP.get().switch(partial(function, *arguments, **options)).unwrap()


async def run_blocking(function, *, outcome_of=outcome.acapture, each_turn=nullcontext):
    """Call a function that uses :func:`wait`, and do its waiting with ``outcome_of``.

    From one wait to the next, it runs within ``each_turn()``. If ``outcome_of`` raises, the
    function is unwound.
    """
    thread = greenlet(lambda _: function())
    thread.gr_context = copy_context()
    thread.gr_context.run(EVENT_LOOP.set, getcurrent())
    answer = None
    try:
        while True:
            with each_turn():
                call_or_result = thread.switch(answer)
            if thread.dead:
                return call_or_result
            answer = await outcome_of(call_or_result)
    finally:
        while thread:  # its handlers may try to wait again
            with each_turn():
                thread.throw()
