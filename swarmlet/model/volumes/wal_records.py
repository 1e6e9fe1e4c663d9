"""Finds records in PostgreSQL's write-ahead log: the last one, commits and new tablespaces.

A replay is judged by these positions, so they come from the files and not from the replay.
The layout is that of ``xlogrecord.h``, which is the same from PostgreSQL 9.5 to 18.
"""

import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.errors import FailedPrecondition
from swarmlet.model.volumes import wal
from swarmlet.runtime.clock import SECOND, Instant

#: A record's length, the position of the one before it, its flags, its kind and its checksum.
_HEADER: Final = struct.Struct("=I4xQBB2xI")
_LENGTH: Final = struct.Struct("=I")
_BEFORE_CHECKSUM: Final = 20

#: Each record begins at a multiple of this.
_ALIGNMENT: Final = 8

#: The kind of the records that end transactions, and the flags of those that count as commits:
#: COMMIT, COMMIT PREPARED and ROLLBACK PREPARED.
_TRANSACTION: Final = 1
_ACTION: Final = 0x70
_COMMITS: Final = frozenset({0x00, 0x30, 0x40})

#: A commit's data begins with its time, in microseconds since the year 2000.
_TIME: Final = struct.Struct("=q")
_YEAR_2000: Final = 946_684_800 * SECOND

#: Tagged fields come before a record's data. By tag: their size. The length is the last one.
_FIELD_SIZES: Final = {252: 4, 253: 2, 254: 4, 255: 1}
_LENGTH_TAGS: Final = frozenset({254, 255})
_COMMIT_HEAD: Final = _HEADER.size + sum(1 + size for size in _FIELD_SIZES.values()) + _TIME.size

#: The kind and the flags of the record of CREATE TABLESPACE. Its data is an ID and a path.
_NEW_TABLESPACE: Final = (5, 0x00)
_TABLESPACE_ID_SIZE: Final = 4

#: A record can span two segments, so two are kept in memory.
_KEPT_SEGMENTS: Final = 2


class LogEnd(NamedTuple):
    """What a replay must reach to have all of a log."""

    timeline: str
    position: int


class MomentOutOfReach(FailedPrecondition):
    """No replay of this log gives the database as it was at a time."""


class _Record(NamedTuple):
    position: int
    previous: int
    #: The time of a commit; None for any other record.
    committed_at: Instant | None


