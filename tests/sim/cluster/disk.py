"""Disks with real files, whose unsynced changes a power cut may lose."""

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path

#: Contents by relative path; None for a folder.
Image = dict[str, bytes | None]


class Disk:
    """A state directory. Calls ``on_step`` around each sync, ``on_commit`` with synced images.

    As on a file system with a journal, each fsync makes all earlier changes of names durable, and
    fdatasync only the contents of its file.
    """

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
        return read_image(self.root)

    def restore(self, image: Image) -> None:
        """Replace the directory's contents with an image."""
        write_image(self.root, image)
        self._inodes = {}
        self.durable = self._scan(changed=0)


class VolumeDisk:
    """The disk of an engine's volumes. A power cut loses all that was not explicitly synced.

    A sync makes durable the contents of one file, or the names in one folder.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        #: By inode: a file's contents, or a folder's entries as (inode, whether it is a folder).
        self._files: dict[int, bytes] = {}
        self._folders: dict[int, dict[str, tuple[int, bool]]] = {}

    def sync(self, *paths: Path) -> None:
        for path in paths:
            if not path.is_dir():
                self._files[path.stat().st_ino] = path.read_bytes()
                continue
            with os.scandir(path) as listed:
                entries = {entry.name: (entry.inode(), entry.is_dir()) for entry in listed}
            inode = path.stat().st_ino
            if moved := set(entries.values()).difference(self._folders.get(inode, {}).values()):
                for key, old in self._folders.items():  # a rename is atomic
                    self._folders[key] = {name: e for name, e in old.items() if e not in moved}
            self._folders[inode] = entries

    def sync_all(self) -> None:
        self._files, self._folders = {}, {}
        for folder, _, names in os.walk(self.root):
            with os.scandir(folder) as listed:
                entries = {entry.name: (entry.inode(), entry.is_dir()) for entry in listed}
            self._folders[Path(folder).stat().st_ino] = entries
            self.sync(*(Path(folder, name) for name in names))

    def durable(self) -> Image:
        """What a power cut would leave at worst."""
        image: Image = {}
        folders = [("", self.root.stat().st_ino)]
        while folders:
            prefix, inode = folders.pop()
            for name, (child, is_folder) in self._folders.get(inode, {}).items():
                image[prefix + name] = None if is_folder else self._files.get(child, b"")
                folders += [(f"{prefix}{name}/", child)] * is_folder
        return image

    def restore(self, image: Image) -> None:
        write_image(self.root, image)
        self.sync_all()


def read_image(root: Path) -> Image:
    return {
        str(path.relative_to(root)): None if path.is_dir() else path.read_bytes()
        for path in root.rglob("*")
    }


def write_image(root: Path, image: Image) -> None:
    shutil.rmtree(root)
    root.mkdir()
    for name, data in sorted(image.items()):
        if data is None:
            (root / name).mkdir()
        else:
            (root / name).write_bytes(data)
            (root / name).chmod(0o600)
