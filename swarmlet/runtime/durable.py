"""Atomic file replacement: after a crash, either the old or the new file is there, complete.

All calls block until the data is on disk. Inside trio they belong in a thread, unless nothing else
may run before the write is done.
"""

import errno
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmlet.errors import DiskFailed

#: The suffix of a new file until it is complete. Only a crash leaves such a file behind.
TEMPORARY: Final = ".tmp"

#: Seconds before a failed write that can wait is retried: the disk may have room by then.
TRY_AGAIN: Final = 10.0

#: The file mode for keys and credentials: no other user may read them.
OWNER_ONLY: Final = 0o600

#: Seconds for which a failed write counts, unless the file is written before. Not all are retried.
FAILURE_COUNTS_FOR: Final = 60.0

#: When and why the last write of a file has failed.
_failures: Final[dict[Path, tuple[float, str]]] = {}


def replace_file(path: Path, data: bytes, *, mode: int = OWNER_ONLY) -> None:
    """Replace a file atomically and durably, through a temporary file. Raises OSError."""
    try:
        _replace_file(path, data, mode)
    except OSError as exc:
        _failures[path] = time.monotonic(), exc.strerror or str(exc)
        raise
    _failures.pop(path, None)


def recent_failures(directory: Path) -> Iterator[str]:
    """Describe the files below a directory that :func:`replace_file` has lately failed to write."""
    for path, (failed_at, reason) in sorted(_failures.copy().items()):  # threads change it
        if time.monotonic() - failed_at > FAILURE_COUNTS_FOR:
            _failures.pop(path, None)
        elif path.is_relative_to(directory):
            yield f"{path} cannot be written: {reason}"


def _replace_file(path: Path, data: bytes, mode: int) -> None:
    temporary = path.parent / (path.name + TEMPORARY)
    # A leftover is removed, not reused: its mode may be another.
    temporary.unlink(missing_ok=True)
    try:
        with os.fdopen(
            os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb"
        ) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(path)
    except BaseException:
        with suppress(OSError):  # raise the original error; this may fail for the same reason
            temporary.unlink()
        raise
    sync_directory(path.parent)


def save_file(path: Path, data: bytes) -> None:
    """Replace a file atomically and durably. Raises DiskFailed, which names the file."""
    with write_errors(path):
        replace_file(path, data)


@contextmanager
def write_errors(path: Path) -> Iterator[None]:
    """Turn an OSError in the block into a DiskFailed that names a file or folder."""
    try:
        yield
    except OSError as exc:
        raise DiskFailed(
            f"{path} cannot be written: {exc.strerror or exc}", advice=disk_advice(exc)
        ) from exc


def save_private_file(path: Path, data: bytes) -> None:
    """Replace a file atomically, creating its private directory if needed. Raises DiskFailed."""
    make_directory(path.parent)
    save_file(path, data)


def make_directory(path: Path) -> None:
    """Create a directory that only its owner can access, unless it exists. Raises DiskFailed."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as exc:
        raise DiskFailed(
            f"the directory {path} cannot be made: {exc.strerror or exc}", advice=disk_advice(exc)
        ) from exc


@contextmanager
def read_errors(path: Path) -> Iterator[None]:
    """Turn I/O and permission errors of a read into DiskFailed; let other errors pass.

    A failing disk is no reason to restore the file or to give up the node: the disk may recover.
    """
    try:
        yield
    except OSError as exc:
        if exc.errno not in _FAILING:
            raise
        raise DiskFailed(f"{path} cannot be read: {exc.strerror}", advice=disk_advice(exc)) from exc


_NOT_ALLOWED: Final = frozenset({errno.EACCES, errno.EPERM})

#: The errors of a failing disk, a corrupt file system, and files of another user.
_FAILING: Final = frozenset({errno.EIO, getattr(errno, "EUCLEAN", errno.EIO)}) | _NOT_ALLOWED


def disk_advice(exc: OSError) -> str:
    if exc.errno in {errno.ENOSPC, errno.EDQUOT}:
        return (
            "free some space on that disk, then repeat the command; a daemon that stopped "
            "starts again by itself"
        )
    if exc.errno == errno.EROFS:
        return (
            "dmesg shows the cause; mount the disk writable again (mount -o remount,rw), or reboot"
        )
    if exc.errno in _NOT_ALLOWED:
        return (
            "the file must belong to root and be writable: ls -l and lsattr show whether it is, "
            "chown -R root: and chattr -i correct it"
        )
    return (
        "dmesg shows the cause; repair the disk and start the daemon again; if the disk is "
        "lost, remove this node from the cluster and join again"
    )


def write_at(fd: int, data: bytes, offset: int) -> None:
    """Write all of ``data`` at an offset, without a sync. Raises OSError."""
    remaining = memoryview(data)
    while remaining:  # after a short write, the next one raises the reason
        written = os.pwrite(fd, remaining, offset)
        remaining, offset = remaining[written:], offset + written


def sync_directory(path: Path) -> None:
    """Sync a directory, so that its created and removed files survive a crash. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def replace_link(link: Path, target: Path) -> None:
    """Create or replace a symbolic link atomically and durably. Raises OSError."""
    temporary = link.with_name(f".{link.name}{TEMPORARY}")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(link)
    sync_directory(link.parent)


def sync_file_systems(folders: Iterable[Path]) -> None:
    """Sync the file systems of these folders, for what other programs wrote. Raises OSError.

    ``os.sync`` would also wait for the disks of volumes, and for a file server that is away.
    """
    from swarmlet.runtime.system_calls import checked, libc  # noqa: PLC0415 - commands start faster

    devices = {folder.stat().st_dev: folder for folder in folders if folder.is_dir()}
    for folder in devices.values():
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            checked(libc.syncfs(fd), str(folder))
        finally:
            os.close(fd)
