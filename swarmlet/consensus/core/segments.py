"""The log on disk: numbered segments of frames, one frame for each sync.

A frame is written only after the previous one was synced. So a bad frame before a good one was
damaged *after* it was durable, which raises Damaged. A bad frame at the very end is a write torn by
a crash, and is dropped: it was never acknowledged. A process never appends to an earlier one's
file: its first write begins a new segment, whose header gives the number of valid frames in the
previous one. That keeps nonces unique and makes a lost tail visible.
"""

import re
import struct
import zlib
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgpack

from swarmlet.consensus.core.entries import TooNew, pack
from swarmlet.consensus.disk import Disk
from swarmlet.errors import JOIN_ANEW, Damaged
from swarmlet.security.sealed import SALT_BYTES, RecordSealer, new_salt

#: One record of the log; see :mod:`swarmlet.consensus.core.wal` for the kinds.
WalRecord = tuple[object, ...]

#: The first field of a record that holds an entry; its second is the entry's index.
ENTRY: Final = 0

#: For :meth:`SegmentWriter.rotate`: all older segments are obsolete.
ALL: Final = 1 << 63

#: The limit on files removed after one write: there may be thousands, and callers wait.
REMOVED_AT_ONCE: Final = 50

FORMAT: Final = 1
_MAGIC: Final = b"SWARMWAL"
#: magic, format, number, frames of the segment before that count, salt, crc32 of all that.
_HEADER: Final = struct.Struct(f">8sHQQ{SALT_BYTES}sI")
_FRAME_MAGIC: Final = b"\xf5SWF"
#: magic, ordinal, length of the sealed body, crc32 of ordinal, length and body.
_FRAME: Final = struct.Struct(">4sQII")
_NAME: Final = re.compile(r"wal-(\d{16})")


class Segment(NamedTuple):
    """A segment file: its number, its count of valid frames, and its highest entry index."""

    number: int
    frames: int
    max_index: int

    @property
    def name(self) -> str:
        return f"wal-{self.number:016d}"


class LoadedSegments(NamedTuple):
    """The log as read from disk. ``torn`` is the size of a last frame that a crash cut short.

    ``unsure``: the newest segment has appended frames that may never have been synced. A segment's
    first frame is always synced, because the file is renamed only afterwards.
    """

    records: list[WalRecord]
    segments: list[Segment]
    torn: int
    unsure: bool


class _SegmentContents(NamedTuple):
    number: int
    frames_before: int
    frames: list[list[WalRecord]]
    torn: int


