"""A small file system of its own that a test fills or makes read-only. It needs root."""

import os
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from swarmlet.runtime import fallback

SIZE = 1 << 20

#: The options with which a disk takes no more data, no more files, or no change at all.
FAULTS = {"full": "rw", "out of inodes": "nr_inodes=64", "read-only": "bind,ro"}


class SmallDisk:
    def __init__(self, path: Path) -> None:
        self.path = path

    def fail(self, fault: str) -> None:
        assert self.path.is_mount()
        self._remount(FAULTS[fault])
        with pytest.raises(OSError, match=r"No space|Read-only"):
            self._fill(bytes(2 * SIZE) if fault == "full" else b"")

    def _fill(self, data: bytes) -> None:
        for number in range(65):
            (self.path / f"filler{number}").write_bytes(data)

    def repair(self) -> None:
        self._remount("bind,rw")
        for filler in self.path.glob("filler*"):
            filler.unlink()

    def _remount(self, options: str) -> None:
        subprocess.run(["mount", "-o", f"remount,{options}", self.path], check=True)


@contextmanager
def small_disk(path: Path):
    """Mount a disk at a path. Its copies in memory are removed with it."""
    path.mkdir(parents=True, exist_ok=True)
    options = f"size={SIZE},nr_inodes=1000"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "small", path], check=True)
    try:
        yield SmallDisk(path)
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)
        shutil.rmtree(fallback.mirror(path), ignore_errors=True)


@contextmanager
def unwritable(monkeypatch, directory: Path):
    """Fail each synced write into a folder, without root. Memory is a folder beside it."""
    monkeypatch.setattr(fallback, "MEMORY", directory.with_name(f"{directory.name}-memory"))
    fsync = os.fsync

    def failing(descriptor: int) -> None:
        if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(directory):
            raise OSError(28, "No space left on device")
        fsync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", failing)
        yield
