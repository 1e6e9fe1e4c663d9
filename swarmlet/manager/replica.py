"""This manager's copy of the cluster state, and its watchers."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from swarmlet.manager.event_log import EventLog
from swarmlet.runtime.pacing import run_paced
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state import commands, events, fsm, snapshot
from swarmlet.state.store import ChangeSet, Store, StoreView

#: Returns something true if a change concerns a watcher. It runs for each write, so it is short.
ChangeFilter = Callable[[StoreView, ChangeSet], object]


class Watch:
    """Accumulates changes of the state for one watcher. They are merged, so it cannot overflow."""

    def __init__(self) -> None:
        self._change = ChangeSet()
        self._wakeup = Wakeup()
        #: Set when the whole state was replaced by a snapshot: everything may have changed.
        self._reset = True

    def notify(self, change: ChangeSet, *, reset: bool = False) -> None:
        self._change.merge(change)
        self._reset |= reset
        self._wakeup.set()

    def wake(self) -> None:
        """Wake the watcher although nothing changed."""
        self._wakeup.set()

    @property
    def pending(self) -> bool:
        """Whether :meth:`wait` would return at once."""
        return self._wakeup.is_set()

    async def wait(self) -> None:
        """Return when something changed or :meth:`wake` was called since the last :meth:`take`."""
        await self._wakeup.wait()

    async def wait_until(self, deadline: float) -> None:
        """Like :meth:`wait`, but return at the deadline at the latest."""
        await self._wakeup.wait_until(deadline)

    def take(self) -> tuple[ChangeSet, bool]:
        """Return and clear the changes, and whether the whole state may have changed."""
        pending = self._change, self._reset
        self._change = ChangeSet()
        self._reset = False
        self._wakeup.clear()
        return pending


class Replica:
    """The state machine behind consensus (:class:`swarmlet.consensus.interface.StateMachine`)."""

    def __init__(self) -> None:
        self._store = Store()
        self._watches: dict[Watch, ChangeFilter | None] = {}
        self._digest_checkpoint: tuple[int, Callable[[], bytes]] | None = None
        self.event_log = EventLog()

    @property
    def view(self) -> StoreView:
        """The local state; valid until the reader's next await."""
        return self._store

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply one committed batch of commands; returns an outcome for each."""
        batch = commands.decode(command)
        raises_format = batch.format > self._store.format
        outcomes = fsm.apply(self._store, batch, index)
        if not batch.commands:
            self._digest_checkpoint = index, partial(run_paced, snapshot.digest(self._store))
        written = self._store.take_written()
        notices = self._store.take_notices()
        for event in events.entry_events(written, notices, batch.at):
            self.event_log.publish(event)
        change = self._store.take_change()
        if change or raises_format:
            for watch, wakes_for in self._watches.items():
                if raises_format or wakes_for is None or wakes_for(self._store, change):
                    watch.notify(change)
        return commands.encode_outcomes(outcomes)

    def snapshot(self) -> Callable[[], bytes]:
        """Capture the state, and return a function that encodes it."""
        return partial(run_paced, snapshot.snapshot_store(self._store))

    def take_checkpoint(self) -> tuple[int, Callable[[], bytes]] | None:
        """Return and clear the last checkpoint: its index and a function for its digest."""
        checkpoint = self._digest_checkpoint
        self._digest_checkpoint = None
        return checkpoint

    def load(self, state: bytes) -> None:
        old = self._store
        self._store = snapshot.restore_store(state)
        self._store.take_written()  # a snapshot's objects are not new writes
        for event in events.events_between(old, self._store) if old.index else ():
            self.event_log.publish(event)
        change = self._store.take_change()
        for watch in self._watches:
            watch.notify(change, reset=True)

    def close(self) -> None:
        """Wake all watchers and event subscribers when this node stops being a manager."""
        for watch in self._watches:
            watch.wake()
        self.event_log.wake()

    @contextmanager
    def watch(self, wakes_for: ChangeFilter | None = None) -> Iterator[Watch]:
        """Watch changes; the first :meth:`Watch.take` reports that everything may have changed.

        With ``wakes_for``, the watcher never sees other changes, except snapshots and new formats.
        """
        watch = Watch()
        watch.wake()
        self._watches[watch] = wakes_for
        try:
            yield watch
        finally:
            del self._watches[watch]
