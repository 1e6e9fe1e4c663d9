"""What a member knows of leadership, and who waits to hear of a change."""

from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager

import trio

from swarmlet.consensus.port import Leadership


class LeadershipNotifier:
    """The present leadership. Whoever is slow to listen hears the newest, not each."""

    def __init__(self, first: Leadership) -> None:
        self.current = first
        self._changed = trio.Event()
        self._bound: dict[trio.CancelScope, str] = {}

    def publish(self, leadership: Leadership) -> None:
        """Wake those who listen, if this is news."""
        if leadership != self.current:
            self.current = leadership
            self._changed.set()
            self._changed = trio.Event()
            for scope, leader in self._bound.items():
                if leader != leadership.leader:
                    scope.cancel()

    @contextmanager
    def while_led_by(self, leader: str) -> Iterator[None]:
        """Cancel what is inside once that member does not lead any more."""
        with trio.CancelScope() as scope:
            self._bound[scope] = leader
            if leader != self.current.leader:
                scope.cancel()
            try:
                yield
            finally:
                del self._bound[scope]

    async def watch(self) -> AsyncGenerator[Leadership, None]:
        """Yield the present leadership, then each change."""
        last_seen = None
        while True:
            while self.current == last_seen:
                await self._changed.wait()
            last_seen = self.current
            yield last_seen