class RecordReader:
    """Reads one history of a log. ``read`` returns the file that has a name in ``segments``."""

    def __init__(
        self, segments: Mapping[str, wal.SegmentHeader], read: Callable[[str], bytes]
    ) -> None:
        self._read = read
        self._kept: dict[str, bytes] = {}
        #: By position: the latest timeline's segment, which begins with the earlier one's part.
        self._names: dict[int, str] = {}
        self._newest = wal.SegmentHeader(0, 0, 1, 1)
        for name in sorted(segments, key=_whole_after_partial):
            self._newest = segments[name]
            self._names[self._newest.position] = name
        # An abandoned timeline may go on beyond the end of the latest one.
        self._starts = sorted(start for start in self._names if start <= self._newest.position)

    def end(self, *, is_streamed: bool = False) -> LogEnd:
        """The position just inside the last record; or the start of the first unfinished one.

        PostgreSQL acknowledges no commit at or behind an unfinished record. In its own files,
        several sessions may still be filling the last page. A stream has only finished records, and
        may merely break off, so there an unfinished record before the last one is damage.
        """
        for page in self._pages_backwards():
            if starts := self._records_in(page):
                timeline = wal.timeline_of(self._names[page - page % self._newest.size])
                return LogEnd(timeline, self._end_of(starts[-1:] if is_streamed else starts))
        return LogEnd("0", 0)

    def _end_of(self, starts: list[int]) -> int:
        for position in starts:
            if not self._is_whole(position):
                # The record before it may end with the page before, ahead of this one's header.
                page = position - position % self._newest.page_size
                return page if position == page + self._header_size(page) else position
        return starts[-1] + 1

    def stop_for(self, moment: Instant, earliest: int) -> int:
        """The position of the first record after the last commit up to a time; 0 if it has none.

        PostgreSQL's own way is to stop before the next commit. But DROP DATABASE destroys before it
        commits. All records before ``earliest`` must be replayed. Raises MomentOutOfReach.
        """
        stop = 0
        previous = 0
        end = self.end().position
        for record in self._records_from(self._segment_before(moment)):
            if record.position >= end:
                break
            if previous and record.previous != previous:
                raise _damaged(previous)  # the missing records may have been commits
            previous = record.position
            if not stop and record.position >= earliest:
                stop = record.position
            if record.committed_at is None:
                continue
            if record.committed_at <= moment:
                stop = 0
            elif stop:
                break
            else:
                raise MomentOutOfReach("the backup already has a commit from after that time")
        return stop

    def _segment_before(self, moment: Instant) -> int:
        """The start of the last segment whose first commit is up to a time; else of the first."""
        for start in reversed(self._starts):
            times = (record.committed_at for record in self._records_of(start))
            first = next(filter(None, times), None)
            if first and first <= moment:
                return start
        return min(self._starts, default=0)

    def tablespace_locations(self) -> set[str]:
        """The folder of each CREATE TABLESPACE in the log. This reads all of it."""
        locations = set()
        for start in self._starts:
            for position in self._positions_in(start):
                *_, flags, kind, _ = _HEADER.unpack(self._bytes_of(position, _HEADER.size))
                if (kind, flags & _ACTION) == _NEW_TABLESPACE and self._is_whole(position):
                    record = self._bytes_of(position)
                    path = record[_start_of_data(record) + _TABLESPACE_ID_SIZE :].rstrip(b"\0")
                    locations.add(path.decode(errors="surrogateescape"))
        return locations

    def _records_from(self, first: int) -> Iterator[_Record]:
        for start in self._starts:
            if start >= first:
                yield from self._records_of(start)

    def _records_of(self, segment: int) -> Iterator[_Record]:
        for position in self._positions_in(segment):
            yield _parse(position, self._bytes_of(position, _COMMIT_HEAD))

    def _positions_in(self, segment: int) -> Iterator[int]:
        """The positions of the records that begin in a segment."""
        for page in range(segment, segment + self._newest.size, self._newest.page_size):
            starts = self._records_in(page)
            for position in starts:
                # A crash may have cut off the last one of a page. The log then goes on without it.
                if position != starts[-1] or self._is_continued(position):
                    yield position

    def _pages_backwards(self) -> Iterator[int]:
        for start in reversed(self._starts):
            yield from reversed(range(start, start + self._newest.size, self._newest.page_size))

    def _page(self, position: int) -> bytes:
        """The page that begins at a position; empty if it is missing or not written yet."""
        offset = position % self._newest.size
        name = self._names.get(position - offset)
        if name is None:
            return b""
        if name not in self._kept:
            if len(self._kept) >= _KEPT_SEGMENTS:
                del self._kept[next(iter(self._kept))]
            self._kept[name] = self._read(name)
        page = self._kept[name][offset : offset + self._newest.page_size]
        is_written = len(page) >= wal.PAGE_HEADER.size and _address_of(page) == position
        return page if is_written else b""

    def _header_size(self, page: int) -> int:
        return wal.PAGE_HEADER.size if page % self._newest.size else wal.FIRST_HEADER.size

    def _records_in(self, position: int) -> list[int]:
        """The positions of the records that begin in a page."""
        page = self._page(position)
        if not page:
            return []
        _, continued = wal.PAGE_HEADER.unpack_from(page)
        offset = self._header_size(position) + _aligned(continued)
        starts = []
        while offset + _LENGTH.size <= len(page):
            (length,) = _LENGTH.unpack_from(page, offset)
            if length < _HEADER.size:
                break
            starts.append(position + offset)
            offset += _aligned(length)
        return starts

    def _bytes_of(self, position: int, limit: int | None = None) -> bytes:
        """A record without the headers of its pages, or as much of it as is there."""
        offset = position % self._newest.page_size
        start = position - offset
        page = self._page(start)
        (length,) = _LENGTH.unpack_from(page, offset)
        wanted = min(length, limit or length)
        data = bytearray(page[offset : offset + wanted])
        while len(data) < wanted:
            start += self._newest.page_size
            page = self._page(start)
            if not page or wal.PAGE_HEADER.unpack_from(page)[1] != length - len(data):
                break
            data += page[self._header_size(start) :][: wanted - len(data)]
        return bytes(data)

    def _is_continued(self, position: int) -> bool:
        """Whether all pages of a record are there."""
        data = self._bytes_of(position)
        return (len(data),) == _LENGTH.unpack_from(data)

    def _is_whole(self, position: int) -> bool:
        """Whether a record is written to its end. Its last bytes may be zeros either way."""
        if not self._is_continued(position):
            return False
        data = self._bytes_of(position)
        *_, checksum = _HEADER.unpack_from(data)
        return bool(checksum == checksum_of(data))


def _damaged(position: int) -> MomentOutOfReach:
    where = wal.format_position(position)
    return MomentOutOfReach(f"the database's log has a gap or is damaged after {where}")


def _whole_after_partial(name: str) -> tuple[str, bool]:
    return name.removesuffix(wal.PARTIAL), not name.endswith(wal.PARTIAL)


def _address_of(page: bytes) -> int:
    address: int = wal.PAGE_HEADER.unpack_from(page)[0]
    return address


def _aligned(size: int) -> int:
    return size + -size % _ALIGNMENT


def _parse(position: int, head: bytes) -> _Record:
    _, previous, flags, kind, _ = _HEADER.unpack_from(head)
    if kind != _TRANSACTION or flags & _ACTION not in _COMMITS:
        return _Record(position, previous, None)
    try:
        (microseconds,) = _TIME.unpack_from(head, _start_of_data(head))
    except (LookupError, struct.error):
        raise _damaged(position) from None
    return _Record(position, previous, Instant(_YEAR_2000 + microseconds * 1000))


def _start_of_data(record: bytes) -> int:
    """Where the data of a record begins that names no block. Raises LookupError."""
    offset = _HEADER.size
    while record[offset] not in _LENGTH_TAGS:
        offset += 1 + _FIELD_SIZES[record[offset]]
    return offset + 1 + _FIELD_SIZES[record[offset]]


def _crc_of_byte(value: int) -> int:
    for _ in range(8):
        value = (value >> 1) ^ (0x82F63B78 if value & 1 else 0)
    return value


_CRC_TABLE: Final = tuple(map(_crc_of_byte, range(256)))


def checksum_of(record: bytes) -> int:
    """The CRC-32C of a record's data and then its header, which Python's library lacks."""
    crc = 0xFFFFFFFF
    for byte in record[_HEADER.size :] + record[:_BEFORE_CHECKSUM]:
        crc = _CRC_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    return crc ^ 0xFFFFFFFF
