"""Lets code that blocks, such as a command, wait in the simulation's event loop.

Such code runs in a greenlet, and takes turns with a task of trio that does its waiting. With real
threads, the kernel would choose the order of events, and a seed could not be repeated.
"""

from contextvars import ContextVar
from functools import partial

from greenlet import greenlet

#: The greenlet of the event loop. It gets an async function, and returns that function's outcome.
EVENT_LOOP: ContextVar[greenlet] = ContextVar("event_loop")


def wait(function, *arguments, **options):
    """Call an async function from blocking code. The simulation runs until it returns or raises."""
    return EVENT_LOOP.get().switch(partial(function, *arguments, **options)).unwrap()
