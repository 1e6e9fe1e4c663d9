"""The file of one ended task's log, format 1. All functions block, and raise OSError.

A file has a signature, blocks of lines, a record that describes the log, and the record's size.
Each block has a header, and its lines as msgpack, compressed with zlib.
"""

import errno
import os
import re
import struct
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import msgspec

from swarmlet.model.logs.lines import BEGINNING, LogEntry, LogGap, LogOrigin, LogTime, entries_size
from swarmlet.runtime import durable
from swarmlet.runtime.clock import Instant

SIGNATURE: Final = b"swarmlet task log 1\n"
SUFFIX: Final = ".log"

#: The size of a block's lines in bytes. A reader holds one block of each log.
BLOCK_SIZE: Final = 64 * 1024

#: The size of a block's data, the number of its lines, and their earliest and latest time.
_BLOCK_HEADER: Final = struct.Struct(">II30s30s")
_RECORD_SIZE: Final = struct.Struct(">I")
_MAX_RECORD: Final = 1 << 20

_decode_entries: Final = msgspec.msgpack.Decoder(list[LogEntry]).decode


class ArchivedLog(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Describes the log in a file. ``first`` and ``last`` bound the times of its lines."""

    origin: LogOrigin
    ended_at: Instant
    first: LogTime = BEGINNING
    last: LogTime = BEGINNING
    lines: int = 0
    gaps: tuple[LogGap, ...] = ()


class LogBlock(NamedTuple):
    """The place of a block's data in its file, the number of its lines, and their times."""

    offset: int
    size: int
    lines: int
    first: LogTime
    last: LogTime


@contextmanager
def _damage_errors() -> Iterator[None]:
    try:
        yield
    except (ValueError, struct.error, zlib.error, msgspec.DecodeError) as exc:
        raise OSError(errno.EBADMSG, "the file is damaged") from exc


def _record_span(file: BinaryIO) -> tuple[int, int]:
    """The offset and the size of a file's record."""
    if file.read(len(SIGNATURE)) != SIGNATURE:
        raise ValueError
    end = file.seek(-_RECORD_SIZE.size, os.SEEK_END)
    (size,) = _RECORD_SIZE.unpack(file.read(_RECORD_SIZE.size))
    if size > min(_MAX_RECORD, end - len(SIGNATURE)):
        raise ValueError
    return end - size, size


def read_record(path: Path) -> ArchivedLog:
    with path.open("rb") as file, _damage_errors():
        offset, size = _record_span(file)
        return msgspec.msgpack.decode(os.pread(file.fileno(), size, offset), type=ArchivedLog)


def list_blocks(path: Path) -> list[LogBlock]:
    """Read the headers of a log's blocks."""
    blocks = []
    with path.open("rb", buffering=0) as file, _damage_errors():
        offset = len(SIGNATURE)
        end = _record_span(file)[0]
        while offset < end:
            header = _BLOCK_HEADER.unpack(os.pread(file.fileno(), _BLOCK_HEADER.size, offset))
            blocks.append(LogBlock(offset + _BLOCK_HEADER.size, *header))
            offset += _BLOCK_HEADER.size + blocks[-1].size
        if offset != end:
            raise ValueError
    return blocks


def read_block(path: Path, block: LogBlock, needed_text: bytes = b"") -> list[LogEntry]:
    """Read the lines of a block; none if none of them can show ``needed_text``."""
    with path.open("rb", buffering=0) as file, _damage_errors():
        data = zlib.decompress(os.pread(file.fileno(), block.size, block.offset))
        words = re.findall(rb"[!-~]+", needed_text)  # other characters may stand for controls
        may_match = b"\x1b" in data or all(word in data for word in words)
        return _decode_entries(data) if may_match else []


class LogFileWriter:
    """Writes a log to a temporary file, and keeps only its last ``limit`` bytes of lines."""

    def __init__(self, path: Path, limit: int) -> None:
        #: The times of the first and the last line that were dropped.
        self.dropped: tuple[LogTime, LogTime] | None = None
        self._path = path
        self._temporary = path.with_name(path.name + durable.TEMPORARY)
        self._limit = limit
        self._blocks = deque[tuple[LogBlock, int]]()  # each with the size of its lines
        self._size = 0
        self._file: BinaryIO | None = None

    def append(self, entries: list[LogEntry]) -> None:
        """Write lines as one block."""
        file = self._open()
        data = zlib.compress(msgspec.msgpack.encode(entries), 1)
        times = [entry.time for entry in entries]
        header = len(data), len(entries), min(times), max(times)
        file.write(_BLOCK_HEADER.pack(*header))
        self._blocks.append((LogBlock(file.tell(), *header), entries_size(entries)))
        file.write(data)
        self._size += self._blocks[-1][1]
        while self._size > self._limit and len(self._blocks) > 1:
            block, size = self._blocks.popleft()
            self._size -= size
            self.dropped = (self.dropped[0] if self.dropped else block.first, block.last)
        if self._blocks[0][0].offset > self._limit:
            self._close_hole()

    def _open(self) -> BinaryIO:
        if self._file is None:
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            self._temporary.unlink(missing_ok=True)
            flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
            self._file = os.fdopen(os.open(self._temporary, flags, durable.OWNER_ONLY), "r+b")
            self._file.write(SIGNATURE)
        return self._file

    def _close_hole(self) -> None:
        """Compact the file: move the remaining blocks into the space of the dropped ones."""
        file = self._open()
        shift = self._blocks[0][0].offset - _BLOCK_HEADER.size - len(SIGNATURE)
        if shift:
            for block, _ in self._blocks:
                start = file.seek(block.offset - _BLOCK_HEADER.size)
                data = file.read(_BLOCK_HEADER.size + block.size)
                file.seek(start - shift)
                file.write(data)
        file.truncate()
        self._blocks = deque((b._replace(offset=b.offset - shift), n) for b, n in self._blocks)

    def commit(self, record: ArchivedLog) -> tuple[ArchivedLog, int]:
        """Make the file durable under its name; return the completed record and the file's size."""
        file = self._open()
        if blocks := [block for block, _ in self._blocks]:
            self._close_hole()
            record = msgspec.structs.replace(
                record,
                first=min(block.first for block in blocks),
                last=max(block.last for block in blocks),
                lines=sum(block.lines for block in blocks),
            )
        data = msgspec.msgpack.encode(record)
        file.write(data + _RECORD_SIZE.pack(len(data)))
        file.flush()
        os.fsync(file.fileno())
        self._temporary.rename(self._path)
        durable.sync_directory(self._path.parent)
        return record, file.tell()

    def close(self) -> None:
        """Close the file, and delete it unless it was committed."""
        if self._file is not None:
            with suppress(OSError):  # a write has failed before
                self._file.close()
            with suppress(OSError):
                self._temporary.unlink()
