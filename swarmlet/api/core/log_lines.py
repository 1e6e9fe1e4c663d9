"""Decodes the log streams of engines, and formats their lines for clients of a service. Pure.

An engine is asked for timestamps always: they tell where to go on after a connection broke.
See Engine API 1.47, ``ContainerAttach`` (stream format) and ``ServiceLogs``.
"""

import re
import struct
from collections.abc import Iterable
from datetime import datetime
from typing import Final, NamedTuple
from urllib.parse import quote_plus

from swarmlet.engine.core.lines import LINE_LIMIT, LineSplitter
from swarmlet.errors import EngineUnavailable

_HEADER: Final = struct.Struct(">BxxxI")

STDOUT: Final = 1
#: What a client prints as an error, and ends with.
SYSTEM_ERROR: Final = 3

_FRACTION: Final = re.compile(rb"\.(\d{1,9})")


class LogLine(NamedTuple):
    """One line, or a piece of a long one. ``text`` begins with what the engine put before it."""

    stream: int
    text: bytes


class MultiplexedLogDecoder:
    """Cuts the multiplexed stream of a container without a terminal into lines."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[LogLine]:
        """Take bytes; return the lines that are complete. Raises EngineUnavailable."""
        self._buffer += data
        lines: list[LogLine] = []
        start = 0
        while len(self._buffer) - start >= _HEADER.size:
            stream, size = _HEADER.unpack_from(self._buffer, start)
            if size > LINE_LIMIT:
                raise EngineUnavailable(f"the Docker Engine sent a log line of {size} bytes")
            end = start + _HEADER.size + size
            if len(self._buffer) < end:
                break
            lines.append(LogLine(stream, bytes(self._buffer[start + _HEADER.size : end])))
            start = end
        del self._buffer[:start]
        return lines

    def flush(self) -> list[LogLine]:
        """What is left at the end of the stream: half a frame is nothing."""
        return []


class TtyLogDecoder:
    """Cuts the raw stream of a container with a terminal into lines."""

    def __init__(self) -> None:
        self._lines = LineSplitter()

    def feed(self, data: bytes) -> list[LogLine]:
        """Take bytes; return the lines that are complete. Raises EngineUnavailable."""
        return [LogLine(STDOUT, line + b"\n") for line in self._lines.feed(data)]

    def flush(self) -> list[LogLine]:
        """What is left at the end of the stream."""
        remainder = self._lines.flush()
        return [LogLine(STDOUT, remainder)] if remainder else []


def format_details(pairs: Iterable[tuple[str, str]]) -> list[bytes]:
    """Names and values of a line's details, as clients read them."""
    return [f"{quote_plus(name)}={quote_plus(value)}".encode() for name, value in pairs]


def format_line(
    line: LogLine,
    task_details: Iterable[bytes],
    *,
    details: bool,
    timestamps: bool,
    has_details: bool = True,
) -> LogLine:
    """A line as the client asked for it; ``task_details`` is whose it is (:func:`format_details`).

    The engine was asked for timestamps, and for details as the client did. ``has_details``: it has
    put them there.
    """
    time, _, text = line.text.partition(b" ")
    parts = [time] if timestamps else []
    if details:
        line_details, _, text = text.partition(b" ") if has_details else (b"", b"", text)
        parts.append(b",".join(sorted([*task_details, *filter(None, line_details.split(b","))])))
    return LogLine(line.stream, b" ".join([*parts, text]))


def frame_line(line: LogLine) -> bytes:
    """A line in the multiplexed stream."""
    return _HEADER.pack(line.stream, len(line.text)) + line.text


def line_timestamp(line: LogLine) -> bytes:
    """The engine's timestamp (RFC 3339 with nine digits): times of one engine sort as text."""
    return line.text.partition(b" ")[0]


def to_unix_timestamp(time: bytes) -> str:
    """A timestamp as ``since`` takes it: seconds and nanoseconds. "" for what is no timestamp."""
    match = _FRACTION.search(time)
    fraction = match[1].decode().ljust(9, "0") if match else "0" * 9
    try:
        moment = datetime.fromisoformat(_FRACTION.sub(b"", time).decode("ascii"))
    except ValueError:
        return ""
    return f"{int(moment.timestamp())}.{fraction}" if moment.tzinfo else ""
