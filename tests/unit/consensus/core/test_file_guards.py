"""Log and snapshot files: damage is refused, and a crash loses no durable write."""

import pytest
from swarmlet.consensus.core.snapshot import (
    RaftSnapshot,
    SnapshotStore,
    decode_snapshot,
    encode_snapshot,
)
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration, Wal
from swarmlet.errors import Damaged

from tests.unit.consensus.faults import KEY, MemoryDisk

SNAPSHOT = RaftSnapshot(LogPosition(7, 2), RaftConfiguration(5, ("a",)), [], b"the state")
COMMAND = b"\0\1\x90"


class CopiedDisk(MemoryDisk):
    """Files that were copied here: a power cut keeps only those that were synced."""

    def __init__(self, files):
        super().__init__(files)
        self.durable = {}

    def sync(self, names):
        self.durable |= {name: self.files[name] for name in names}


def flush(wal):
    write = wal.pending_write()
    assert write is not None
    write()


def log_with(disk, *indexes, term=1):
    """Open the log and append entries, one frame for each."""
    wal = Wal(disk, KEY)
    for index in indexes:
        wal.add(COMMAND, index, term)
        flush(wal)
    return wal


def positions(wal):
    return [(index, term) for _, index, term in wal[:]]


def test_a_renamed_segment_is_refused():
    disk = MemoryDisk()
    log_with(disk, 1)
    (content,) = disk.files.values()
    with pytest.raises(Damaged, match="renamed"):
        Wal(MemoryDisk({"wal-0000000000000009": content}), KEY)


def test_a_log_with_a_gap_is_refused():
    wal = log_with(MemoryDisk(), 1, 2)
    with pytest.raises(Damaged, match="entry 4 follows entry 2"):
        wal.add(COMMAND, 4, 1)


def test_two_torn_frames_at_the_end_of_the_log_are_dropped():
    disk = MemoryDisk()
    wal = log_with(disk, 1)
    (name,) = disk.names()
    ends = []
    for index in (2, 3):
        wal.add(COMMAND, index, 1)
        flush(wal)
        ends.append(len(disk.files[name]))
    content = bytearray(disk.files[name])
    content[ends[0] - 1] ^= 1
    for length in range(ends[0], ends[1]):
        assert positions(Wal(MemoryDisk({name: bytes(content[:length])}), KEY)) == [(1, 1)]


def test_copied_files_are_synced_when_they_are_opened():
    original = MemoryDisk()
    log_with(original, 1)
    SnapshotStore(original, KEY).save(SNAPSHOT.mark, encode_snapshot(SNAPSHOT))
    disk = CopiedDisk(original.files)
    Wal(disk, KEY)
    SnapshotStore(disk, KEY).load()
    assert disk.durable == original.files


def test_a_log_that_contains_the_snapshot_position_keeps_its_later_entries():
    wal = log_with(MemoryDisk(), 1, 2, 3)
    wal.anchor(LogPosition(2, 1))
    assert positions(wal) == [(1, 1), (2, 1), (3, 1)]


def test_a_log_from_another_term_than_the_snapshot_is_discarded():
    wal = log_with(MemoryDisk(), 1, 2, 3)
    wal.anchor(LogPosition(2, 5))
    assert positions(wal) == [(2, 5)]


def test_shutdown_does_not_record_a_commit_index_while_entries_are_unwritten():
    disk = MemoryDisk()
    wal = log_with(disk, 1)
    wal.add(COMMAND, 2, 1)
    wal.committed = 2
    assert wal.final_write() is None


def test_the_commit_index_survives_the_removal_of_old_segments():
    disk = MemoryDisk()
    wal = log_with(disk, 1)
    wal.committed = 2
    wal.add(COMMAND, 2, 1)
    flush(wal)
    wal.trim(2, durable=LogPosition(2, 1))
    flush(wal)
    assert (len(disk.files), Wal(disk, KEY).committed) == (1, 2)


def test_a_received_snapshot_with_a_changed_byte_is_refused():
    blob = encode_snapshot(SNAPSHOT).replace(b"the state", b"the slate")
    with pytest.raises(Damaged, match="checksum"):
        decode_snapshot(blob)


@pytest.mark.parametrize("blob", [encode_snapshot(SNAPSHOT)[:10], b"some other kind of file"])
def test_a_snapshot_without_a_whole_header_is_refused(blob):
    with pytest.raises(Damaged, match="no header"):
        decode_snapshot(blob)


def test_saving_a_snapshot_deletes_only_older_snapshots():
    others = {"notes": b"x", "snapshot-0000000000000009": b"newer"}
    disk = MemoryDisk(others | {"snapshot-0000000000000001": b"older"})
    SnapshotStore(disk, KEY).save(SNAPSHOT.mark, encode_snapshot(SNAPSHOT))
    assert set(disk.files) == {*others, "snapshot-0000000000000007"}
