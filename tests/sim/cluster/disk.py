"""A state directory whose unsynced changes a power cut may lose, and that can be full.

The files are real. As on a file system with a journal, each fsync makes all earlier changes of
names durable, and fdatasync only the contents of its file.
"""

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path

#: Contents by relative path; None for a folder.
Image = dict[str, bytes | None]


class Disk:
    """A simulated disk. Calls ``on_step`` around each sync, ``on_commit`` with synced images."""

    def __init__(
        self, root: Path, on_step: Callable[[], None], on_commit: Callable[[Image, Image], None]
    ) -> None:
        self.root = root
        self.is_full = False
        #: Seconds that work in a thread takes.
        self.latency = 0.001
        self.durable: Image = {}
        self._inodes: dict[str, int] = {}
        self._on_step = on_step
        self._on_commit = on_commit
        root.mkdir(parents=True)

    def sync(self, descriptor: int, *, names: bool, is_alive: Callable[[], bool]) -> None:
        """Stand in for fsync (``names``) or fdatasync."""
        self._on_step()
        if not is_alive():
            return
        status = os.fstat(descriptor)
        if self.is_full and names and status.st_size and not os.path.isdir(descriptor):  # noqa: PTH112
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if names:
            before, self.durable = self.durable, self._scan(changed=status.st_ino)
            self._on_commit(before, self.durable)
        else:
            for name, inode in self._inodes.items():
                if inode == status.st_ino:
                    self.durable[name] = os.pread(descriptor, status.st_size, 0)
        self._on_step()

    def _scan(self, *, changed: int) -> Image:
        image: Image = {}
        known, self._inodes = self._inodes, {}
        folders, prefix = [str(self.root)], len(str(self.root)) + 1
        while folders:
            with os.scandir(folders.pop()) as entries:
                for entry in entries:
                    name = entry.path[prefix:]
                    if entry.is_dir():
                        image[name] = None
                        folders.append(entry.path)
                        continue
                    inode = self._inodes[name] = entry.inode()
                    is_same = known.get(name) == inode != changed
                    image[name] = self.durable[name] if is_same else Path(entry.path).read_bytes()
        return image

    def image(self) -> Image:
        """Return all files as written, whether synced or not."""
        return {
            str(path.relative_to(self.root)): None if path.is_dir() else path.read_bytes()
            for path in self.root.rglob("*")
        }

    def restore(self, image: Image) -> None:
        """Replace the directory's contents with an image."""
        shutil.rmtree(self.root)
        self.root.mkdir()
        for name, data in sorted(image.items()):
            if data is None:
                (self.root / name).mkdir()
            else:
                (self.root / name).write_bytes(data)
                (self.root / name).chmod(0o600)
        self._inodes = {}
        self.durable = self._scan(changed=0)
