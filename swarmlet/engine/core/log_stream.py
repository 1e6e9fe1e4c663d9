"""Parses a container's log as an engine sends it with timestamps. Pure.

See Engine API 1.47, ``ContainerLogs``. Engines cut a long line into pieces, each with a timestamp.
"""

import re
from typing import Final

from swarmlet.engine.core.convert import parse_instant
from swarmlet.engine.core.lines import FRAME_HEADER, LINE_LIMIT
from swarmlet.model.logs.lines import (
    BEGINNING,
    STDERR,
    STDOUT,
    LogEntry,
    LogTime,
    instant_of,
    log_time,
)
from swarmlet.runtime.clock import SECOND

#: Pieces of a line are joined up to this size in bytes. A longer line remains several entries.
MAX_ENTRY: Final = 128 * 1024

_TIME_LENGTH: Final = len(log_time(0))
_STAMP: Final = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{9}(?:Z|[+-]\d\d:\d\d) ")

#: The times of the pieces of one line share this many characters: the date and the hour.
_SAME_PERIOD: Final = 13


class EngineLogParser:
    """Turns the bytes of one response into entries.

    ``error`` is why the engine could not read on. ``details`` are those of the latest line.
    """

    def __init__(self, task_id: str, *, tty: bool, has_details: bool) -> None:
        self.error = ""
        self.details = b""
        self._task_id = task_id
        self._tty = tty
        self._has_details = has_details
        self._buffer = b""
        self._time = BEGINNING
        self._tty_head = b""  # the timestamp and details of a line that was cut here

    def feed(self, data: bytes) -> list[LogEntry]:
        self._buffer += data
        return self._tty_lines() if self._tty else self._frames()

    def flush(self) -> list[LogEntry]:
        """At the end of the response, return a terminal's last line if it lacks a newline."""
        rest, self._buffer = self._buffer, b""
        return [self._tty_entry(rest)] if self._tty and rest else []

    def _frames(self) -> list[LogEntry]:
        buffer, start, entries = self._buffer, 0, []
        while len(buffer) - start >= FRAME_HEADER.size and not self.error:
            stream, size = FRAME_HEADER.unpack_from(buffer, start)
            end = start + FRAME_HEADER.size + size
            if size > LINE_LIMIT:
                self.error = f"the engine sent a log line of {size} bytes"
            elif end > len(buffer):
                break
            elif stream in (STDOUT, STDERR):
                entries.append(self._entry(stream, buffer[end - size : end]))
            else:
                self.error = buffer[end - size : end].decode(errors="replace").strip()
            start = end
        self._buffer = buffer[start:]
        return entries

    def _tty_lines(self) -> list[LogEntry]:
        *lines, self._buffer = self._buffer.split(b"\n")
        entries = [self._tty_entry(line + b"\n") for line in lines]
        if len(self._buffer) > MAX_ENTRY:
            line = self._tty_head + self._buffer
            head = self._head(line)
            # Before the last head, which may be incomplete; else before a time that may be.
            last_stamp = [*_STAMP.finditer(line, len(line) - MAX_ENTRY // 2)][-1:]
            cut = last_stamp[0].start() if last_stamp else len(line) - 2 * _TIME_LENGTH
            self._tty_head = b""
            entries.append(self._tty_entry(line[:cut]))
            self._buffer, self._tty_head = line[cut:], head
        return entries

    def _tty_entry(self, line: bytes) -> LogEntry:
        line, self._tty_head = self._tty_head + line, b""
        if line.count(line[:_SAME_PERIOD]) > 1:
            # Without frames, the head of each further piece is inside the line. A time that the
            # task wrote itself is earlier than the engine's.
            head = self._head(line)
            time, _, details = head.partition(b" ")
            pattern = _STAMP.pattern + re.escape(details)

            def strip(match: re.Match[bytes]) -> bytes:
                is_head = match[0] >= time and match[0].startswith(time[:_SAME_PERIOD])
                return b"" if is_head else match[0]

            line = head + re.sub(pattern, strip, line[len(head) :])
        return self._entry(STDOUT, line)

    def _head(self, line: bytes) -> bytes:
        """The timestamp and details at the start of a line."""
        return line[: len(line) - len(line.split(b" ", 1 + self._has_details)[-1])]

    def _entry(self, stream: int, line: bytes) -> LogEntry:
        time, _, text = line.partition(b" ")
        if len(time) == _TIME_LENGTH and time.endswith(b"Z") and time[:4].isdigit():
            self._time = time
        elif converted := _convert_time(time):
            self._time = converted
        else:  # in a terminal's stream, the engine's own error message
            return LogEntry(self._time or log_time(0), stream, line, self._task_id)
        if self._has_details:
            self.details, _, text = text.partition(b" ")
        return LogEntry(self._time, stream, text, self._task_id)


def _convert_time(time: bytes) -> LogTime:
    """Convert a time with a zone or fewer decimals, as Podman writes it; b"" if it is no time."""
    try:
        instant = parse_instant(time.decode("ascii")) if time[10:11] == b"T" else 0
    except ValueError:
        return b""
    return log_time(instant) if instant else b""


class LineJoiner:
    """Joins the pieces of long lines, so that a search finds text that spans two of them."""

    def __init__(self) -> None:
        self._unfinished: dict[int, LogEntry] = {}

    def feed(self, pieces: list[LogEntry]) -> list[LogEntry]:
        """Add pieces, and return the lines that are complete or have reached the largest size."""
        lines = []
        for piece in pieces:
            line = piece
            if self._unfinished and (start := self._unfinished.pop(piece.stream, None)):
                line = LogEntry(start.time, start.stream, start.text + piece.text, start.task_id)
            if line.text.endswith(b"\n") or len(line.text) >= MAX_ENTRY:
                lines.append(line)
            else:
                self._unfinished[line.stream] = line
        return lines

    def flush(self) -> list[LogEntry]:
        """At the end of a log, return the lines that lack a newline."""
        lines, self._unfinished = list(self._unfinished.values()), {}
        return lines


#: An engine may store a line of one stream after slightly later lines of the other.
_MAX_DISORDER: Final = SECOND


class LogCursor:
    """The position of the last piece read from a container's log, to resume a later request.

    A timestamp is not enough: timestamps repeat, and stdout and stderr are not in order. ``lost``
    is the span of time that was rotated away between two requests.
    """

    def __init__(self) -> None:
        self.last: LogEntry | None = None
        self.lost: tuple[LogTime, LogTime] | None = None
        self.pieces = 0  # how many were read so far
        self._repeats = 0  # pieces so far that equal the last one
        self._to_skip = 0
        self._skip_until = BEGINNING

    def resume(self) -> int:
        """Prepare for another request, and return its ``since`` in nanoseconds."""
        assert self.last is not None
        instant = instant_of(self.last.time)
        self._to_skip, self._skip_until = self._repeats, log_time(instant + _MAX_DISORDER)
        return instant - _MAX_DISORDER

    def advance(self, pieces: list[LogEntry]) -> list[LogEntry]:
        """Return the pieces that were not read before."""
        if self._to_skip:
            pieces = pieces[self._skip(pieces) :]
        self.pieces += len(pieces)
        if pieces:
            earlier = self._repeats if pieces[-1] == self.last else 0
            self.last, self._repeats = pieces[-1], earlier + pieces.count(pieces[-1])
        return pieces

    def _skip(self, pieces: list[LogEntry]) -> int:
        last = self.last
        assert last is not None
        for index, piece in enumerate(pieces):
            if piece == last:
                self._to_skip -= 1
                if not self._to_skip:
                    return index + 1
            elif piece.time > (last.time if piece.stream == last.stream else self._skip_until):
                self._to_skip, self.lost = 0, (last.time, piece.time)
                return index
        return len(pieces)
