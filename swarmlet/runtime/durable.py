"""Files that are replaced whole: after a crash the old one or the new one is there, never a half.

All calls block until the disk has it; inside trio they belong in a thread, unless the caller must
not go on without.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmlet.errors import DiskFailed

#: What a replacement is called until it is complete. Only a crash leaves one behind.
TEMPORARY: Final = ".tmp"

#: Seconds until a disk is tried again that refused what can wait: it may have room by then.
TRY_AGAIN: Final = 10.0

#: Keys, credentials and what seals them: nobody else may even read them.
OWNER_ONLY: Final = 0o600


def replace_file(path: Path, data: bytes, *, mode: int = OWNER_ONLY) -> None:
    """Write aside, sync, rename, sync the directory. Raises OSError."""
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
        with suppress(OSError):  # what went wrong is told, and this may go wrong in the same way
            temporary.unlink()
        raise
    sync_directory(path.parent)


def save_file(path: Path, data: bytes) -> None:
    """As :func:`replace_file`; a disk that does not take it is a DiskFailed that names the file."""
    with write_errors(path):
        replace_file(path, data)


@contextmanager
def write_errors(path: Path) -> Iterator[None]:
    """Turn what the disk raises into a DiskFailed that names a file or folder."""
    try:
        yield
    except OSError as exc:
        raise DiskFailed(
            f"{path} cannot be written: {exc.strerror or exc}", advice=disk_advice(exc)
        ) from exc


def save_private_file(path: Path, data: bytes) -> None:
    """As :func:`save_file`, in a directory of our own that is made when it is first needed."""
    make_directory(path.parent)
    save_file(path, data)


def make_directory(path: Path) -> None:
    """Make a directory of our own unless it is there. Raises DiskFailed."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as exc:
        raise DiskFailed(
            f"the directory {path} cannot be made: {exc.strerror or exc}", advice=disk_advice(exc)
        ) from exc


@contextmanager
def read_errors(path: Path) -> Iterator[None]:
    """Tell a disk that fails (a DiskFailed) from a file that is missing or holds something else.

    The former is no reason to restore the file, or to give the node up: the disk may come back.
    """
    try:
        yield
    except OSError as exc:
        if exc.errno not in _FAILING:
            raise
        raise DiskFailed(f"{path} cannot be read: {exc.strerror}", advice=disk_advice(exc)) from exc


_NOT_ALLOWED: Final = frozenset({errno.EACCES, errno.EPERM})

#: What the kernel says of a disk that does not answer, or whose file system makes no sense; and of
#: files that are another user's.
_FAILING: Final = frozenset({errno.EIO, errno.EUCLEAN}) | _NOT_ALLOWED


def disk_advice(exc: OSError) -> str:
    """What to do about a disk that failed."""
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


def sync_directory(path: Path) -> None:
    """Make durable which files there are. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
