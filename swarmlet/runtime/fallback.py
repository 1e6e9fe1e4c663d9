"""Keeps a file in memory while its disk is full or read-only, so that a worker can go on.

Callers name the file by its path on the disk. The copy in memory overrides only one version of that
file, so it is ignored once the file is replaced, even by a release that knows no such copies.
"""

import os
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.errors import DiskFailed
from swarmlet.runtime import durable

#: Not below /run/swarmlet, which systemd removes when the daemon stops.
MEMORY: Final = Path("/run/swarmlet-fallback")


def mirror(directory: Path) -> Path:
    """The folder in memory that has the copies of a folder's files."""
    return MEMORY.joinpath(*directory.absolute().parts[1:])


def locate(path: Path) -> Path:
    """Where the latest version of a file is: in memory, or else at ``path``."""
    copy = _copy_of(path)
    return copy if os.access(copy, os.F_OK) else path


def write(path: Path, create: Callable[[Path], object]) -> Path:
    """Let ``create`` make a file on the disk, or else in memory; return where it is.

    Raises the disk's OSError if both fail.
    """
    try:
        _create(path, create)
    except OSError:
        with suppress(OSError):
            return _create(_copy_of(path), create)
        raise
    _remove_copies(path)
    return path


def save(path: Path, data: bytes) -> None:
    """Replace a file durably. Raises DiskFailed if the data will not survive a boot."""
    try:
        durable.save_private_file(path, data)
    except DiskFailed:
        with suppress(OSError):
            _create(_copy_of(path), lambda copy: durable.replace_file(copy, data))
        raise
    _remove_copies(path)


def socket_path(path: Path) -> Path:
    """Remove a socket's file, and return where a new one can be bound. Raises OSError."""
    return write(path, require_writable)


def require_writable(path: Path) -> None:
    """Raise OSError unless a file can be created at a path. Any file there is removed."""
    path.unlink(missing_ok=True)
    path.touch()
    path.unlink()


def remove(path: Path) -> None:
    """Remove a file from memory, and from its disk unless that is read-only."""
    with suppress(OSError):
        path.unlink()
    _remove_copies(path)


def _copy_of(path: Path) -> Path:
    version = ""
    with suppress(OSError):
        status = path.stat()
        version = f"{status.st_ino} {status.st_mtime_ns}"
    return mirror(path.parent) / f"{path.name}@{zlib.crc32(version.encode()):08x}"


def _create(path: Path, create: Callable[[Path], object]) -> Path:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    create(path)
    return path


def _remove_copies(path: Path) -> None:
    with suppress(OSError):  # the folder exists only after a failed write
        for copy in mirror(path.parent).iterdir():
            if copy.name.startswith(f"{path.name}@"):
                copy.unlink()
