"""The file operations of consensus. Each is durable on return; an OSError becomes DiskFailed.

After a failed write or sync nothing more is written: the kernel may have dropped the dirty pages
and report success the next time, so a failed fsync must never be retried. The next process, too,
may read data that is not on the disk. So after a start, appended data counts only once it has been
rewritten (:mod:`swarmlet.consensus.core.wal`). A replaced file is safe: it is renamed after its
sync, and a journaling file system that cannot write a directory refuses all further writes.

Only a write that finds the disk full is repeated, with space from the reserve: that of a whole new
file, or of the zeros ahead of a log. Neither relies on anything that the failed attempt wrote.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from swarmlet.errors import DiskFailed
from swarmlet.runtime import durable
from swarmlet.runtime.disk_reserve import DiskReserve

#: A log is extended with zeros ahead of the writes, so that fdatasync has no new file size to
#: commit (half the latency on ext4). At first by little: a restart loop must not fill the disk.
FIRST_GROWTH: Final = 256 << 10
FULL_GROWTH: Final = 4 << 20


class Disk(Protocol):
    """A flat directory for Raft's files. The simulator and the fault tests use fake disks."""

    def names(self) -> list[str]:
        """Return the sorted names of the files."""

    def read(self, name: str) -> bytes:
        """Return a whole file, including preallocated zeros."""

    def sync(self, names: Iterable[str]) -> None:
        """Fsync existing files before they are used, as they may have just been copied here."""

    def append(self, name: str, data: bytes) -> None:
        """Append to the data that this object has written to ``name``, durably."""

    def replace(self, name: str, data: bytes) -> None:
        """Create or replace a file atomically."""

    def remove(self, name: str) -> None:
        """Delete a file. It may come back after a crash."""


class _OpenLog:
    """An open log file: ``end`` is the end of its data, ``size`` includes preallocated zeros."""

    __slots__ = ("end", "fd", "size")

    def __init__(self, fd: int, end: int) -> None:
        self.fd = fd
        self.end = self.size = end


class FileDisk:
    def __init__(self, directory: Path, reserve: DiskReserve | None = None) -> None:
        self.directory = directory
        self._reserve = reserve
        self._logs: dict[str, _OpenLog] = {}
        self._failed: DiskFailed | None = None
        with self._disk_errors("open"):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for leftover in directory.glob("*" + durable.TEMPORARY):
                leftover.unlink()

    def names(self) -> list[str]:
        """Return the sorted names of the files."""
        with self._disk_errors("list"):
            return sorted(path.name for path in self.directory.iterdir() if path.is_file())

    def read(self, name: str) -> bytes:
        with self._disk_errors(f"read {name}"):
            return (self.directory / name).read_bytes()

    def sync(self, names: Iterable[str]) -> None:
        """Sync files, and the directory."""
        with self._disk_errors("sync files"):
            for name in names:
                fd = os.open(self.directory / name, os.O_RDONLY)
                try:
                    os.fsync(fd)
                finally:
                    os.close(fd)
            durable.sync_directory(self.directory)

    def append(self, name: str, data: bytes) -> None:
        """Append data and sync. The file must have been created by this object's ``replace``."""
        with self._disk_errors(f"append to {name}"):
            log = self._logs.get(name) or self._open(name)
            if log.end + len(data) > log.size:
                self._grow(log, len(data))
            durable.write_at(log.fd, data, log.end)
            os.fdatasync(log.fd)
            log.end += len(data)

    def replace(self, name: str, data: bytes) -> None:
        """Replace a file: write a temporary one, sync it, rename it, and sync the directory."""
        with self._disk_errors(f"write {name}"):
            self._close(name)
            self._write(partial(durable.replace_file, self.directory / name, data), len(data))

    def remove(self, name: str) -> None:
        with self._disk_errors(f"remove {name}"):
            self._close(name)
            with suppress(FileNotFoundError):
                size = (self.directory / name).stat().st_size
                (self.directory / name).unlink()
                if self._reserve is not None:
                    self._reserve.take_back(size)

    def close(self) -> None:
        for name in list(self._logs):
            self._close(name)

    def _open(self, name: str) -> _OpenLog:
        fd = os.open(self.directory / name, os.O_RDWR)
        log = self._logs[name] = _OpenLog(fd, os.fstat(fd).st_size)
        return log

    def _grow(self, log: _OpenLog, min_size: int) -> None:
        grown = max(min_size, min(FULL_GROWTH, max(FIRST_GROWTH, log.size)))
        self._write(partial(durable.write_at, log.fd, bytes(grown), log.size), grown)
        os.fsync(log.fd)
        log.size += grown

    def _write(self, attempt: Callable[[], None], size: int) -> None:
        if self._reserve is None:
            attempt()
        else:
            self._reserve.write(attempt, size)

    def _close(self, name: str) -> None:
        log = self._logs.pop(name, None)
        if log is not None:
            os.close(log.fd)

    @contextmanager
    def _disk_errors(self, operation: str) -> Iterator[None]:
        """Convert an OSError to DiskFailed, and refuse all operations after the first error."""
        if self._failed is not None:
            raise self._failed
        try:
            yield
        except OSError as exc:
            self._failed = DiskFailed(
                f"cannot {operation} in {self.directory}: {exc.strerror or exc}",
                advice=durable.disk_advice(exc),
            )
            raise self._failed from exc
