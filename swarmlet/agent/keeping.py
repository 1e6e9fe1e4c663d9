"""When the tasks of a node are written to disk; :mod:`swarmlet.agent.storage` says how.

What changes is written soon. A container starts only when its task is on disk: after a power cut in
the next moment, a node that boots alone must know of it.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, NoReturn

import structlog
import trio

from swarmlet.agent.storage import StoredTask, TaskStorage
from swarmlet.agent.units import TaskHandle
from swarmlet.clock import Seconds
from swarmlet.durable import TRY_AGAIN
from swarmlet.errors import DiskFailed
from swarmlet.model.objects import TaskState

#: A burst of changes (a full assignment, 50 tasks that start) becomes a few writes of the file.
SAVE_EVERY: Final = Seconds(0.25)

#: Seconds that a start waits for a disk: a task that runs is worth more than the memory of it.
KEPT_WITHIN: Final = Seconds(2.0)

log = structlog.get_logger(__name__)


class _PersistedState(NamedTuple):
    """What of a task must be on disk before its container starts."""

    desired: TaskState
    seen_in: str


class TaskPersister:
    """Writes what ``get_records`` returns soon after it changed."""

    def __init__(self, storage: TaskStorage, get_records: Callable[[], list[StoredTask]]) -> None:
        self._storage = storage
        self._get_records = get_records
        self._dirty = trio.Event()
        self._flush_requested = trio.Event()
        self._write_attempted = trio.Event()  # set, and replaced, after each write
        self._on_disk: dict[str, _PersistedState] = {}

    async def load(self) -> list[StoredTask]:
        """Read what was there when this node stopped."""
        return await trio.to_thread.run_sync(self._storage.load)

    def mark_dirty(self) -> None:
        """Something is to be written."""
        self._dirty.set()

    async def wait_persisted(self, unit: TaskHandle) -> None:
        """Return once a task is on disk as it is now, or when that takes too long or fails.

        What many wait for is written at once.
        """
        expected = _PersistedState(unit.task.desired, unit.seen_in)
        if self._holds(unit, expected):
            return
        self._dirty.set()
        self._flush_requested.set()
        with trio.move_on_after(KEPT_WITHIN):
            for _ in range(2):  # the write that is under way may have begun before
                await self._write_attempted.wait()
                if self._holds(unit, expected):
                    return
        log.warning("task-starts-unkept", task=unit.task.task_id)

    def _holds(self, unit: TaskHandle, expected: _PersistedState) -> bool:
        return self._on_disk.get(unit.task.task_id) == expected

    async def run(self) -> NoReturn:
        """Write until cancelled; what changes last is the caller's to :meth:`save`."""
        while True:
            await self._dirty.wait()
            saved = await self.save()
            with trio.move_on_after(SAVE_EVERY if saved else TRY_AGAIN):
                await self._flush_requested.wait()

    async def save(self) -> bool:
        """Write now. False if the disk did not take it, and it is still to be written."""
        self._dirty, self._flush_requested = trio.Event(), trio.Event()
        records, saved = self._get_records(), False
        try:
            await trio.to_thread.run_sync(self._storage.save, records)
        except DiskFailed as exc:
            # Running tasks matter more than the memory of them.
            log.warning("assignments-not-kept", reason=exc.message)
            self._dirty.set()
        else:
            self._on_disk = {
                k.task.task_id: _PersistedState(k.task.desired, k.seen_in) for k in records
            }
            saved = True
        self._write_attempted.set()
        self._write_attempted = trio.Event()
        return saved
