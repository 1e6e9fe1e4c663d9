"""Parsing of an engine's log, resuming it, and the signs of its rotation."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.api.core.log_lines import LogLine, frame_line
from swarmlet.engine.core.log_rotation import default_rotation, may_have_wrapped, parse_rotation
from swarmlet.engine.core.log_stream import MAX_ENTRY, EngineLogParser, LineJoiner, LogCursor
from swarmlet.model.logs.lines import LogEntry, instant_of

from tests.fakes.logging_node import at


def parse(data, size, **options):
    parser = EngineLogParser("t", **{"tty": False, "has_details": False} | options)
    chunks = (data[start : start + size] for start in range(0, len(data), size))
    return [entry for chunk in chunks for entry in parser.feed(chunk)] + parser.flush(), parser


@given(texts=st.lists(st.binary(max_size=30), max_size=5), size=st.integers(1, 99))
def test_frames_are_parsed_however_the_stream_is_split(texts, size):
    data = b"".join(frame_line(LogLine(2, at(1) + b" a=b " + text)) for text in texts)
    entries, _ = parse(data, size, has_details=True)
    assert entries == [LogEntry(at(1), 2, text, "t") for text in texts]


@pytest.mark.parametrize("time", [b"2026-01-01T01:00:01.000000000+01:00", b"2026-01-01T00:00:01Z"])
def test_podmans_times_are_converted_to_utc(time):
    (entry,), _ = parse(frame_line(LogLine(1, time + b" two words\n")), 99)
    assert (entry.time, entry.text) == (at(1), b"two words\n")


def test_an_error_frame_ends_the_log_after_its_lines():
    data = frame_line(LogLine(1, at(1) + b" one\n")) + frame_line(
        LogLine(3, b"invalid character\n")
    )
    entries, parser = parse(data, 999)
    assert (len(entries), parser.error) == (1, "invalid character")


@pytest.mark.parametrize("size", [1000, 4099, 65_536])
@pytest.mark.parametrize(("step", "details"), [(0, b"a=b "), (0, b" "), (0.001, b"")])
def test_timestamps_between_the_pieces_of_a_long_tty_line_are_removed(size, step, details):
    own = at(0) + b" is the task's own"
    pieces = [b"x" * 16_384] * 40 + [own + b"\r\n"]
    data = b"".join(at(1 + n * step) + b" " + details + piece for n, piece in enumerate(pieces))
    entries, _ = parse(data, size, tty=True, has_details=bool(details))
    assert b"".join(entry.text for entry in entries) == b"".join(pieces)
    assert max(len(entry.text) for entry in entries) < 2 * MAX_ENTRY


def test_an_endless_line_is_joined_only_up_to_a_limit():
    joiner = LineJoiner()
    lines = joiner.feed([LogEntry(at(1), 1, b"x" * 16_384, "t")] * 17) + joiner.flush()
    assert [len(line.text) for line in lines] == [MAX_ENTRY, MAX_ENTRY, 16_384]


def entry(seconds, text, stream=1):
    return LogEntry(at(seconds), stream, text, "t")


@pytest.mark.parametrize("cut", range(1, 6))
def test_a_cursor_resumes_after_repeated_times_and_streams_out_of_order(cut):
    log = [entry(2, b"a"), entry(1.9, b"e", 2), entry(2, b"b"), entry(2, b"b"), entry(2, b"b")]
    cursor = LogCursor()
    first = cursor.advance(log[:cut])
    since = cursor.resume()
    again = [piece for piece in log if instant_of(piece.time) >= since]
    assert (first + cursor.advance(again), cursor.lost) == (log, None)


def test_a_cursor_reports_lines_that_were_rotated_between_two_requests():
    cursor = LogCursor()
    cursor.advance([entry(1, b"a")])
    cursor.resume()
    assert (cursor.advance([entry(9, b"z")]), cursor.lost) == ([entry(9, b"z")], (at(1), at(9)))


@pytest.mark.parametrize(
    ("config", "limit"),
    [
        ({"Type": "json-file", "Config": {}}, None),
        ({"Type": "json-file", "Config": {"max-size": "1k", "max-file": "3"}}, (1024, 3)),
        ({"Type": "k8s-file", "Config": None, "Size": "-1B"}, None),
        ({"Type": "k8s-file", "Config": None, "Size": "1kB"}, (1024, 1)),
    ],
)
def test_the_limit_of_a_log_is_read_from_both_engines(config, limit):
    details = {"HostConfig": {"LogConfig": config}}
    rotation = parse_rotation(details)
    assert (rotation and rotation[1:]) == limit


def test_an_engine_that_keeps_one_log_file_gets_the_whole_limit_as_its_size():
    assert default_rotation({"tag": "x"}, 500, has_files=False) == {"tag": "x", "max-size": "500"}


def test_a_single_log_file_counts_as_truncated_if_its_write_rate_would_have_filled_it():
    started = instant_of(at(0))
    steady = [entry(3600 + n, b"x" * 100) for n in range(50)]
    startup = [entry(2 + n / 1000, b"x" * 100) for n in range(50)]
    assert may_have_wrapped(steady, started, 500_000)
    assert not may_have_wrapped(startup, started, 10_000_000)
