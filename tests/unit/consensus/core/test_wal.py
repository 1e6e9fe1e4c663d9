"""The log on disk: torn writes after a crash are dropped, and other damage is detected."""

import zlib

import pytest
from swarmlet.consensus.core.entries import TooNew, encode_members
from swarmlet.consensus.core.segments import SegmentWriter
from swarmlet.consensus.core.wal import LogPosition, Wal
from swarmlet.consensus.disk import FileDisk
from swarmlet.errors import Damaged

from tests.unit.consensus.faults import KEY, MemoryDisk

OTHER_KEY = bytes(32)


def write(disk: MemoryDisk | FileDisk, *batches: list[int]) -> Wal:
    """Write entries, with one frame and one vote for each batch."""
    wal = Wal(disk, KEY)
    for number, batch in enumerate(batches, 1):
        wal.setCurrentTerm(number, "a")
        for index in batch:
            wal.add(b"\0\1" + bytes([0x90]) * index, index, number)
        run(wal)
    return wal


def run(wal: Wal) -> None:
    """Run the log's pending write, which must exist."""
    job = wal.pending_write()
    assert job is not None
    job()


def indexes(wal: Wal) -> list[int]:
    return [entry[1] for entry in wal[:]]


def test_entries_term_and_vote_survive_a_truncation_and_a_restart(tmp_path):
    disk = FileDisk(tmp_path)
    wal = write(disk, [1, 2, 3, 4], [5, 6])
    wal.deleteEntriesFrom(3)
    wal.add(b"\1", 4, 7)
    wal.setCurrentTerm(7, "b")
    run(wal)
    disk.close()
    again = Wal(FileDisk(tmp_path), KEY)
    assert indexes(again) == [1, 2, 3, 4]
    assert (again.last_term, again.term, again.vote, again.torn) == (7, 7, "b", 0)


def test_a_last_frame_truncated_at_any_offset_is_dropped():
    """After a power failure anywhere in the last frame, all earlier frames are read."""
    disk = MemoryDisk()
    write(disk, [1, 2], [3, 4])
    (name,) = disk.names()
    before = len(disk.files[name])
    wal = Wal(disk, KEY)
    assert indexes(wal) == [1, 2, 3, 4]
    disk = MemoryDisk()
    write(disk, [1, 2], [3, 4], [5, 6])
    (name,) = disk.names()
    whole = bytes(disk.files[name])
    for cut in range(before, len(whole.rstrip(b"\0"))):  # padding would restore zeros
        for padding in (b"", bytes(64)):
            torn = MemoryDisk({name: whole[:cut] + padding})
            wal = Wal(torn, KEY)
            assert indexes(wal) == [1, 2, 3, 4]


def test_a_flipped_bit_before_the_last_frame_is_damage():
    """The error names the file and the offset."""
    disk = MemoryDisk()
    write(disk, [1, 2], [3, 4])
    (name,) = disk.names()
    last = len(disk.files[name])
    write_more = MemoryDisk()
    write(write_more, [1, 2], [3, 4], [5])
    whole = bytes(write_more.files[name])
    for position in range(last):
        flipped = bytearray(whole)
        flipped[position] ^= 1 << (position % 8)
        with pytest.raises(Damaged, match=name) as caught:
            Wal(MemoryDisk({name: bytes(flipped)}), KEY)
        assert caught.value.advice
        assert "offset" in caught.value.message or "renamed" in caught.value.message


def test_a_segment_without_its_first_frame_is_damage():
    """A segment is created atomically with its first frame, so no crash can explain that."""
    disk = MemoryDisk()
    write(disk, [1, 2])
    (name,) = disk.names()
    for end in range(46, len(disk.files[name])):
        with pytest.raises(Damaged, match="first frame"):
            Wal(MemoryDisk({name: disk.files[name][:end]}), KEY)


