"""Decoding of an engine's log streams, and formatting of log lines for clients."""

import itertools
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.api.core import log_lines
from swarmlet.api.core.log_lines import LogLine, MultiplexedLogDecoder, TtyLogDecoder
from swarmlet.engine.core.lines import LINE_LIMIT
from swarmlet.errors import EngineUnavailable

TIME = b"2026-11-22T13:10:33.341763070Z"
TASK_DETAILS = log_lines.format_details(
    (("com.docker.swarm.task.id", "t1"), ("com.docker.swarm.node.id", "n 1"))
)


def cut(data: bytes, at: list[int]) -> list[bytes]:
    places = [0, *sorted(place % (len(data) + 1) for place in at), len(data)]
    return [data[a:b] for a, b in itertools.pairwise(places)]


@given(
    lines=st.lists(
        st.builds(LogLine, st.sampled_from([1, 2]), st.binary(max_size=50)), max_size=10
    ),
    at=st.lists(st.integers(0, 1000), max_size=8),
)
def test_log_frames_are_decoded_however_the_stream_is_split(lines, at):
    decoder = MultiplexedLogDecoder()
    data = b"".join(map(log_lines.frame_line, lines))
    assert [line for piece in cut(data, at) for line in decoder.feed(piece)] == lines
    assert decoder.flush() == []


@given(
    texts=st.lists(st.binary(max_size=50).map(lambda b: b.replace(b"\n", b"")), min_size=1),
    at=st.lists(st.integers(0, 1000), max_size=8),
)
def test_tty_log_lines_are_decoded_however_the_stream_is_split(texts, at):
    decoder = TtyLogDecoder()
    decoded = [line for piece in cut(b"\n".join(texts), at) for line in decoder.feed(piece)]
    decoded += decoder.flush()
    assert b"".join(line.text for line in decoded) == b"\n".join(texts)
    assert all(b"\n" not in line.text[:-1] for line in decoded)


def test_an_oversized_log_line_raises_an_error():
    with pytest.raises(EngineUnavailable):
        MultiplexedLogDecoder().feed(struct.pack(">BxxxI", 1, LINE_LIMIT + 1))
    with pytest.raises(EngineUnavailable):
        TtyLogDecoder().feed(b"x" * (LINE_LIMIT + 1))


@pytest.mark.parametrize(
    ("details", "timestamps", "text"),
    [
        (False, False, b"out of two\n"),
        (False, True, TIME + b" out of two\n"),
        (
            True,
            False,
            b"a=b,com.docker.swarm.node.id=n+1,com.docker.swarm.task.id=t1,z=%2C out of two\n",
        ),
    ],
)
def test_a_log_line_has_the_requested_timestamp_and_details(*, details, timestamps, text):
    """Details are sorted by name, the engine's own among them (moby, daemon/logger)."""
    own = b" z=%2C,a=b" if details else b""
    line = LogLine(2, TIME + own + b" out of two\n")
    formatted = log_lines.format_line(line, TASK_DETAILS, details=details, timestamps=timestamps)
    assert formatted == LogLine(2, text)


def test_a_log_line_without_engine_details_gets_the_task_details():
    line = LogLine(1, TIME + b"  out\n")  # two spaces: no details of its own
    formatted = log_lines.format_line(line, TASK_DETAILS, details=True, timestamps=True)
    assert formatted.text == TIME + b" " + b",".join(sorted(TASK_DETAILS)) + b" out\n"


@pytest.mark.parametrize(
    ("time", "seconds"),
    [
        (TIME, "1795353033.341763070"),
        (b"2026-11-22T14:10:33.5+01:00", "1795353033.500000000"),
        (b"2026-11-22T13:10:33Z", "1795353033.000000000"),
    ],
)
def test_a_log_timestamp_converts_to_unix_seconds_and_nanoseconds(time, seconds):
    assert log_lines.to_unix_timestamp(time) == seconds


@pytest.mark.parametrize("time", [b"", b"yesterday", b"\xff", b"2026-11-22T13:10:33"])
def test_an_invalid_log_timestamp_converts_to_an_empty_string(time):
    assert log_lines.to_unix_timestamp(time) == ""
