"""Clones files by reflink, leaving little work for the pause of containers. All calls block.

A reflink takes time for each extent, and each write to a cloned file makes new extents. A database
of 2 GiB soon has 100,000, which take seconds. So such a file is cloned in advance, while its tasks
run. A shared block is never written in place, so the pause clones only the ranges that differ.
"""

import ctypes
import fcntl
import os
import re
import stat
import struct
from array import array
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from swarmlet.features.volumes.node.files import walk

#: From linux/fs.h and linux/fiemap.h.
_FICLONE: Final = 0x40049409
_FICLONERANGE: Final = 0x4020940D
_FIEMAP: Final = 0xC020660B
_RANGE: Final = struct.Struct("qQQQ")
_MAP: Final = struct.Struct("QQIIII")
_EXTENT: Final = struct.Struct("QQQ16xI12x")

#: The flags "last" and "shared". With any other, an extent's address does not identify its data.
_PLAIN: Final = 0x1 | 0x2000

#: Extents per FIEMAP call.
_BATCH: Final = 1024

#: Bytes per clone call. Writers to the file wait for each call, so it must take milliseconds.
_STEP: Final = 16 << 20

#: Files with fewer extents are cloned as a whole.
MANY_EXTENTS: Final = 256

#: Clone passes before the pause. The second catches up with the writes during the first.
_PASSES: Final = 2


def has_reflinks(folder: Path) -> bool:
    """Whether the file system of a folder can clone a file."""
    flags = os.O_TMPFILE | os.O_RDWR
    with suppress(OSError), _opened(folder, flags) as source, _opened(folder, flags) as target:
        fcntl.ioctl(target, _FICLONE, source)
        return True
    return False


@contextmanager
def _opened(path: Path, flags: int) -> Generator[int]:
    """Open a file without following links or blocking: a task may have replaced the file."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _extents(descriptor: int) -> Iterator[tuple[int, int, int]]:
    """Start, end and disk address of a file's extents, except special ones such as inline data."""
    ioctl = ctypes.CDLL(None, use_errno=True).ioctl
    buffer = bytearray(_MAP.size + _BATCH * _EXTENT.size)
    start = 0
    mapped = _BATCH
    while mapped == _BATCH:
        _MAP.pack_into(buffer, 0, start, (1 << 62) - start, 0, 0, _BATCH, 0)
        # The call may wait for the file's lock, and fcntl.ioctl holds the GIL with a large buffer.
        argument = (ctypes.c_char * len(buffer)).from_buffer(buffer)
        if ioctl(descriptor, ctypes.c_ulong(_FIEMAP), argument):
            raise OSError(ctypes.get_errno(), "the extents of a file cannot be read")
        mapped = _MAP.unpack_from(buffer)[3]
        records = buffer[_MAP.size : _MAP.size + mapped * _EXTENT.size]
        for offset, address, length, flags in _EXTENT.iter_unpack(records):
            start = offset + length
            if not flags & ~_PLAIN:
                yield offset, start, address


def differences(
    source: Iterator[tuple[int, int, int]], clone: Iterator[tuple[int, int, int]], size: int
) -> Iterator[tuple[int, int]]:
    """Start and end of the ranges below ``size`` in which two files do not share their blocks."""
    same_until = 0
    other = next(clone, None)
    for start, end, address in source:
        while other is not None and other[0] < end:
            if other[1] > start and other[2] - other[0] == address - start:
                first = min(max(start, other[0]), size)
                last = min(end, other[1], size)
                if first > same_until:
                    yield same_until, first
                same_until = max(same_until, last)
            if other[1] > end:
                break
            other = next(clone, None)
    if same_until < size:
        yield same_until, size


