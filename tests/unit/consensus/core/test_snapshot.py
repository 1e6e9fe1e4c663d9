"""Raft snapshots: storing, encryption, formats, and receiving in chunks."""

import pytest
from swarmlet.consensus.core.entries import TooNew
from swarmlet.consensus.core.sessions import SessionSnapshot
from swarmlet.consensus.core.snapshot import (
    RaftSnapshot,
    SnapshotReceiver,
    SnapshotStore,
    decode_snapshot,
    encode_snapshot,
    take_snapshot,
)
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration
from swarmlet.errors import Damaged

from tests.unit.consensus.faults import KEY, FullDisk, MemoryDisk

SESSIONS: list[SessionSnapshot] = [("client", 3, [(4, True, b"yes")])]
SNAPSHOT = RaftSnapshot(LogPosition(7, 2), RaftConfiguration(5, ("a", "b")), SESSIONS, b"the state")


def stored() -> MemoryDisk:
    disk = MemoryDisk()
    SnapshotStore(disk, KEY).save(SNAPSHOT.mark, encode_snapshot(SNAPSHOT))
    return disk


def test_a_stored_snapshot_is_read_again():
    """Mark, configuration, sessions and state survive; the state is not readable on disk."""
    disk = stored()
    loaded = SnapshotStore(disk, KEY).load()
    assert loaded is not None
    assert (loaded.mark, loaded.configuration, loaded.state) == (*SNAPSHOT[:2], b"the state")
    assert b"the state" not in b"".join(disk.files.values())


def test_snapshot_with_any_flipped_bit_is_refused():
    disk = stored()
    (name,) = disk.names()
    whole = disk.files[name]
    for position in range(len(whole)):
        flipped = bytearray(whole)
        flipped[position] ^= 0x10
        with pytest.raises(Damaged):
            SnapshotStore(MemoryDisk({name: bytes(flipped)}), KEY).load()


def test_damaged_newest_snapshot_does_not_fall_back_to_an_older_one():
    """The log may not reach back to the older snapshot."""
    disk = stored()
    disk.files["snapshot-0000000000000009"] = b"SWARMSNP" + bytes(40)
    with pytest.raises(Damaged, match="snapshot-0000000000000009"):
        SnapshotStore(disk, KEY).load()


def test_snapshot_of_a_newer_format_is_refused_from_disk_and_from_a_peer():
    blob = bytearray(encode_snapshot(SNAPSHOT))
    blob[8:10] = (9).to_bytes(2, "big")
    with pytest.raises(TooNew):
        decode_snapshot(bytes(blob))
    with pytest.raises(TooNew):
        SnapshotStore(MemoryDisk({"snapshot-0000000000000007": bytes(blob)}), KEY).load()


def test_saving_a_snapshot_deletes_only_older_ones():
    """A newer snapshot that was installed meanwhile stays."""
    disk = stored()
    store = SnapshotStore(disk, KEY)
    store.save(LogPosition(20, 3), b"newer")
    take_snapshot(store, SNAPSHOT._replace(mark=LogPosition(10, 2)), lambda: b"")
    assert "snapshot-0000000000000020" in disk.files
    assert "snapshot-0000000000000007" not in disk.files


def test_a_full_disk_keeps_the_old_snapshot():
    """Nothing is removed before the new one is durable."""
    disk = FullDisk(room=400)
    store = SnapshotStore(disk, KEY)
    store.save(LogPosition(1, 0), b"x" * 100)
    with pytest.raises(Exception, match="no space"):
        store.save(LogPosition(2, 0), b"x" * 1000)
    assert disk.names() == ["snapshot-0000000000000001"]


def test_receiver_accepts_only_consecutive_chunks_of_one_snapshot():
    """A lost, repeated or foreign chunk adds nothing."""
    incoming = SnapshotReceiver()
    mark = LogPosition(5, 1)
    assert incoming.feed(mark, 0, b"ab") == 2
    assert incoming.feed(mark, 4, b"ef") == 2
    assert incoming.feed(mark, 0, b"ab") == 2
    assert incoming.feed(mark, 2, b"cd") == 4
    assert incoming.feed(LogPosition(6, 1), 2, b"zz") == 0
    assert incoming.feed(LogPosition(6, 1), 0, b"new") == 3
    assert incoming.complete() == b"new"


def test_taking_a_snapshot_saves_it_and_keeps_only_its_encoded_form_in_memory():
    disk = MemoryDisk()
    saved = take_snapshot(SnapshotStore(disk, KEY), SNAPSHOT, lambda: b"newer state")
    assert SnapshotStore(disk, KEY).load() == decode_snapshot(saved.blob)
    assert decode_snapshot(saved.blob).state == b"newer state"
    assert (saved.snapshot.state, saved.snapshot.sessions) == (b"", [])