def test_frames_missing_from_an_older_segment_are_damage():
    """The next segment's header records how many frames its predecessor had."""
    disk = MemoryDisk()
    wal = write(disk, [1, 2], [3, 4])
    wal.rekey(KEY)  # begins a segment
    run(wal)
    first, _ = disk.names()
    disk.files[first] = disk.files[first][:-10]
    with pytest.raises(Damaged, match="1 of the 2 frames"):
        Wal(disk, KEY)


def test_log_with_possibly_unsynced_frames_is_rewritten_at_start():
    """Appended frames may be only in the page cache, so the first write contains all of them."""
    disk = MemoryDisk()
    write(disk, [1, 2], [3, 4])
    (first_name,) = disk.names()
    before = disk.files[first_name]
    wal = Wal(disk, KEY)
    run(wal)
    (name,) = disk.names()
    assert name != first_name
    again = Wal(MemoryDisk({name: disk.files[name]}), KEY)
    assert again[1:] == wal[1:]
    assert (again.first, again.term, again.vote) == (wal.first, wal.term, wal.vote)
    # A crash may bring the older file back, without the frame that never was on the disk.
    back = MemoryDisk({first_name: before[:-10], name: disk.files[name]})
    assert indexes(Wal(back, KEY)) == [1, 2, 3, 4]


def test_start_without_new_records_creates_no_segment():
    """Otherwise a manager in a restart loop would fill its disk with segments."""
    disk = MemoryDisk()
    write(disk, [1])
    before = dict(disk.files)
    for _ in range(3):
        wal = Wal(disk, KEY)
        wal.committed = 1
        assert wal.pending_write() is None
        assert wal.final_write() is None
    assert disk.files == before


def test_many_segments_are_merged_into_one_at_start():
    """Each start that writes adds a segment. The old ones are removed in parts, with each write."""
    disk = MemoryDisk()
    writer = SegmentWriter(disk, KEY, [])
    for number in range(200):
        writer.rotate([(2, number, "a"), (4, 0)], drop_to=-1)
    wal = Wal(disk, KEY)
    wal.anchor(LogPosition(1, 0))
    run(wal)
    for term in range(300, 304):
        wal.setCurrentTerm(term, "b")
        run(wal)
    assert len(disk.names()) == 1
    assert Wal(disk, KEY).term == 303


def test_a_missing_segment_is_damage():
    """Segments are numbered; one may not vanish from the middle."""
    disk = MemoryDisk()
    for start in (1, 2, 3):
        write(disk, [start])
    del disk.files[disk.names()[1]]
    with pytest.raises(Damaged, match="missing"):
        Wal(disk, KEY)


def test_a_torn_tail_stays_dropped_after_the_next_start():
    """The next segment records the number of valid frames, so torn bytes never count again."""
    disk = MemoryDisk()
    write(disk, [1, 2], [3])
    (name,) = disk.names()
    disk.files[name] = disk.files[name][:-3]
    wal = write(disk, [3, 4])
    assert indexes(wal) == [1, 2, 3, 4]
    assert indexes(Wal(disk, KEY)) == [1, 2, 3, 4]


def test_frames_swapped_between_files_are_damage():
    """A frame from another log fails to decrypt, although its number and checksum are right."""
    mine, other = MemoryDisk(), MemoryDisk()
    write(mine, [1], [2])
    write(other, [1], [2])
    (name,) = mine.names()
    header = 46
    spliced = mine.files[name][:header] + other.files[name][header:]
    with pytest.raises(Damaged, match="does not open"):
        Wal(MemoryDisk({name: spliced}), KEY)


def test_log_with_another_key_is_damaged_rather_than_empty():
    disk = MemoryDisk()
    write(disk, [1])
    with pytest.raises(Damaged, match="does not open"):
        Wal(disk, OTHER_KEY)


def test_commands_are_encrypted_on_disk():
    disk = MemoryDisk()
    wal = Wal(disk, KEY)
    wal.add(b"\0\1" + b"\x90" + b"a secret thing", 1, 1)
    job = wal.pending_write()
    assert job is not None
    job()
    assert b"secret" not in b"".join(disk.files.values())