class _EarlyClone:
    """A clone made while its source was still being written, with a record of its extents."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._numbers = array("Q")

    def catch_up(self, source: int, *, is_last: bool) -> None:
        """Update the clone with the ranges that changed in the source file. Raises OSError."""
        os.fdatasync(source)  # else a write may have no block of its own yet
        status = os.fstat(source)
        # The last block may be partial, and can be cloned only as the end of a file.
        whole = status.st_size - status.st_size % os.fstatvfs(source).f_frsize
        numbers = iter(self._numbers)
        cloned = zip(numbers, numbers, numbers, strict=True)
        ranges = list(differences(_extents(source), cloned, whole))
        self._numbers = array("Q")
        with _opened(self.path, os.O_WRONLY | os.O_CREAT) as target:
            os.ftruncate(target, whole)
            for start, end in ranges:
                for offset in range(start, end, _STEP):
                    trio.from_thread.check_cancelled()
                    length = min(_STEP, end - offset)
                    fcntl.ioctl(target, _FICLONERANGE, _RANGE.pack(source, offset, length, offset))
            if not is_last:
                self._numbers.extend(number for extent in _extents(target) for number in extent)
            elif status.st_size > whole:
                fcntl.ioctl(target, _FICLONERANGE, _RANGE.pack(source, whole, 0, whole))


class FolderCloner:
    """Clones the regular files of one folder. Early clones go into the new folder ``scratch``."""

    def __init__(self, source: Path, scratch: Path) -> None:
        self._source = source
        self._scratch = scratch
        self._early: dict[int, _EarlyClone] = {}
        #: The folders, links and special files, which :meth:`finish` leaves to ``cp``.
        self._others: list[str] = []

    def _entries(self) -> Iterator[tuple[str, os.stat_result]]:
        return ((os.fsdecode(path), status) for path, status in walk(os.fsencode(self._source)))

    def _files(self) -> Iterator[tuple[str, os.stat_result]]:
        return ((path, status) for path, status in self._entries() if stat.S_ISREG(status.st_mode))

    def prepare(self) -> None:
        """Clone fragmented files while tasks run. Files that fail are cloned during the pause."""
        if _has_slow_extent_maps(self._source):
            return
        self._scratch.mkdir()
        large = [path for path, status in self._files() if status.st_size > MANY_EXTENTS << 12]
        for path in large * _PASSES:
            with suppress(OSError), _opened(self._source / path, os.O_RDONLY) as source:
                inode = os.fstat(source).st_ino
                if inode in self._early or _is_fragmented(source):
                    early = self._early.setdefault(inode, _EarlyClone(self._scratch / str(inode)))
                    early.catch_up(source, is_last=False)

    def finish(self, target: Path) -> None:
        """Clone the regular files into ``target``, without their attributes. Raises OSError.

        Hard links become separate files. ``cp --attributes-only`` links them again, and before
        coreutils 9.0 it would empty a file that already has several links.
        """
        target.mkdir(parents=True)
        for relative, status in self._entries():
            if not stat.S_ISREG(status.st_mode):
                self._others.append(relative)
                continue
            path = target / relative
            path.parent.mkdir(parents=True, exist_ok=True)
            with _opened(self._source / relative, os.O_RDONLY) as source:
                if early := self._early.pop(status.st_ino, None):
                    early.catch_up(source, is_last=True)
                    early.path.rename(path)
                else:
                    with _opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as clone:
                        fcntl.ioctl(clone, _FICLONE, source)

    def require_complete(self, target: Path) -> None:
        """Raise OSError if the clone lacks a folder, link or special file of its source.

        The ``cp`` of the Rust coreutils leaves out symbolic links, and reports success.
        """
        for relative in self._others:
            (target / relative).lstat()


def _has_slow_extent_maps(folder: Path) -> bool:
    """Whether this is btrfs before Linux 6.1, where listing extents is slower than cloning."""
    kernel = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    return kernel < (6, 1) and os.major(folder.stat().st_dev) == 0  # XFS has a real device


def _is_fragmented(descriptor: int) -> bool:
    return any(number >= MANY_EXTENTS for number, _ in enumerate(_extents(descriptor)))
