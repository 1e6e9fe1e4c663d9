"""Points at which pure code in a worker thread may be paused. They never change its result.

They do nothing unless :func:`swarmlet.runtime.pacing.run_paced` has set the hook.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import ContextVar
from itertools import chain, islice
from typing import Final, TypeVar

T = TypeVar("T")

#: Items between two checkpoints: a millisecond of work, or less.
BATCH: Final = 256

HOOK: Final = ContextVar[Callable[[], None]]("checkpoint_hook", default=lambda: None)


def checkpoint() -> None:
    """Let the event loop run if this thread has used up its time slice."""
    HOOK.get()()


def paced(items: Collection[T]) -> Iterable[T]:
    """Iterate over the items once, with a checkpoint after each batch."""
    return items if len(items) <= BATCH else chain.from_iterable(_batches(iter(items)))


def _batches(items: Iterator[T]) -> Iterator[Iterable[T]]:
    for first in items:
        yield (first,)
        yield islice(items, BATCH - 1)
        checkpoint()
