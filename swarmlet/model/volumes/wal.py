"""What swarmlet reads of PostgreSQL's write-ahead log: the names of its files, and page headers.

The log is cut into *segments*. A segment's name is its *timeline*, which grows with each replay,
and then its place in the log. Both have a fixed length, so names are compared as text.
"""

import re
import struct
import zlib
from typing import Final, NamedTuple

SEGMENT: Final = re.compile(r"[0-9A-F]{24}")

#: The file that says where a timeline has branched off from the earlier ones.
HISTORY: Final = re.compile(r"[0-9A-F]{8}\.history")

#: The suffix of the segment that ``pg_receivewal`` is still writing.
PARTIAL: Final = ".partial"

#: The header of each page: its position in the log, and the bytes left of an earlier record.
PAGE_HEADER: Final = struct.Struct("=8xQI4x")

#: A segment's first page goes on with the database's ID, and the sizes of segments and pages.
FIRST_HEADER: Final = struct.Struct("=8xQ8xQII")

_PAGE_SIZES: Final = frozenset(1 << bits for bits in range(10, 17))


class SegmentHeader(NamedTuple):
    #: The ID that ``initdb`` has given to the database.
    system: int
    position: int
    size: int
    page_size: int


def timeline_of(segment: str) -> str:
    return segment[:8]


def place_of(segment: str) -> str:
    return segment[8:]


def header_of(segment: str, data: bytes) -> SegmentHeader | None:
    """Parse the header of a segment; None if the segment is not written yet.

    Such files exist because PostgreSQL gives old files new names in advance.
    """
    if len(data) < FIRST_HEADER.size:
        return None
    position, system, size, page_size = FIRST_HEADER.unpack_from(data)
    expected = (int(segment[8:16], 16) << 32) + int(segment[16:], 16) * size
    if position != expected or page_size not in _PAGE_SIZES:
        return None
    return SegmentHeader(system, position, size, page_size)


def written_length(segment: str, data: bytes) -> int:
    """The length of a segment up to its last written byte.

    Pages behind a hole count too, so that a replay that stops at the hole is seen to be incomplete.
    """
    header = header_of(segment, data)
    if header is None:
        return 0
    for offset in reversed(range(0, len(data) - PAGE_HEADER.size, header.page_size)):
        position, _ = PAGE_HEADER.unpack_from(data, offset)
        if position == header.position + offset:
            return offset + len(data[offset : offset + header.page_size].rstrip(b"\0"))
    return 0


def fingerprint(segment: str, data: bytes) -> str:
    """A checksum of a segment's written pages, except the last, which may still change."""
    header = header_of(segment, data)
    last_byte = max(written_length(segment, data) - 1, 0)
    return _checksum(data, last_byte - last_byte % header.page_size if header else 0)


def continues(data: bytes, earlier: str) -> bool:
    """Whether a segment still begins as it did when a fingerprint was taken."""
    size = earlier.partition("-")[0]
    return not size.isdecimal() or _checksum(data, int(size)) == earlier


def _checksum(data: bytes, size: int) -> str:
    return f"{size}-{zlib.crc32(memoryview(data)[:size]):x}"


def parse_position(text: str) -> int:
    """Parse a position as PostgreSQL prints it, such as ``1/A4F0``. Raises ValueError."""
    high, low = text.split("/")
    return (int(high, 16) << 32) + int(low, 16)


def format_position(position: int) -> str:
    return f"{position >> 32:X}/{position & 0xFFFFFFFF:X}"


def branch_point(history: str, timeline: str) -> int:
    """The position at which a history file has left a timeline; 0 if it does not name it."""
    number = int(timeline, 16)
    match = re.search(rf"(?m)^{number}\t([0-9A-F]+/[0-9A-F]+)", history)
    return parse_position(match[1]) if match else 0


def first_segments(history: str, timeline: str, size: int) -> list[str]:
    """The segments with which a timeline and its ancestors have begun, from its history file."""
    ends = re.findall(r"(?m)^([0-9]+)\t([0-9A-F]+/[0-9A-F]+)", history)
    successors = [*(f"{int(number):08X}" for number, _ in ends[1:]), timeline]
    segments = []
    for successor, (_, position) in zip(successors, ends, strict=False):
        high, low = divmod(parse_position(position), 1 << 32)
        segments.append(f"{successor}{high:08X}{low // size:08X}")
    return segments
