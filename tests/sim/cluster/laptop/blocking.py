"""Lets code that blocks, such as a command, wait in the simulation's event loop.

Such code runs in a greenlet, and takes turns with a task of trio that does its waiting. With real
threads, the kernel would choose the order of events, and a seed could not be repeated.
"""

from contextvars import ContextVar, copy_context
from functools import partial

import outcome
from greenlet import getcurrent, greenlet

#: The greenlet of the event loop. It gets an async function, and returns that function's outcome.
EVENT_LOOP: ContextVar[greenlet] = ContextVar("event_loop")


def wait(function, *arguments, **options):
    """Call an async function from blocking code. The simulation runs until it returns or raises."""
    return EVENT_LOOP.get().switch(partial(function, *arguments, **options)).unwrap()


async def run_blocking(function):
    """Call a function that uses :func:`wait`, and do its waiting."""
    thread = greenlet(function)
    thread.gr_context = copy_context()
    thread.gr_context.run(EVENT_LOOP.set, getcurrent())
    call_or_result = thread.switch()
    while not thread.dead:
        call_or_result = thread.switch(await outcome.acapture(call_or_result))
    return call_or_result
