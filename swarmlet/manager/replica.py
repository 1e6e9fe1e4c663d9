"""This manager's copy of the cluster state, its watchers, and the log of the latest events."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import trio

from swarmlet.runtime.pacing import run_paced
from swarmlet.state import commands, events, fsm, snapshot
from swarmlet.state.events import ClusterEvent
from swarmlet.state.store import ChangeSet, Store, StoreView

# --- replica ------------------------------------------------------------------------------------


class Watch:
    """What changed since it was last asked: a set of dirty identifiers, so it cannot overflow."""

    def __init__(self) -> None:
        self._change = ChangeSet()
        self._event = trio.Event()
        #: Set when the whole state was replaced by a snapshot: everything may have changed.
        self._reset = True

    def notify(self, change: ChangeSet, *, reset: bool = False) -> None:
        """Add a change and wake the watcher."""
        self._change.merge(change)
        self._reset |= reset
        self._event.set()

    def wake(self) -> None:
        """Wake the watcher although nothing changed."""
        self._event.set()

    @property
    def pending(self) -> bool:
        """Whether :meth:`wait` would return at once."""
        return self._event.is_set()

    async def wait(self) -> None:
        """Return when something changed or :meth:`wake` was called since the last :meth:`take`."""
        await self._event.wait()

    def take(self) -> tuple[ChangeSet, bool]:
        """What changed (and whether everything may have) since the last call."""
        pending = self._change, self._reset
        self._change, self._reset, self._event = ChangeSet(), False, trio.Event()
        return pending


class Replica:
    """The state machine behind consensus (:class:`swarmlet.consensus.interface.StateMachine`)."""

    def __init__(self) -> None:
        self._store = Store()
        self._watches: set[Watch] = set()
        self._digest_checkpoint: tuple[int, Callable[[], bytes]] | None = None
        self.event_log = EventLog()

    @property
    def view(self) -> StoreView:
        """The state as far as it is known here; valid until the reader's next await."""
        return self._store

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply one committed batch of commands; returns an outcome for each."""
        batch = commands.decode(command)
        raises_format = batch.format > self._store.format
        outcomes = fsm.apply(self._store, batch, index)
        if not batch.commands:
            self._digest_checkpoint = index, partial(run_paced, snapshot.digest(self._store))
        written, notices = self._store.take_written(), self._store.take_notices()
        for event in events.entry_events(written, notices, batch.at):
            self.event_log.publish(event)
        change = self._store.take_change()
        if change or raises_format:
            for watch in self._watches:
                watch.notify(change)
        return commands.encode_outcomes(outcomes)

    def snapshot(self) -> Callable[[], bytes]:
        """Freeze the state; the result encodes it."""
        return partial(run_paced, snapshot.snapshot_store(self._store))

    def take_checkpoint(self) -> tuple[int, Callable[[], bytes]] | None:
        """The last entry without commands, and what computes a digest of the state there; once."""
        marked, self._digest_checkpoint = self._digest_checkpoint, None
        return marked

    def load(self, state: bytes) -> None:
        """Replace the state."""
        old, self._store = self._store, snapshot.restore_store(state)
        self._store.take_written()  # what is in a snapshot happened some time before
        for event in events.events_between(old, self._store) if old.index else ():
            self.event_log.publish(event)
        change = self._store.take_change()
        for watch in self._watches:
            watch.notify(change, reset=True)

    def close(self) -> None:
        """This node is no manager any more: who follows the state shall find that out."""
        for watch in self._watches:
            watch.wake()
        self.event_log.wake()

    @contextmanager
    def watch(self) -> Iterator[Watch]:
        """Watch changes; the first :meth:`Watch.take` says that everything may have changed."""
        watch = Watch()
        watch.wake()
        self._watches.add(watch)
        try:
            yield watch
        finally:
            self._watches.discard(watch)


# --- event log ----------------------------------------------------------------------------------
# The latest events of the cluster, as this replica applied them, and their subscribers.
#
# Followers have no queues: each reads on where it was, at its own pace. One that is slower than the
# log forgets finds a gap.

#: Events that are kept, of some 500 bytes. The Docker Engine keeps 256, its containers' among them.
EVENTS_KEPT: Final = 1_000


class EventPage(NamedTuple):
    """Events in order; ``first`` is the place of the first one since the log began."""

    first: int
    events: Sequence[ClusterEvent]

    @property
    def end(self) -> int:
        """Where the next page begins."""
        return self.first + len(self.events)


class EventLog:
    """The latest events of the cluster. Lives as long as its replica."""

    def __init__(self) -> None:
        self._events: deque[ClusterEvent] = deque(maxlen=EVENTS_KEPT)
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