def is_segment(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def load_segments(disk: Disk, key: bytes) -> LoadedSegments:
    """Read all segments in order. Raises Damaged if anything that was synced is missing."""
    names = [name for name in disk.names() if is_segment(name)]
    parsed = [_read_segment(name, disk.read(name), key) for name in names]
    records: list[WalRecord] = []
    segments: list[Segment] = []
    for position, segment in enumerate(parsed):
        successor = parsed[position + 1] if position + 1 < len(parsed) else None
        count = _frames_that_count(segment, successor)
        valid_records = [record for frame in segment.frames[:count] for record in frame]
        records += valid_records
        segments.append(Segment(segment.number, count, _max_index(valid_records)))
    newest = parsed[-1] if parsed else None
    return LoadedSegments(
        records,
        segments,
        torn=newest.torn if newest else 0,
        unsure=newest is not None and len(newest.frames) > 1,
    )


def _frames_that_count(segment: _SegmentContents, successor: _SegmentContents | None) -> int:
    frame_count = len(segment.frames)
    if successor is None:
        return frame_count
    name = Segment(segment.number, 0, 0).name
    if successor.number != segment.number + 1:
        raise Damaged(f"the segment after {name} is missing", advice=JOIN_ANEW)
    if frame_count < successor.frames_before:
        raise Damaged(
            f"{name} has only {frame_count} of the {successor.frames_before} frames that had "
            "reached the disk",
            advice=JOIN_ANEW,
        )
    return successor.frames_before


def _max_index(records: list[WalRecord]) -> int:
    return max((int(str(r[1])) for r in records if r[0] == ENTRY), default=0)


def _read_segment(name: str, raw: bytes, key: bytes) -> _SegmentContents:
    number, frames_before, sealer = _read_header(name, raw, key)
    frames: list[list[WalRecord]] = []
    offset = _HEADER.size
    while (body := _frame_at(raw, offset, len(frames))) is not None:
        try:
            plaintext = sealer.open(len(frames), body)
        except Damaged as exc:
            raise Damaged(f"{name}, offset {offset}: {exc.message}", advice=JOIN_ANEW) from exc
        frames.append([tuple(record) for record in msgpack.unpackb(plaintext, use_list=True)])
        offset += _FRAME.size + len(body)
    torn = len(raw[offset:].rstrip(b"\0"))
    if not frames:  # a segment is renamed into place with its first frame: no crash tears that
        raise Damaged(f"{name}, offset {offset}: the first frame is damaged", advice=JOIN_ANEW)
    if torn:
        _refuse_holes(name, raw, offset, len(frames))
    return _SegmentContents(number, frames_before, frames, torn)


def _read_header(name: str, raw: bytes, key: bytes) -> tuple[int, int, RecordSealer]:
    if len(raw) < _HEADER.size or not raw.startswith(_MAGIC):
        raise Damaged(f"{name}, offset 0: no segment header", advice=JOIN_ANEW)
    _, version, number, frames_before, salt, crc = _HEADER.unpack_from(raw)
    if zlib.crc32(raw[: _HEADER.size - 4]) != crc:
        raise Damaged(f"{name}, offset 0: the segment header is damaged", advice=JOIN_ANEW)
    if version > FORMAT:
        raise TooNew(name, version)
    if Segment(number, 0, 0).name != name:
        raise Damaged(f"{name} contains segment {number}: the file was renamed", advice=JOIN_ANEW)
    return number, frames_before, RecordSealer(key, salt=salt, context=raw[: _HEADER.size])


def _frame_at(raw: bytes, offset: int, ordinal: int) -> bytes | None:
    """Return the sealed body of frame ``ordinal`` if it is intact at ``offset``."""
    if len(raw) - offset < _FRAME.size:
        return None
    magic, frame_number, length, crc = _FRAME.unpack_from(raw, offset)
    start = offset + _FRAME.size
    if magic != _FRAME_MAGIC or frame_number != ordinal or length > len(raw) - start:
        return None
    body = raw[start : start + length]
    return body if _frame_crc(ordinal, body) == crc else None


def _frame_crc(ordinal: int, body: bytes) -> int:
    return zlib.crc32(body, zlib.crc32(struct.pack(">QI", ordinal, len(body))))


def _refuse_holes(name: str, raw: bytes, offset: int, ordinal: int) -> None:
    """Raise Damaged if a later frame is intact, which proves that the bad one was synced."""
    for later_offset in _find_all(raw, _FRAME_MAGIC, offset + 1):
        if len(raw) - later_offset < _FRAME.size:
            return
        frame_number = int(_FRAME.unpack_from(raw, later_offset)[1])
        if frame_number > ordinal and _frame_at(raw, later_offset, frame_number) is not None:
            raise Damaged(
                f"{name}, offset {offset}: frame {ordinal} is damaged, but frame {frame_number} at "
                f"offset {later_offset} is intact, so frame {ordinal} had reached the disk",
                advice=JOIN_ANEW,
            )


def _find_all(raw: bytes, needle: bytes, start: int) -> Iterator[int]:
    while (start := raw.find(needle, start)) >= 0:
        yield start
        start += 1


def reseal_segment(name: str, raw: bytes, *, old: bytes, new: bytes) -> bytes:
    """Return a segment sealed with another key. Raises Damaged if the old one does not open it."""
    segment = _read_segment(name, raw, old)
    header, sealer = _new_header(new, segment.number, segment.frames_before)
    frames = [_frame(sealer, ordinal, records) for ordinal, records in enumerate(segment.frames)]
    return header + b"".join(frames)


def _new_header(key: bytes, number: int, frames_before: int) -> tuple[bytes, RecordSealer]:
    salt = new_salt()
    fields = _HEADER.pack(_MAGIC, FORMAT, number, frames_before, salt, 0)[:-4]
    header = fields + struct.pack(">I", zlib.crc32(fields))
    return header, RecordSealer(key, salt=salt, context=header)


def _frame(sealer: RecordSealer, ordinal: int, records: list[WalRecord]) -> bytes:
    body = sealer.seal(ordinal, pack(records))
    return _FRAME.pack(_FRAME_MAGIC, ordinal, len(body), _frame_crc(ordinal, body)) + body


class SegmentWriter:
    """Writes frames. Its methods block on the disk and run in a worker thread, one at a time."""

    def __init__(self, disk: Disk, key: bytes, segments: list[Segment]) -> None:
        self._disk = disk
        #: The encryption key of the next segment.
        self.key = key
        self._old = segments
        self._dropped: deque[Segment] = deque()
        self._number = segments[-1].number if segments else 0
        self._frames = 0
        self._max_index = 0
        self._sealer: RecordSealer | None = None

    @property
    def has_begun(self) -> bool:
        """Whether this writer has a segment of its own, which it may append to."""
        return self._sealer is not None

    def append(self, records: list[WalRecord]) -> None:
        """Write one frame and sync."""
        name = Segment(self._number, 0, 0).name
        self._disk.append(name, self._next_frame(records))
        self._remove_dropped()

    def rotate(self, records: list[WalRecord], *, drop_to: int) -> None:
        """Begin a new log file with ``records``; delete old files that end by index ``drop_to``.

        Only a prefix of the segments is dropped, so that truncated entries cannot reappear. With
        :data:`ALL`, older segments are ignored even if a crash brings them back.
        """
        frames_before = self._old[-1].frames if self._old else 0
        if self._sealer is not None:
            self._old.append(Segment(self._number, self._frames, self._max_index))
            frames_before = self._frames
        if drop_to == ALL:
            frames_before = 0
        self._number += 1
        self._frames = self._max_index = 0
        header, self._sealer = _new_header(self.key, self._number, frames_before)
        data = header + self._next_frame(records)
        self._disk.replace(Segment(self._number, 0, 0).name, data)
        while self._old and self._old[0].max_index <= drop_to:
            self._dropped.append(self._old.pop(0))
        self._remove_dropped()

    def _remove_dropped(self) -> None:
        for _ in range(min(len(self._dropped), REMOVED_AT_ONCE)):
            self._disk.remove(self._dropped.popleft().name)

    def _next_frame(self, records: list[WalRecord]) -> bytes:
        if self._sealer is None:
            raise RuntimeError("a segment is begun by rotate()")
        frame = _frame(self._sealer, self._frames, records)
        self._frames += 1
        self._max_index = max(self._max_index, _max_index(records))
        return frame
