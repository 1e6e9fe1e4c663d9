"""Re-encrypting all files of a Raft member with a new key."""

import pytest
from swarmlet.consensus.core.snapshot import RaftSnapshot, SnapshotStore, encode_snapshot
from swarmlet.consensus.core.storage import reseal
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration, Wal
from swarmlet.errors import Damaged, DiskFailed

from tests.unit.consensus.faults import KEY, FullDisk, MemoryDisk

NEW = bytes(32)
SNAPSHOT = RaftSnapshot(LogPosition(1, 0), RaftConfiguration(1, ("a",)), [], b"the state")


def filled() -> MemoryDisk:
    """A snapshot, and three segments, the second with a torn tail."""
    disk = MemoryDisk()
    SnapshotStore(disk, KEY).save(SNAPSHOT.mark, encode_snapshot(SNAPSHOT))
    for index in (2, 3, 4):
        wal = Wal(disk, KEY)
        wal.setCurrentTerm(index, "a")
        wal.add(b"\0\1entry", index, 1)
        job = wal.pending_write()
        assert job is not None
        job()
        if index == 3:
            disk.files[disk.names()[-1]] += b"\xf5SWF torn"
    return disk


def assert_intact(disk: MemoryDisk, key: bytes) -> None:
    wal, snapshot = Wal(disk, key), SnapshotStore(disk, key).load()
    assert snapshot is not None
    assert snapshot.state == b"the state"
    assert ([entry[1] for entry in wal[:]], wal.term) == ([2, 3, 4], 4)


def test_resealed_files_open_with_the_new_key_only():
    disk = filled()
    assert_intact(disk, KEY)
    reseal(disk, old=KEY, new=NEW)
    assert_intact(disk, NEW)
    with pytest.raises(Damaged):
        Wal(disk, KEY)
    with pytest.raises(Damaged):
        SnapshotStore(disk, KEY).load()


def test_interrupted_reseal_is_completed_by_running_it_again():
    whole = filled()
    sizes = [len(whole.files[name]) for name in whole.names()]
    for done in range(len(sizes)):
        disk = FullDisk(sum(sizes[:done]))
        disk.files = dict(whole.files)
        with pytest.raises(DiskFailed):
            reseal(disk, old=KEY, new=NEW)
        reseal(again := MemoryDisk(disk.files), old=KEY, new=NEW)
        assert_intact(again, NEW)


def test_reseal_leaves_a_damaged_file_unchanged():
    disk = filled()
    name = disk.names()[1]
    disk.files[name] = disk.files[name][:-1] + bytes([disk.files[name][-1] ^ 1])
    damaged = disk.files[name]
    reseal(disk, old=KEY, new=NEW)
    assert disk.files[name] == damaged
