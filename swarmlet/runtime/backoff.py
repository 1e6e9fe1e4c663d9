"""The growing pause between retries."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

import trio

from swarmlet.errors import OutOfSequence
from swarmlet.runtime.clock import Rng, Seconds

T = TypeVar("T")

# Attempts of a write that conflicts with concurrent writes; one writer wins each round.
WRITE_TRIES: Final = 10


class Backoff:
    """Pauses that double from ``first`` to ``longest`` seconds.

    The defaults suit calls to the engine, which mostly fail because it restarts. With ``rng``, each
    pause is 75 to 125 % of its value, so that many callers do not retry at once.
    """

    def __init__(
        self, first: float = 0.05, longest: float = 3.0, *, rng: Rng | None = None
    ) -> None:
        self._first = self._next = first
        self._longest = longest
        self._rng = rng

    def reset(self) -> None:
        self._next = self._first

    def delay(self) -> Seconds:
        """Return the next pause, and double the one after it."""
        delay, self._next = self._next, min(2 * self._next, self._longest)
        return Seconds(delay * (0.75 + self._rng.random() / 2) if self._rng else delay)

    async def wait(self) -> None:
        await trio.sleep(self.delay())


async def retry_on_conflict(write: Callable[[], Awaitable[T]], *, tries: int = WRITE_TRIES) -> T:
    """Call a read-modify-write function, retrying on OutOfSequence until the tries run out."""
    for _ in range(tries - 1):
        with suppress(OutOfSequence):
            return await write()
    return await write()
