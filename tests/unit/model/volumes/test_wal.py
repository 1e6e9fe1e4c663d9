"""How far PostgreSQL's log is written, by the headers of its pages."""

from swarmlet.model.volumes import wal

from tests.fakes.wal import PAGE, SIZE, SYSTEM, page, segment, segment_name

NAME = segment_name(3)
START = 3 * SIZE


def test_a_segment_that_postgres_has_only_recycled_counts_as_unwritten():
    assert wal.header_of(NAME, segment(3)) == (SYSTEM, START, SIZE, PAGE)
    for data in (segment(1), bytes(SIZE), b""):
        assert wal.header_of(NAME, data) is None
        assert wal.written_length(NAME, data) == 0


def test_stale_pages_of_a_recycled_wal_segment_do_not_count_as_written():
    data = segment(3)[: 2 * PAGE] + segment(1)[2 * PAGE :]
    assert wal.written_length(NAME, data) == PAGE + 24 + len(b"record")


def test_a_wal_segment_ends_at_its_last_written_page_even_after_an_empty_page():
    data = page(START) + bytes(PAGE) + page(START + 2 * PAGE)
    assert wal.written_length(NAME, data) == 2 * PAGE + 24 + len(b"record")


def test_the_branch_point_of_each_timeline_is_read_from_a_history_file():
    history = "1\t0/3000158\tno recovery target specified\n\n10\t1A/F0\tbefore LSN 1A/F0\n"
    assert wal.branch_point(history, "00000001") == 0x3000158
    assert wal.format_position(wal.branch_point(history, "0000000A")) == "1A/F0"
    assert wal.branch_point(history, "00000002") == 0
