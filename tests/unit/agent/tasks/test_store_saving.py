"""When assignments and names are written, and what follows from a disk that is full for a while."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import trio
from swarmlet.agent.networks.controller import DnsPublisher
from swarmlet.agent.tasks.store import StoredTask, TaskPersister, TaskStorage
from swarmlet.errors import DiskFailed
from swarmlet.model.forwarding import ForwardingTables

from tests.rig import task

#: Seconds of a clock that jumps.
HOUR = 3600


class FullStorage(TaskStorage):
    """A disk that takes nothing until there is room."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.room, self.refused, self.kept = trio.Event(), trio.Event(), trio.Event()

    def save(self, records: list[StoredTask]) -> None:
        """Save if there is room."""
        if not self.room.is_set():
            trio.from_thread.run_sync(self.refused.set)
            raise DiskFailed("no space left")
        super().save(records)
        trio.from_thread.run_sync(self.kept.set)


async def test_what_a_full_disk_refused_is_kept_once_it_has_room(tmp_path, nursery, autojump_clock):
    """Nothing else may change for weeks, and then comes a power cut."""
    storage = FullStorage(tmp_path)
    keeper = TaskPersister(storage, lambda: [StoredTask(task=task())])
    nursery.start_soon(keeper.run)
    keeper.mark_dirty()
    await storage.refused.wait()
    storage.room.set()
    await storage.kept.wait()
    assert len(storage.load()) == 1


async def test_what_changes_during_a_write_is_no_failure_of_the_disk(tmp_path):
    """It is written soon, not when a disk that failed is tried again."""

    class Busy(TaskStorage):
        def save(self, records: list[StoredTask]) -> None:
            trio.from_thread.run_sync(keeper.mark_dirty)
            super().save(records)

    keeper = TaskPersister(Busy(tmp_path), lambda: [StoredTask(task=task())])
    assert await keeper.save()


class FullResolver:
    """A resolver that can be told nothing until there is room."""

    def __init__(self) -> None:
        self.room = trio.Event()
        self.refused, self.told = trio.Event(), trio.Event()

    async def publish(
        self,
        tables: ForwardingTables,
        listen: Sequence[str],
        nameservers: Mapping[str, Sequence[str]],
    ) -> None:
        """Take the names if there is room."""
        if not self.room.is_set():
            self.refused.set()
            raise DiskFailed("no space left")
        self.told.set()

    async def run(self) -> None:
        """Answer nothing."""

    async def problem(self) -> str:
        """Have none."""
        return ""

    async def restart(self) -> None:
        """Stay."""

    async def stop(self) -> None:
        """Go."""


async def test_names_that_a_full_disk_refused_are_published_once_it_has_room(
    nursery, autojump_clock
):
    names = FullResolver()
    naming = DnsPublisher(names, ForwardingTables)
    nursery.start_soon(naming.run)
    await naming.wait_published()  # no container waits for a disk
    assert names.refused.is_set()
    names.room.set()
    with trio.fail_after(HOUR):
        await names.told.wait()
