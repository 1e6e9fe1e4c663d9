"""Encodes and decodes the frames of log streams. Pure.

See Engine API 1.47, ``ContainerAttach`` (stream format) and ``ServiceLogs``.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple
from urllib.parse import quote_plus

from swarmlet.engine.core.lines import FRAME_HEADER, LINE_LIMIT, LineSplitter
from swarmlet.errors import EngineUnavailable

STDOUT: Final = 1
#: The stream number of a message that a client prints as an error before it exits.
SYSTEM_ERROR: Final = 3


class LogLine(NamedTuple):
    """A log line, or a piece of a long one."""

    stream: int
    text: bytes


class LogDecoder:
    """Cuts a container's stream into lines. It is multiplexed, unless the container has a tty."""

    def __init__(self, *, tty: bool = False) -> None:
        self._tty = tty
        self._tty_lines = LineSplitter()
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[LogLine]:
        """Add received bytes, and return the complete lines. Raises EngineUnavailable."""
        if self._tty:
            return [LogLine(STDOUT, line + b"\n") for line in self._tty_lines.feed(data)]
        self._buffer += data
        lines: list[LogLine] = []
        start = 0
        while len(self._buffer) - start >= FRAME_HEADER.size:
            stream, size = FRAME_HEADER.unpack_from(self._buffer, start)
            if size > LINE_LIMIT:
                raise EngineUnavailable(f"the Docker Engine sent a log line of {size} bytes")
            end = start + FRAME_HEADER.size + size
            if len(self._buffer) < end:
                break
            lines.append(LogLine(stream, bytes(self._buffer[start + FRAME_HEADER.size : end])))
            start = end
        del self._buffer[:start]
        return lines

    def flush(self) -> list[LogLine]:
        """At the end, return a terminal's line without a newline. A part of a frame is dropped."""
        remainder = self._tty_lines.flush()
        return [LogLine(STDOUT, remainder)] if remainder else []


def format_details(pairs: Iterable[tuple[str, str]]) -> list[bytes]:
    """Encode a log line's details as ``name=value`` items, as clients read them."""
    return [f"{quote_plus(name)}={quote_plus(value)}".encode() for name, value in pairs]


def frame_line(line: LogLine) -> bytes:
    """Encode a log line as a frame of Docker's multiplexed stream."""
    return FRAME_HEADER.pack(line.stream, len(line.text)) + line.text
