"""The latest events of the cluster, for clients that follow them."""

from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.events import ClusterEvent

# Events that are kept, about 500 bytes each. The Docker Engine keeps 256.
EVENTS_KEPT: Final = 1_000


class EventPage(NamedTuple):
    """Consecutive events; ``first`` is the position of the first one in the event log."""

    first: int
    events: Sequence[ClusterEvent]

    @property
    def end(self) -> int:
        return self.first + len(self.events)


class EventLog:
    """A ring buffer of the latest cluster events. A subscriber that is too slow finds a gap."""

    def __init__(self) -> None:
        self._events: deque[ClusterEvent] = deque(maxlen=EVENTS_KEPT)
        self._event_count = 0
        self._appended = Wakeup()

    def publish(self, event: ClusterEvent) -> None:
        """Add an event and wake all waiters."""
        self._events.append(event)
        self._event_count += 1
        self.wake()

    def wake(self) -> None:
        """Wake all waiters without adding an event."""
        self._appended.notify()

    def page(self, start: int = 0) -> EventPage:
        """The retained events from position ``start`` on."""
        first = max(start, self._event_count - len(self._events))
        skipped = first - (self._event_count - len(self._events))
        return EventPage(first, list(islice(self._events, skipped, None)))

    async def wait(self) -> None:
        """Wait for the next event, or for the replica to close."""
        await self._appended.wait()
