"""Tasks and DNS tables are written again after the disk was full for a while."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import trio
from swarmlet.agent.networks.controller import DnsPublisher
from swarmlet.agent.tasks.store import StoredTask, TaskPersister, TaskStorage
from swarmlet.errors import DiskFailed
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.runtime.durable import TRY_AGAIN

from tests.rig import task
from tests.small_disk import unwritable

#: Seconds of a clock that jumps.
HOUR = 3600


class FullStorage(TaskStorage):
    """A task storage whose saves fail until ``room`` is set."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.room, self.refused, self.saved = trio.Event(), trio.Event(), trio.Event()

    def save(self, records: list[StoredTask]) -> None:
        if not self.room.is_set():
            trio.from_thread.run_sync(self.refused.set)
            raise DiskFailed("no space left")
        super().save(records)
        trio.from_thread.run_sync(self.saved.set)


async def test_tasks_are_saved_once_a_full_disk_has_room(tmp_path, nursery, autojump_clock):
    """No further change may come for weeks, and then a power cut."""
    storage = FullStorage(tmp_path)
    persister = TaskPersister(storage, lambda: [StoredTask(task=task())])
    nursery.start_soon(persister.run)
    persister.mark_dirty()
    await storage.refused.wait()
    storage.room.set()
    await storage.saved.wait()
    assert len(storage.load()) == 1


async def test_a_daemon_that_starts_on_a_full_disk_finds_the_latest_tasks(
    tmp_path, nursery, autojump_clock, monkeypatch
):
    records = []
    persister = TaskPersister(TaskStorage(tmp_path), lambda: records)
    nursery.start_soon(persister.run)
    with unwritable(monkeypatch, tmp_path):
        for _ in range(2):
            records.append(StoredTask(task=task()))
            persister.mark_dirty()
            await persister._write_attempted.wait()
            assert TaskStorage(tmp_path).load() == records
    assert trio.current_time() < TRY_AGAIN


async def test_a_change_during_a_write_does_not_count_as_a_failed_save(tmp_path):
    """The change is then saved soon, not after the longer pause for a failed disk."""

    class Busy(TaskStorage):
        def save(self, records: list[StoredTask]) -> None:
            trio.from_thread.run_sync(persister.mark_dirty)
            super().save(records)

    persister = TaskPersister(Busy(tmp_path), lambda: [StoredTask(task=task())])
    assert await persister.save()


class FullResolver:
    """A DNS supervisor whose publications fail until ``room`` is set."""

    def __init__(self) -> None:
        self.room = trio.Event()
        self.refused, self.published = trio.Event(), trio.Event()

    async def publish(
        self,
        tables: ForwardingTables,
        listen: Sequence[str],
        nameservers: Mapping[str, Sequence[str]],
    ) -> None:
        if not self.room.is_set():
            self.refused.set()
            raise DiskFailed("no space left")
        self.published.set()


async def test_dns_tables_are_published_once_a_full_disk_has_room(nursery, autojump_clock):
    resolver = FullResolver()
    publisher = DnsPublisher(resolver, ForwardingTables)
    nursery.start_soon(publisher.run)
    await publisher.wait_published()  # no container waits for a disk
    assert resolver.refused.is_set()
    resolver.room.set()
    with trio.fail_after(HOUR):
        await resolver.published.wait()
