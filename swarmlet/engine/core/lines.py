"""Splits an engine's byte stream into lines. Pure."""

import struct
from typing import Final

from swarmlet.errors import EngineUnavailable

#: The longest line in bytes. An event holds all labels of an object, and engines split log lines at
#: 16 KiB, to which drivers may add.
LINE_LIMIT: Final = 1024 * 1024

#: The head of each frame of a multiplexed stream: the stream's number and the frame's size.
FRAME_HEADER: Final = struct.Struct(">BxxxI")


class LineSplitter:
    def __init__(self, limit: int = LINE_LIMIT) -> None:
        self._limit = limit
        self._rest = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Add bytes, and return the complete lines without their newlines.

        Raises EngineUnavailable for a line over the limit.
        """
        *complete, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > self._limit:
            raise EngineUnavailable("the Docker Engine sent a line without an end")
        return complete

    def flush(self) -> bytes:
        """Return the incomplete last line, at the end of the stream."""
        remainder, self._rest = self._rest, b""
        return remainder
