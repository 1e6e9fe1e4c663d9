"""Cuts what an engine sends into lines: pure."""

from typing import Final

from swarmlet.errors import EngineUnavailable

#: Bytes of one line at most: the labels of one object are in an event's, and engines cut lines of a
#: log at 16 KiB, to which drivers may add.
LINE_LIMIT: Final = 1024 * 1024


class LineSplitter:
    """A stream of lines that arrives in pieces of any size. ``limit`` is the longest, in bytes."""

    def __init__(self, limit: int = LINE_LIMIT) -> None:
        self._limit = limit
        self._rest = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Take bytes; return the lines that are complete, without their ends.

        Raises EngineUnavailable for one that does not end.
        """
        *complete, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > self._limit:
            raise EngineUnavailable("the Docker Engine sent a line without an end")
        return complete

    def flush(self) -> bytes:
        """What is left at the end of the stream."""
        remainder, self._rest = self._rest, b""
        return remainder
