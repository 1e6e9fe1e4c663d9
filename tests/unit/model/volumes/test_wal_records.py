"""The last record of a log, and the record at which a replay to a time stops."""

import struct

import pytest
from swarmlet.model.volumes import wal, wal_records
from swarmlet.model.volumes.wal_records import MomentOutOfReach, RecordReader
from swarmlet.runtime.clock import SECOND

from tests.fakes.wal import PAGE, SIZE, page, segment_name

YEAR_2000 = 946_684_800 * SECOND


def at(seconds):
    return YEAR_2000 + seconds * SECOND


class Log:
    """Lays out records as PostgreSQL does, from the start of segment 0."""

    def __init__(self):
        self.data = bytearray()
        self.previous = 0

    def begin_page(self, continued=0):
        size = 24 if len(self.data) % SIZE else 40
        self.data += page(len(self.data), b"", continued)[:size]

    def add(self, body=b"row", kind=10, flags=0):
        self.data += bytes(-len(self.data) % 8)
        if not len(self.data) % PAGE:
            self.begin_page()
        position = len(self.data)
        head = struct.pack("=I4xQBB2x", 24 + len(body), self.previous, flags, kind)
        rest = head + struct.pack("=I", wal_records.checksum_of(head + bytes(4) + body)) + body
        while rest:
            if not len(self.data) % PAGE:
                self.begin_page(len(rest))
            room = -len(self.data) % PAGE
            self.data += rest[:room]
            rest = rest[room:]
        self.previous = position
        return position

    def commit(self, seconds, fields=b"", flags=0):
        return self.add(fields + b"\xff\x08" + struct.pack("=q", seconds * 10**6), 1, flags)

    def files(self, timeline=1):
        starts = range(0, len(self.data), SIZE)
        return {
            segment_name(start // SIZE, timeline): bytes(self.data[start:][:SIZE]).ljust(
                SIZE, b"\0"
            )
            for start in starts
        }


def reader(files):
    headers = {name: wal.header_of(name, data) for name, data in files.items()}
    return RecordReader(headers, files.__getitem__)


def test_the_checksum_is_crc_32c():
    assert wal_records.checksum_of(b"123456789") == 0xE3069283


@pytest.mark.parametrize("before", range(900, 1000, 8))
def test_a_replay_must_get_past_the_start_of_the_last_record_wherever_that_lies(before):
    log = Log()
    log.add(b"x" * before)
    last = log.commit(1)
    assert reader(log.files()).end() == ("00000001", last + 1)


@pytest.mark.parametrize("size", [100, 3 * PAGE, 2 * SIZE])
def test_a_last_record_that_is_written_in_part_need_not_be_replayed(size):
    log = Log()
    log.commit(1)
    last = log.add(b"x" * size)
    assert reader(log.files()).end().position == last + 1
    del log.data[-5:]
    assert reader(log.files()).end().position == last
    assert reader(log.files()).stop_for(at(2), 0) == 0


def test_a_replay_need_not_reach_the_header_of_a_page_with_only_an_unfinished_record():
    log = Log()
    log.add(b"x" * (PAGE - 40 - 24))
    log.add()
    del log.data[-1:]
    assert reader(log.files()).end().position == PAGE


def test_an_unfinished_record_before_a_finished_one_is_damage_only_in_a_streamed_log():
    log = Log()
    log.commit(1)
    unfinished = log.add(b"row")
    last = log.commit(2)
    log.data[unfinished + 24] = 0
    assert reader(log.files()).end().position == unfinished
    assert reader(log.files()).end(is_streamed=True).position == last + 1


def test_records_behind_a_missing_segment_still_count_as_the_end():
    log = Log()
    log.add(b"x" * 2 * SIZE)
    last = log.commit(1)
    files = log.files()
    del files[segment_name(1)]
    assert reader(files).end().position == last + 1


def test_what_an_abandoned_timeline_has_written_later_does_not_count():
    log = Log()
    last = log.commit(1)
    branch = log.files(timeline=2)
    log.add(b"x" * SIZE)
    log.commit(2)
    assert reader(log.files() | branch).end() == ("00000002", last + 1)


@pytest.mark.parametrize("between", [10, 3 * SIZE])
def test_a_replay_to_a_time_stops_right_after_the_last_commit_up_to_it(between):
    log = Log()
    log.commit(1)
    log.commit(2, fields=b"\xfd\x01\x00")
    stop = log.add(b"drop database")
    log.add(b"x" * between)
    assert reader(log.files()).stop_for(at(2), 0) == stop
    log.commit(3)
    assert reader(log.files()).stop_for(at(2), 0) == stop
    assert reader(log.files()).stop_for(at(3), 0) == 0


@pytest.mark.parametrize(("flags", "counts"), [(0xB0, True), (0x40, True), (0x20, False)])
def test_the_end_of_a_prepared_transaction_counts_as_a_commit_but_a_rollback_does_not(
    flags, counts
):
    log = Log()
    log.commit(1)
    ending = log.commit(2, flags=flags)
    assert reader(log.files()).stop_for(at(2), 0) == (0 if counts else ending)


def test_a_replay_to_a_time_never_stops_before_the_backup_is_consistent():
    log = Log()
    log.commit(1)
    log.add()
    end_of_backup = log.add()
    stop = log.add()
    log.commit(3)
    assert reader(log.files()).stop_for(at(2), end_of_backup + 1) == stop
    with pytest.raises(MomentOutOfReach, match="already has a commit"):
        reader(log.files()).stop_for(at(0), end_of_backup + 1)


def test_a_time_is_refused_if_a_commit_before_it_may_be_in_a_damaged_page():
    log = Log()
    log.commit(1)
    log.add(b"x" * PAGE)
    log.commit(2)
    log.add(b"x" * PAGE)
    log.commit(4)
    log.data[PAGE : 2 * PAGE] = bytes(PAGE)
    with pytest.raises(MomentOutOfReach, match="has a gap or is damaged"):
        reader(log.files()).stop_for(at(3), 0)


def test_a_record_that_a_crash_has_cut_off_is_no_damage():
    log = Log()
    first = log.commit(1)
    log.add(b"x" * 2 * PAGE)
    del log.data[PAGE:]
    log.previous = first
    log.commit(2)
    stop = log.commit(4)
    assert reader(log.files()).stop_for(at(3), 0) == stop
