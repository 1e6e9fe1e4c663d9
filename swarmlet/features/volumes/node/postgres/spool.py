"""The files of one piece of a database's log: how they are written, and read again. Calls block.

restic stores no less than 512 KiB of a file that has changed. So while a segment grows slowly, its
file in the spool stays as it is, and an *addition* beside it has the pages since the last piece.
"""

import os
import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres.folder import LOG, DataFolder, Directory, opened
from swarmlet.model.volumes import log_pieces, wal
from swarmlet.model.volumes.log_pieces import LogPiece
from swarmlet.runtime.clock import SECOND, Instant

#: A piece never has more bytes than this.
_MAX_PIECE: Final = 256 << 20

#: A piece names the beginnings of so many timelines.
_MAX_BRANCHES: Final = 8

#: An addition's name: its segment, and the offset in it. Sorted by name, they are in their order.
_ADDITION: Final = re.compile(rf"({wal.SEGMENT.pattern})\+([0-9]{{10}})")

#: Beyond these limits, the whole segment is cheaper: each piece lists all of its additions, and
#: their bytes are saved once more with that segment.
_MAX_ADDITIONS: Final = 60
_MAX_ADDITION: Final = 512 << 10


class Spooled(NamedTuple):
    """A piece whose files are in the spool."""

    piece: LogPiece
    #: How far the last segment is written, and a checksum of that part.
    length: int
    checksum: int
    #: The bytes of all segments.
    size: int
    #: The database has later segments, for which the piece had no room.
    is_behind: bool = False


def fill(
    folder: DataFolder, spool: Path, starts: list[str], earlier: Spooled | None, blank: LogPiece
) -> Spooled:
    """Copy whole segments, from the first of ``starts`` that still exists.

    ``earlier`` is the piece that the spool has, if the new one is to replace it.
    """
    spool.mkdir(exist_ok=True)
    kept = [n for n in os.listdir(spool) if earlier and n < earlier.piece.last]  # noqa: PTH208
    kept = list(filter(wal.SEGMENT.fullmatch, kept))
    for path in spool.iterdir():
        if path.name not in kept:
            path.unlink()
    with folder.opened(LOG) as source:
        present = list(filter(wal.SEGMENT.fullmatch, source.written_segments()))
        if earlier and earlier.piece.last not in present:
            raise FailedPrecondition("the database has removed log that was not saved yet")
        names = log_pieces.segments_from(starts, present)
        size = source.status(names[0]).st_size
        taken = names[: max(_MAX_PIECE // size, 2)]
        data = b""
        for name in taken:
            trio.from_thread.check_cancelled()
            data = source.read_written(name)
            with (spool / name).open("wb") as file:
                file.write(data)
                file.truncate(size)
        for name in filter(wal.HISTORY.fullmatch, source.names()):
            (spool / name).write_bytes(source.read(name))
        last = taken[-1]
        piece = blank._replace(
            first=earlier.piece.first if earlier else min(taken, key=wal.place_of),
            last=last,
            branched_at=_branched_at(source, last),
            branched_in=_branched_in(source, last, size),
            fingerprint=wal.fingerprint(last, (spool / last).read_bytes()),
        )
        is_behind = taken != names
        if is_behind:  # it has the commits up to the last write to its last segment
            piece = piece._replace(at=Instant(source.status(last).st_mtime_ns - SECOND))
    return Spooled(piece, len(data), zlib.crc32(data), size * (len(kept) + len(taken)), is_behind)


def add(folder: DataFolder, spool: Path, earlier: Spooled, now: Instant) -> Spooled | None:
    """Extend the piece in the spool by an addition; None if it needs whole segments instead."""
    last = earlier.piece.last
    additions = list(filter(_ADDITION.fullmatch, os.listdir(spool)))  # noqa: PTH208
    if folder.last_segment().name != last or len(additions) >= _MAX_ADDITIONS:
        return None
    with folder.opened(LOG) as source:
        data = source.read_written(last)
        size = source.status(last).st_size
    # A crash can take back what was written. An addition would leave the old bytes in place.
    if len(data) < earlier.length or not wal.continues(data, earlier.piece.fingerprint):
        return None
    # The fingerprint ends before the last page, which may have changed since.
    offset = int(earlier.piece.fingerprint.partition("-")[0])
    if len(data) - offset > _MAX_ADDITION:
        return None
    checksum = zlib.crc32(data)
    if (len(data), checksum) != (earlier.length, earlier.checksum):
        (spool / f"{last}+{offset:010}").write_bytes(data[offset:])
    piece = earlier.piece._replace(
        at=now,
        segments_at=earlier.piece.segments_at or earlier.piece.at,
        fingerprint=wal.fingerprint(last, data.ljust(size, b"\0")),
    )
    return earlier._replace(piece=piece, length=len(data), checksum=checksum)


def join_additions(unpacked: Path) -> None:
    """Write the additions of an unpacked piece into their segments, and remove them."""
    with opened(unpacked) as folder:  # anybody may have written the piece, so no link is followed
        segments: dict[str, bytearray] = {}
        for match in filter(None, map(_ADDITION.fullmatch, folder.names())):
            name = match[1]
            offset = int(match[2])
            if name not in segments:
                segments[name] = bytearray(folder.read(name))
            data = folder.read(match[0])
            segments[name][offset : offset + len(data)] = data
            folder.remove(match[0])
        for name, segment in segments.items():
            folder.write(name, bytes(segment))


def _branched_at(source: Directory, segment: str) -> Instant:
    with suppress(FileNotFoundError):
        return Instant(source.status(f"{wal.timeline_of(segment)}.history").st_mtime_ns)
    return Instant(0)


def _branched_in(source: Directory, segment: str, size: int) -> tuple[str, ...]:
    timeline = wal.timeline_of(segment)
    branches = wal.first_segments(source.read_text(f"{timeline}.history"), timeline, size)
    return tuple(branches[-_MAX_BRANCHES:])
