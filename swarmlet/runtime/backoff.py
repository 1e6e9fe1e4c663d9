"""The growing pause between retries."""

import trio

from swarmlet.runtime.clock import Rng, Seconds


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
        """Make the next pause the shortest."""
        self._next = self._first

    def delay(self) -> Seconds:
        """Return the next pause, and double the one after it."""
        delay, self._next = self._next, min(2 * self._next, self._longest)
        return Seconds(delay * (0.75 + self._rng.random() / 2) if self._rng else delay)

    async def wait(self) -> None:
        """Sleep for the next pause."""
        await trio.sleep(self.delay())
