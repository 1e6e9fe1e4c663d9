"""Places where a long computation may be paused. They never change its result.

They do nothing unless the caller has set a hook, as :mod:`swarmlet.net.worker` does.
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
    """Let other work run, if it is time."""
    HOOK.get()()


def paced(items: Collection[T]) -> Iterable[T]:
    """The items, for one pass, with a checkpoint after each batch."""
    return items if len(items) <= BATCH else chain.from_iterable(_batches(iter(items)))


def _batches(items: Iterator[T]) -> Iterator[Iterable[T]]:
    for first in items:
        yield (first,)
        yield islice(items, BATCH - 1)
        checkpoint()
