"""Disk space that a manager holds back, so that it can still write its log when the disk is full.

Without it, a task that fills the disk of the only manager would end the daemon, and with it the
command that removes that task. The space is given up in small pieces, just before a write needs
them: the task would at once take whatever lay free. All calls block.
"""

import errno
import os
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.runtime import durable

PIECE: Final = 1 << 20

#: Pieces beyond the size of the log's folder. That size is held too, since a start may write the
#: whole log anew. A log grows by less than this between two snapshots.
SPARE_PIECES: Final = 32

#: The spare pieces that large changes must leave to small ones, such as a removal.
LAST_PIECES: Final = 16

_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class DiskReserve:
    """The files in ``directory`` that hold space for the files in ``protected``."""

    def __init__(self, directory: Path, protected: Path) -> None:
        self._directory = directory
        self._protected = protected
        #: Whether a write has found the disk full since the reserve was last complete.
        self.is_in_use = False
        self._lock = threading.Lock()  # the log and a snapshot are written by two threads

    def write(self, attempt: Callable[[], None], size: int) -> None:
        """Make a write of ``size`` bytes that is safe to repeat. Raises OSError."""
        while True:
            try:
                attempt()
            except OSError as exc:
                if exc.errno not in _FULL or not self._give_up(size // PIECE + 1):
                    raise
            else:
                return

    def fill(self) -> None:
        """Make the reserve complete, unless that would take the last of the disk."""
        with self._lock, suppress(OSError):
            missing = self._missing()
            if missing <= 0:
                self.is_in_use = False
            elif self._free_pieces() >= missing + LAST_PIECES:
                self._add(missing)
                self.is_in_use = False

    def take_back(self, size: int) -> None:
        """Hold the space of a deleted file, or each snapshot would lose some of it to the task."""
        if self.is_in_use:
            with self._lock, suppress(OSError):
                self._add(min(size // PIECE, self._missing()))

    def is_nearly_spent(self) -> bool:
        """Whether the disk is full, and only the last pieces are left."""
        if not self.is_in_use:
            return False
        with suppress(OSError):
            return self._missing() - self._free_pieces() > SPARE_PIECES - LAST_PIECES
        return False

    def remove(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)

    def _pieces(self) -> list[Path]:
        return list(self._directory.glob("*"))

    def _missing(self) -> int:
        size = 0
        for file in self._protected.glob("*"):
            with suppress(FileNotFoundError):  # a snapshot has replaced it meanwhile
                size += file.stat().st_size
        return SPARE_PIECES + size // PIECE - len(self._pieces())

    def _free_pieces(self) -> int:
        stats = os.statvfs(self._directory.parent)
        return stats.f_bavail * stats.f_frsize // PIECE

    def _add(self, count: int) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        taken = set(self._pieces())
        names = (self._directory / f"{number:06d}" for number in range(len(taken) + count))
        for piece in [name for name in names if name not in taken][:count]:
            descriptor = os.open(piece, os.O_WRONLY | os.O_CREAT, durable.OWNER_ONLY)
            try:
                os.posix_fallocate(descriptor, 0, PIECE)
            except OSError:
                piece.unlink()  # it would count as space that it does not hold
                raise
            finally:
                os.close(descriptor)

    def _give_up(self, count: int) -> bool:
        """Delete some pieces; return whether there were any."""
        with self._lock:
            self.is_in_use = True
            pieces = sorted(self._pieces())[-count:]
            for piece in pieces:
                piece.unlink()
        return bool(pieces)