def test_segment_of_a_newer_format_is_refused_with_its_number():
    disk = MemoryDisk()
    write(disk, [1])
    (name,) = disk.names()
    raw = bytearray(disk.files[name])
    raw[8:10] = (99).to_bytes(2, "big")
    raw[42:46] = zlib.crc32(bytes(raw[:42])).to_bytes(4, "big")
    with pytest.raises(TooNew, match="99"):
        Wal(MemoryDisk({name: bytes(raw)}), KEY)


def test_segments_are_deleted_once_a_snapshot_covers_them():
    """Compaction removes whole files and rewrites nothing."""
    disk = MemoryDisk()
    wal = write(disk, [1, 2, 3])
    written = bytes(disk.files[disk.names()[0]])
    wal.trim(3, durable=LogPosition(2, 1))
    job = wal.pending_write()
    assert job is not None
    job()
    assert disk.files[disk.names()[0]] == written  # it holds entry 3, beyond the snapshot
    wal.trim(3, durable=LogPosition(3, 1))
    job = wal.pending_write()
    assert job is not None
    job()
    assert len(disk.names()) == 1
    again = Wal(disk, KEY)
    again.anchor(LogPosition(3, 1))
    assert (again.first, again.last, again.term, again.vote) == (3, 3, 1, "a")


def test_a_lost_snapshot_is_damage():
    """A log that starts beyond the newest snapshot misses entries."""
    disk = MemoryDisk()
    write(disk, [9, 10])
    with pytest.raises(Damaged, match="snapshot was lost"):
        Wal(disk, KEY).anchor(LogPosition(5, 1))


def test_commit_index_is_written_with_other_records_or_at_shutdown():
    """Wherever the log is torn, the stored commit index never exceeds the last entry."""
    disk = MemoryDisk()
    wal = write(disk, [1, 2, 3])
    wal.committed = 3
    assert wal.pending_write() is None
    wal.add(b"\1", 4, 2)
    job = wal.pending_write()
    assert job is not None
    job()
    assert Wal(disk, KEY).committed == 3
    wal.committed = 4
    assert wal.pending_write() is None
    last = wal.final_write()
    assert last is not None
    last()
    assert Wal(disk, KEY).committed == 4
    assert wal.final_write() is None
    (name,) = disk.names()
    whole = bytes(disk.files[name])
    for cut in range(len(whole)):
        try:
            torn = Wal(MemoryDisk({name: whole[:cut]}), KEY)
        except Damaged:
            continue
        assert torn.committed <= (torn.last if len(torn) else 0)


def test_a_record_of_an_unknown_kind_is_damage():
    disk = MemoryDisk()
    SegmentWriter(disk, KEY, []).rotate([(99,)], drop_to=0)
    with pytest.raises(Damaged, match="unknown kind 99"):
        Wal(disk, KEY)


def test_the_record_of_a_forced_new_cluster_is_read_once_though_each_segment_repeats_it():
    disk = MemoryDisk()
    wal = write(disk, [1, 2])
    wal.fork(1)
    run(wal)
    assert Wal(disk, KEY).forks == [1]
    wal.trim(1, durable=LogPosition(1, 1))
    run(wal)
    assert Wal(disk, KEY).forks == [1]


def test_a_log_that_a_snapshot_replaced_stays_replaced_after_a_restart():
    disk = MemoryDisk()
    wal = write(disk, [1, 2, 3])
    wal.add(b"\1", 4, 1)
    wal.reset(LogPosition(2, 5))
    run(wal)
    again = Wal(disk, KEY)
    assert (indexes(again), again.last_term, again.vote) == ([2], 5, "a")
    assert (wal.size, len(disk.names())) == (0, 1)


def test_a_replaced_log_stays_replaced_if_a_crash_brings_its_segments_back():
    disk = MemoryDisk()
    wal = Wal(disk, KEY)
    wal.add(encode_members(["a"]), 1, 1)
    run(wal)
    wal = write(disk, [2])
    old = dict(disk.files)
    wal.reset(LogPosition(7, 5))
    run(wal)
    assert old.keys().isdisjoint(disk.files)
    again = Wal(MemoryDisk(old | disk.files), KEY)
    assert (indexes(again), again.configurations, again.size) == ([7], [], 0)


