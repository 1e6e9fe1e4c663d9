"""Counts the disk space of files and folders until a deadline. All of it blocks."""

import math
import os
import stat
import time
from collections import deque
from collections.abc import Collection, Iterable
from typing import Final

from swarmlet.runtime import checkpoints

#: The unit of ``st_blocks``, whatever the file system has.
_BLOCK: Final = 512


class FolderSize:
    """The disk space of a file or folder, as far as it has been counted."""

    def __init__(self, path: str, status: os.stat_result) -> None:
        self.size = _space_of(status)
        self.files = 1
        #: Of the files in a folder, those that were changed lately.
        self.fresh_size = self.fresh_files = 0
        self.device = status.st_dev
        self.unread = [path] if stat.S_ISDIR(status.st_mode) else []
        self.has_holes = False

    @property
    def is_partial(self) -> bool:
        return self.has_holes or bool(self.unread)


class FolderCounter:
    """Measures files and folders until a deadline, and counts each file once.

    A folder's size leaves out other mounts, and the paths in it that were added separately.
    """

    def __init__(
        self, mount_points: Collection[str], deadline: float, *, fresh_since: float = math.inf
    ) -> None:
        self._fresh_since = fresh_since
        self._mount_points = mount_points
        self._deadline = deadline
        self._added: set[tuple[int, int]] = set()

    def add(self, path: str) -> FolderSize | None:
        """Register a path to be measured; None if it is missing or registered already."""
        try:
            status = os.lstat(path)
        except OSError:
            return None
        if (status.st_dev, status.st_ino) in self._added:
            return None
        self._added.add((status.st_dev, status.st_ino))
        return FolderSize(path, status)

    def count(self, sizes: Iterable[FolderSize]) -> None:
        """Measure the registered folders until all are counted or the deadline has passed.

        They take turns, so that a huge folder leaves no small one uncounted.
        """
        turns = deque(size for size in sizes if size.unread)
        while turns and not self._is_late():
            size = turns.popleft()
            try:
                self._read_folder(size, size.unread.pop())
            except (FileNotFoundError, NotADirectoryError):
                pass  # it was removed meanwhile
            except OSError:
                size.has_holes = True
            if size.unread:
                turns.append(size)

    def _read_folder(self, size: FolderSize, folder: str) -> None:
        with os.scandir(folder) as entries:
            for number, entry in enumerate(entries, 1):
                if number % checkpoints.BATCH == 0 and self._is_late():
                    size.has_holes = True
                    return
                # Not even its status is read: that hangs if its file server is away.
                if entry.path in self._mount_points:
                    continue
                try:
                    status = entry.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue
                if (status.st_dev, status.st_ino) in self._added:
                    continue
                if stat.S_ISDIR(status.st_mode):
                    # The layers of Btrfs are subvolumes, which share most of their files.
                    if status.st_dev != size.device:
                        continue
                    size.unread.append(entry.path)
                size.size += _space_of(status)
                size.files += 1
                if status.st_ctime >= self._fresh_since:
                    size.fresh_size += _space_of(status)
                    size.fresh_files += 1

    def _is_late(self) -> bool:
        checkpoints.checkpoint()
        return time.monotonic() >= self._deadline


def _space_of(status: os.stat_result) -> int:
    """The space of a file, of which each hard link has its share. Copies of a volume have many."""
    links = 1 if stat.S_ISDIR(status.st_mode) else max(status.st_nlink, 1)
    return status.st_blocks * _BLOCK // links
