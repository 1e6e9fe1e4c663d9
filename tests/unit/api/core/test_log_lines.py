"""Lines out of an engine's streams, and as clients get them."""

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
OF = log_lines.format_details(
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
def test_frames_are_found_however_they_arrive(lines, at):
    cutter = MultiplexedLogDecoder()
    data = b"".join(map(log_lines.frame_line, lines))
    assert [line for piece in cut(data, at) for line in cutter.feed(piece)] == lines
    assert cutter.flush() == []


@given(
    texts=st.lists(st.binary(max_size=50).map(lambda b: b.replace(b"\n", b"")), min_size=1),
    at=st.lists(st.integers(0, 1000), max_size=8),
)
def test_a_terminals_lines_are_found_however_they_arrive(texts, at):
    cutter = TtyLogDecoder()
    found = [line for piece in cut(b"\n".join(texts), at) for line in cutter.feed(piece)]
    found += cutter.flush()
    assert b"".join(line.text for line in found) == b"\n".join(texts)
    assert all(b"\n" not in line.text[:-1] for line in found)


def test_a_line_without_an_end_is_not_kept_for_ever():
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
def test_a_line_is_worded_as_asked_for(*, details, timestamps, text):
    """Sorted by name, with what the engine knows of the line (moby, daemon/logger)."""
    own = b" z=%2C,a=b" if details else b""
    line = LogLine(2, TIME + own + b" out of two\n")
    worded = log_lines.format_line(line, OF, details=details, timestamps=timestamps)
    assert worded == LogLine(2, text)


def test_a_line_of_which_the_engine_knows_nothing_has_our_details():
    line = LogLine(1, TIME + b"  out\n")  # two spaces: no details of its own
    worded = log_lines.format_line(line, OF, details=True, timestamps=True)
    assert worded.text == TIME + b" " + b",".join(sorted(OF)) + b" out\n"


@pytest.mark.parametrize(
    ("time", "seconds"),
    [
        (TIME, "1795353033.341763070"),
        (b"2026-11-22T14:10:33.5+01:00", "1795353033.500000000"),
        (b"2026-11-22T13:10:33Z", "1795353033.000000000"),
    ],
)
def test_a_time_as_since_takes_it(time, seconds):
    assert log_lines.to_unix_timestamp(time) == seconds


@pytest.mark.parametrize("time", [b"", b"yesterday", b"\xff", b"2026-11-22T13:10:33"])
def test_what_is_no_time(time):
    assert log_lines.to_unix_timestamp(time) == ""