def test_a_log_opens_if_a_truncation_record_refers_to_a_removed_segment():
    disk = MemoryDisk()
    wal = write(disk, [1, 2, 3])
    wal.rekey(KEY)  # begins a segment
    wal.deleteEntriesFrom(2)
    for index in (3, 4):
        wal.add(b"\1", index, 2)
    run(wal)
    wal.trim(3, durable=LogPosition(3, 2))
    run(wal)
    assert indexes(Wal(disk, KEY)) == [3, 4]


def test_compaction_drops_exactly_the_entries_and_configurations_before_the_snapshot():
    wal = Wal(MemoryDisk(), KEY)
    for index in range(1, 5):
        wal.add(encode_members(["a"]), index, 1)
    wal.trim(4, durable=LogPosition(2, 1))
    assert (indexes(wal), [c.index for c in wal.configurations]) == ([2, 3, 4], [3, 4])


@pytest.mark.parametrize(
    ("mark", "kept"), [(LogPosition(3, 1), [(2, 1), (3, 1)]), (LogPosition(2, 5), [(2, 5)])]
)
def test_a_snapshot_may_be_at_either_end_of_the_log(mark, kept):
    wal = write(MemoryDisk(), [2, 3])
    wal.anchor(mark)
    assert [entry[1:] for entry in wal[:]] == kept


def test_the_commit_index_survives_the_rewriting_of_the_log_at_a_start():
    disk = MemoryDisk()
    wal = write(disk, [1, 2])
    wal.committed = 2
    wal.add(b"\1", 3, 1)
    run(wal)
    assert wal.final_write() is None
    run(Wal(disk, KEY))
    assert Wal(disk, KEY).committed == 2


def test_an_unchanged_term_and_vote_cause_no_write():
    wal = write(MemoryDisk(), [1])
    wal.setCurrentTerm(1, "a")
    assert wal.pending_write() is None


def test_a_segment_stays_while_any_of_its_frames_has_an_entry_after_the_snapshot():
    disk = MemoryDisk()
    write(disk, [1, 2, 3])
    wal = write(disk, [4, 5], [])
    for last in (2, 4):
        wal.trim(last, durable=LogPosition(last, 1))
        run(wal)
        assert {last + 1, 5} <= set(indexes(Wal(disk, KEY)))


def test_a_frame_that_was_repeated_is_not_read_twice():
    disk = MemoryDisk()
    wal = write(disk, [1])
    (name,) = disk.names()
    end = len(disk.files[name])
    wal.add(b"\1", 2, 1)
    run(wal)
    disk.files[name] += 2 * disk.files[name][end:]
    assert indexes(Wal(disk, KEY)) == [1, 2]


@pytest.mark.parametrize("content", [b"SWARMWAL", b"another kind of file" * 5])
def test_a_segment_without_a_whole_header_is_damage(content):
    with pytest.raises(Damaged, match="no segment header"):
        Wal(MemoryDisk({"wal-0000000000000001": content}), KEY)


def test_zeros_after_the_last_frame_do_not_count_as_a_torn_write():
    disk = MemoryDisk()
    write(disk, [1])
    (name,) = disk.names()
    assert Wal(MemoryDisk({name: disk.files[name] + bytes(64)}), KEY).torn == 0
    assert Wal(MemoryDisk({name: disk.files[name] + b"torn" + bytes(64)}), KEY).torn == 4


def test_each_write_removes_only_a_limited_number_of_old_segments(monkeypatch):
    monkeypatch.setattr("swarmlet.consensus.core.segments.REMOVED_AT_ONCE", 1)
    disk = MemoryDisk()
    write(disk, [1])
    wal = write(disk, [2])
    wal.trim(2, durable=LogPosition(2, 1))
    counts = []
    for index in (3, 4):
        wal.add(b"\1", index, 1)
        run(wal)
        counts.append(len(disk.files))
    assert counts == [2, 1]
