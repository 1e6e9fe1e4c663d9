"""Finds the files of a volume that changed, and runs the programs that work on them."""

import os
import shutil
import stat
import time
from array import array
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from swarmlet import packages
from swarmlet.errors import FailedPrecondition
from swarmlet.model.sizes import format_bytes

#: A file that changed less than so many nanoseconds ago may change again with the same ctime.
SETTLE_TIME: Final = 1_100_000_000

#: Bytes that a transfer leaves free on the target, whose tasks and Raft log need the disk too.
RESERVE: Final = 256 << 20

#: Seconds between two looks at a disk that is being filled.
_SPACE_CHECK: Final = 0.05

_MAX_ERROR: Final = 400


class FileScan:
    """One walk through a folder.

    The signature of a file is a hash of its path, inode, size and ctime. Unlike an mtime, a ctime
    cannot be set back.
    """

    def __init__(self, root: Path, signatures: Iterable[int]) -> None:
        #: Relative paths whose signatures are new, and the disk space that they take.
        self.changed: list[bytes] = []
        self.changed_size = 0
        #: The given signatures that are still there, and the new ones that can be relied on.
        self.unchanged = array("q")
        self.settled = array("q")
        self.fingerprint = 0
        self.modified_at = 0
        known = {signature for signature in signatures}  # noqa: C416 - set() would hold the GIL
        for path, status in _walk(os.fsencode(root)):
            signature = hash((path, status.st_ino, status.st_size, status.st_ctime_ns))
            self.fingerprint += signature
            self.modified_at = max(self.modified_at, status.st_mtime_ns)
            if signature in known:
                self.unchanged.append(signature)
                continue
            self.changed.append(path)
            links = 1 if stat.S_ISDIR(status.st_mode) else max(status.st_nlink, 1)
            self.changed_size += status.st_blocks * 512 // links
            if abs(time.time_ns() - status.st_ctime_ns) > SETTLE_TIME:
                self.settled.append(signature)


def _walk(root: bytes) -> Iterator[tuple[bytes, os.stat_result]]:
    folders = [root]
    while folders:
        trio.from_thread.check_cancelled()
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folders.pop()) as entries:
            for entry in entries:
                try:
                    status = entry.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue
                # "./" first: rsync takes a listed name that begins with # or ; for a comment.
                yield b"." + entry.path[len(root) :], status
                if stat.S_ISDIR(status.st_mode):
                    folders.append(entry.path)


async def scan(root: Path, signatures: Iterable[int] = ()) -> FileScan:
    """Walk a folder in a thread. Raft's writes to disk must not queue behind it."""
    limiter = trio.CapacityLimiter(1)
    return await trio.to_thread.run_sync(FileScan, root, signatures, limiter=limiter)


async def require_unchanged(root: Path, before: FileScan) -> None:
    """Raise FailedPrecondition if something wrote to a folder since a scan."""
    if (await scan(root)).fingerprint != before.fingerprint:
        raise FailedPrecondition("files changed although no container was running on them")


def require_program(name: str) -> None:
    """Raise FailedPrecondition if a program is not installed."""
    if shutil.which(name) is None:
        command = packages.install_command([name], packages.detect_package_manager())
        raise FailedPrecondition(f"{name} is not installed on {os.uname().nodename} ({command})")


async def run(*argv: str | Path, allowed: Collection[int] = (), **options: Any) -> bytes:  # noqa: ANN401 - those of Popen
    """Run a program and return its output. Raises FailedPrecondition with what it said."""
    done = await trio.run_process(
        argv, capture_stdout="stdout" not in options, capture_stderr=True, check=False, **options
    )
    if done.returncode and done.returncode not in allowed:
        said = " ".join(done.stderr.decode(errors="replace").split())[:_MAX_ERROR]
        raise FailedPrecondition(f"{argv[0]} ended with status {done.returncode}: {said}")
    return done.stdout


async def free_space(folder: Path) -> int:
    """The bytes that are free on the disk of a folder."""
    return (await trio.to_thread.run_sync(shutil.disk_usage, folder)).free


async def run_with_reserve(folder: Path, *argv: str | Path, **options: Any) -> None:  # noqa: ANN401 - those of run
    """Run a program that writes to a folder, and end it before the disk is full."""
    failure: Exception | None = FailedPrecondition(
        f"it would leave less than {format_bytes(RESERVE)} free in {folder}"
    )

    async def watch(scope: trio.CancelScope) -> None:
        with suppress(OSError):  # the program reports it
            while await free_space(folder) >= RESERVE:  # noqa: ASYNC110 - the kernel has no event
                await trio.sleep(_SPACE_CHECK)
            scope.cancel()

    if await free_space(folder) >= RESERVE:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, nursery.cancel_scope)
            try:
                await run(*argv, **options)
                failure = None
            except (FailedPrecondition, OSError) as exc:
                failure = exc
            nursery.cancel_scope.cancel()
    if failure:
        raise failure


async def flush(path: Path) -> None:
    """Write a file system's cache to disk. The next write through a mapping sets a new ctime."""
    await run("sync", "--file-system", path)


async def remove(*paths: Path) -> None:
    """Remove folders of any depth."""
    if paths:
        await run("rm", "-rf", "--one-file-system", "--", *paths)
