"""Decodes the log streams of engines, and formats their lines for clients of a service. Pure.

Timestamps are always requested from an engine: they show where to resume after a broken connection.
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
#: The stream number of a message that a client prints as an error before it exits.
SYSTEM_ERROR: Final = 3

_FRACTION: Final = re.compile(rb"\.(\d{1,9})")


class LogLine(NamedTuple):
    """A log line, or a piece of a long one. ``text`` begins with the engine's timestamp."""

    stream: int
    text: bytes


class MultiplexedLogDecoder:
    """Cuts the multiplexed stream of a container without a terminal into lines."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[LogLine]:
        """Add received bytes, and return the complete lines. Raises EngineUnavailable."""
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
        """Return no lines at the end of the stream: an incomplete frame is dropped."""
        return []


class TtyLogDecoder:
    """Cuts the raw stream of a container with a terminal into lines."""

    def __init__(self) -> None:
        self._lines = LineSplitter()

    def feed(self, data: bytes) -> list[LogLine]:
        """Add received bytes, and return the complete lines. Raises EngineUnavailable."""
        return [LogLine(STDOUT, line + b"\n") for line in self._lines.feed(data)]

    def flush(self) -> list[LogLine]:
        """Return the last line of the stream if it lacks a newline."""
        remainder = self._lines.flush()
        return [LogLine(STDOUT, remainder)] if remainder else []


def format_details(pairs: Iterable[tuple[str, str]]) -> list[bytes]:
    """Encode a log line's details as ``name=value`` items, as clients read them."""
    return [f"{quote_plus(name)}={quote_plus(value)}".encode() for name, value in pairs]


def format_line(
    line: LogLine,
    task_details: Iterable[bytes],
    *,
    details: bool,
    timestamps: bool,
    has_details: bool = True,
) -> LogLine:
    """Format a log line for a client, with or without ``timestamps`` and ``details``.

    ``task_details`` are merged with the details in the engine's line, if it ``has_details``.
    """
    time, _, text = line.text.partition(b" ")
    parts = [time] if timestamps else []
    if details:
        line_details, _, text = text.partition(b" ") if has_details else (b"", b"", text)
        parts.append(b",".join(sorted([*task_details, *filter(None, line_details.split(b","))])))
    return LogLine(line.stream, b" ".join([*parts, text]))


def frame_line(line: LogLine) -> bytes:
    """Encode a log line as a frame of Docker's multiplexed stream."""
    return _HEADER.pack(line.stream, len(line.text)) + line.text


def line_timestamp(line: LogLine) -> bytes:
    """The engine's timestamp (RFC 3339 with nine digits): times of one engine sort as text."""
    return line.text.partition(b" ")[0]


def to_unix_timestamp(time: bytes) -> str:
    """Convert an RFC 3339 timestamp to the ``seconds.nanos`` of ``since``; "" if it is invalid."""
    match = _FRACTION.search(time)
    fraction = match[1].decode().ljust(9, "0") if match else "0" * 9
    try:
        moment = datetime.fromisoformat(_FRACTION.sub(b"", time).decode("ascii"))
    except ValueError:
        return ""
    return f"{int(moment.timestamp())}.{fraction}" if moment.tzinfo else ""
