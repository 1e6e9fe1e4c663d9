"""The latest events of the cluster, as this manager's replica learnt them, and who follows them.

Followers have no queues: each reads on where it was, at its own pace. One that is slower than the
chronicle forgets finds a gap.
"""

from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

import trio

from swarmlet.state.events import ClusterEvent

#: Events that are kept, of some 500 bytes. The Docker Engine keeps 256, its containers' among them.
KEPT: Final = 1_000


class EventPage(NamedTuple):
    """Events in order; ``first`` is the place of the first one since the chronicle began."""

    first: int
    events: Sequence[ClusterEvent]

    @property
    def end(self) -> int:
        """Where the next page begins."""
        return self.first + len(self.events)


class EventLog:
    """The latest events of the cluster. Lives as long as its replica."""

    def __init__(self) -> None:
        self._events: deque[ClusterEvent] = deque(maxlen=KEPT)
        self._event_count = 0
        self._appended = trio.Event()

    def publish(self, event: ClusterEvent) -> None:
        """Add an event and wake who waits for one."""
        self._events.append(event)
        self._event_count += 1
        self.wake()

    def wake(self) -> None:
        """Wake who waits, although nothing may have happened."""
        self._appended.set()
        self._appended = trio.Event()

    def page(self, start: int = 0) -> EventPage:
        """What is kept from a place on."""
        first = max(start, self._event_count - len(self._events))
        skipped = first - (self._event_count - len(self._events))
        return EventPage(first, list(islice(self._events, skipped, None)))

    async def wait(self) -> None:
        """Return at the next event, or when there will be none any more."""
        await self._appended.wait()
