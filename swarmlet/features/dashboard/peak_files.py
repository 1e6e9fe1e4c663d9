"""Stores a node's peak usage in a ring of hourly files (format 1).

The functions block. A file's first line names the format and the hour. Each other line is a
checksum, and a window as JSON; a window may have several lines. What is damaged, or of another
format or hour, is left out. Nothing is synced: peaks are not worth a wait for the disk that also
has the Raft log.
"""

import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from swarmlet.model.peaks import PEAKS_KEPT_FOR, PeakWindow
from swarmlet.runtime import checkpoints, durable
from swarmlet.runtime.clock import SECOND

HOUR: Final = 3600 * SECOND

#: One more than the hours that are kept, for the hour that has begun.
FILES: Final = PEAKS_KEPT_FOR // HOUR + 1

#: A file takes no line beyond this size, which holds an hour of some thousand services.
MAX_FILE_BYTES: Final = 1 << 20

_decode_window: Final = msgspec.json.Decoder(PeakWindow).decode


def encode_line(window: PeakWindow) -> bytes:
    """Encode the peaks of one interval as a line with a checksum.

    The newline comes first, so that a partly written line does not spoil the next.
    """
    text = msgspec.json.encode(window)
    return b"\n" + _checksum(text) + b" " + text


def decode_lines(lines: bytes) -> list[PeakWindow]:
    """Decode the records of peak usage from a file's lines, skipping damaged lines."""
    windows = []
    for line in lines.split(b"\n"):
        checkpoints.checkpoint()
        checksum, _, text = line.partition(b" ")
        if checksum == _checksum(text):
            with suppress(msgspec.DecodeError):
                windows.append(_decode_window(text))
    return windows


def append_line(folder: Path, hour: int, line: bytes) -> None:
    """Append a line to an hour's file, discarding its data of two days ago. Raises OSError."""
    folder.mkdir(mode=0o700, exist_ok=True)
    header = _header(hour)
    fd = os.open(_path(folder, hour), os.O_RDWR | os.O_CREAT, durable.OWNER_ONLY)
    try:
        if os.pread(fd, len(header), 0) != header:
            os.ftruncate(fd, 0)
            durable.write_at(fd, header, 0)
        size = os.fstat(fd).st_size
        if size + len(line) <= MAX_FILE_BYTES:
            durable.write_at(fd, line, size)
    finally:
        os.close(fd)


def read_lines(folder: Path, hour: int) -> bytes:
    """Read the stored peaks of one hour; empty if its file is missing or unreadable."""
    header = _header(hour)
    with suppress(OSError), _path(folder, hour).open("rb") as file:
        if file.read(len(header)) == header:
            return file.read(MAX_FILE_BYTES)
    return b""


def _path(folder: Path, hour: int) -> Path:
    return folder / f"{hour % FILES:02}"


def _header(hour: int) -> bytes:
    return b"swarmlet peaks 1, hour %010d" % hour


def _checksum(text: bytes) -> bytes:
    return b"%08x" % zlib.crc32(text)
