"""Finds the files of a volume that changed, and runs the programs that work on them."""

import math
import os
import shutil
import signal
import stat
import time
from array import array
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.model.quantities import format_bytes
from swarmlet.runtime import packages, protection
from swarmlet.runtime.system_calls import memfd_create

#: A file that changed within this many nanoseconds may change again with the same ctime.
SETTLE_TIME: Final = 1_100_000_000

#: Bytes that a transfer leaves free on the target, whose tasks and Raft log need the disk too.
RESERVE: Final = 256 << 20

#: Seconds between checks of the free space on a disk that is being filled.
_SPACE_CHECK: Final = 0.05

#: Bytes that count as progress. An idle program's runtime reads and writes a few.
_LEAST_PROGRESS: Final = 16 << 10

#: Seconds between two looks at what a running program has complained of, and the bytes looked at.
_ERRORS_CHECK: Final = 0.5
_ERRORS_READ: Final = 1 << 16

_MAX_ERROR: Final = 400

_T = TypeVar("_T")

#: Decides on a path as :func:`walk` yields it.
PathTest = Callable[[bytes], bool]


def file_clock() -> int:
    """The current time of the clock that the kernel uses for file timestamps."""
    return time.time_ns()


def signature_of(path: bytes, status: os.stat_result) -> int:
    """A hash of a file's path, inode, size and ctime, which unlike mtime cannot be set back."""
    return hash((path, status.st_ino, status.st_size, status.st_ctime_ns))


class FileScan:
    """The files of a folder that changed since an earlier scan, found by their signatures."""

    def __init__(
        self, root: Path, signatures: Iterable[int], ignores: PathTest | None = None
    ) -> None:
        #: Relative paths whose signatures are new, and the disk space that they take.
        self.changed: list[bytes] = []
        self.changed_size = 0
        #: The earlier signatures that still match, and the new ones older than SETTLE_TIME.
        self.unchanged = array("q")
        self.settled = array("q")
        self.fingerprint = 0
        self.modified_at = 0
        self.has_files = False
        known = {signature for signature in signatures}  # noqa: C416 - set() would hold the GIL
        for path, status in walk(os.fsencode(root), ignores):
            signature = signature_of(path, status)
            self.fingerprint += signature
            self.modified_at = max(self.modified_at, status.st_mtime_ns)
            self.has_files = self.has_files or not stat.S_ISDIR(status.st_mode)
            if signature in known:
                self.unchanged.append(signature)
                continue
            self.changed.append(path)
            links = 1 if stat.S_ISDIR(status.st_mode) else max(status.st_nlink, 1)
            self.changed_size += status.st_blocks * 512 // links
            if abs(file_clock() - status.st_ctime_ns) > SETTLE_TIME:
                self.settled.append(signature)


def walk(root: bytes, ignores: PathTest | None = None) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the relative path and status of everything in a folder. Call it in a trio thread."""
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
                path = b"." + entry.path[len(root) :]
                if ignores and ignores(path):
                    continue
                yield path, status
                if stat.S_ISDIR(status.st_mode):
                    folders.append(entry.path)


async def in_own_thread(work: Callable[[], _T]) -> _T:
    """Run long file work in a thread of its own, so that Raft's writes do not queue behind it."""
    return await trio.to_thread.run_sync(work, limiter=trio.CapacityLimiter(1))


async def scan(
    root: Path, signatures: Iterable[int] = (), ignores: PathTest | None = None
) -> FileScan:
    """Scan a folder in a thread, for files that match none of the ``signatures``."""
    return await in_own_thread(lambda: FileScan(root, signatures, ignores))


async def changed_between(root: Path, start: int, end: int) -> list[bytes]:
    """The regular files whose ctime is between two times, give or take SETTLE_TIME."""
    times = range(start - SETTLE_TIME, end + SETTLE_TIME)
    entries = walk(os.fsencode(root))
    return await in_own_thread(
        lambda: [path for path, s in entries if stat.S_ISREG(s.st_mode) and s.st_ctime_ns in times]
    )


async def renew_ctimes(root: Path, paths: Collection[bytes]) -> None:
    """Give files a new ctime, so that restic reads them again. Only their atime changes with it."""
    touch = ("touch", "-a", "--no-create", "--no-dereference")
    await run("xargs", "--null", "--no-run-if-empty", *touch, stdin=b"\0".join(paths), cwd=root)


async def dig_holes(root: Path, from_size: int) -> None:
    """Make large files sparse, except executables, which would lose their capabilities."""
    entries = walk(os.fsencode(root))
    large = await in_own_thread(
        lambda: [
            (root / os.fsdecode(path), s)
            for path, s in entries
            if stat.S_ISREG(s.st_mode) and s.st_size >= from_size and not s.st_mode & 0o111
        ]
    )
    for path, status in large:
        await run("fallocate", "--dig-holes", path, allowed=[1])  # not every file system has holes
        times = (status.st_atime_ns, status.st_mtime_ns)
        await trio.to_thread.run_sync(partial(os.utime, path, ns=times))


def relative_folders(folders: Iterable[Path]) -> list[str]:
    """The path of each volume's folder in a backup: ``NAME/_data``."""
    return [f"{folder.parent.name}/{folder.name}" for folder in folders]


async def require_unchanged(root: Path, before: FileScan) -> None:
    """Raise FailedPrecondition if something wrote to a folder since a scan."""
    if (await scan(root)).fingerprint != before.fingerprint:
        raise FailedPrecondition("files changed although no container was running on them")


def require_program(name: str) -> None:
    """Raise FailedPrecondition if a program is not installed."""
    if shutil.which(name) is None:
        command = packages.install_command([name], packages.detect_package_manager())
        raise FailedPrecondition(f"{name} is not installed on {os.uname().nodename} ({command})")


class ProgramFailed(FailedPrecondition):
    """A program has failed. ``stderr`` is its own error text, and ``ending`` how it has ended."""

    def __init__(self, message: str, status: int, stderr: str = "", ending: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.stderr = stderr
        self.ending = ending or message


class ProgramStalled(ProgramFailed):
    """A program was killed because it made no progress."""


class _Watchdog:
    """Kills a program that neither reads nor writes for ``silence`` seconds, or is hopeless."""

    def __init__(self, silence: float, is_hopeless: Callable[[], bool] | None) -> None:
        self.has_stalled = False
        self.has_given_up = False
        self._silence = silence
        self._is_hopeless = is_hopeless
        self._process: trio.Process | None = None

    def started(self, value: trio.Process | None = None) -> None:
        """Receive the started process from :func:`trio.run_process`, as its ``task_status``."""
        self._process = value

    async def run(self) -> None:
        moved = 0
        while not (self.has_stalled or self.has_given_up):
            with trio.move_on_after(self._silence):
                await self._wait_hopeless()
                self.has_given_up = True
            assert self._process is not None
            before = moved
            moved = await _bytes_moved(self._process.pid)
            self.has_stalled = not self.has_given_up and 0 <= moved < before + _LEAST_PROGRESS
        assert self._process is not None
        self._process.kill()

    async def _wait_hopeless(self) -> None:
        if self._is_hopeless is None:
            await trio.sleep_forever()
        while not self._is_hopeless():  # noqa: ASYNC110 - a file has no event
            await trio.sleep(_ERRORS_CHECK)


async def _bytes_moved(pid: int) -> int:
    """The bytes that a process has read and written, or -1 if the kernel does not report them."""
    try:
        words = (await trio.Path(f"/proc/{pid}/io").read_text()).split()
    except OSError:
        return -1
    return int(words[1]) + int(words[3])


async def run(
    *argv: str | Path,
    allowed: Collection[int] = (),
    silence: float = math.inf,
    is_hopeless: Callable[[str], bool] | None = None,
    warn: Callable[[str], None] | None = None,
    **options: Any,  # noqa: ANN401 - those of Popen
) -> bytes:
    """Run a program and return its output. Raises ProgramFailed with its stderr.

    It is killed if it makes no progress for ``silence`` seconds, at the latest after twice that,
    or as soon as its stderr so far ``is_hopeless``. ``warn`` gets the stderr of a success.
    """
    # A cancellation would close a pipe, and SIGPIPE would kill a program that logs its cleanup.
    with os.fdopen(memfd_create("stderr"), "rb") as errors:  # noqa: ASYNC231 - in memory

        def has_no_hope() -> bool:
            assert is_hopeless is not None
            return is_hopeless(os.pread(errors.fileno(), _ERRORS_READ, 0).decode(errors="replace"))

        watchdog = _Watchdog(silence, has_no_hope if is_hopeless else None)
        async with in_background(watchdog.run):
            process = await trio.run_process(
                protection.unprotected(*argv),
                capture_stdout="stdout" not in options,
                stderr=errors,
                check=False,
                task_status=watchdog,
                **options,
            )
        errors.seek(0)
        stderr = errors.read().decode(errors="replace")
    if not process.returncode or process.returncode in allowed:
        if warn:
            warn(stderr)
        return process.stdout
    ending = f"{argv[0]} ended with status {process.returncode}"
    if watchdog.has_stalled:
        ending = f"{argv[0]} made no progress for {silence:g} s"
    elif watchdog.has_given_up:
        ending = f"{argv[0]} kept failing"
    elif process.returncode == -signal.SIGKILL:
        ending = f"{argv[0]} was killed, probably because the machine ran out of memory"
    detail = " ".join(stderr.split())[:_MAX_ERROR]
    failure = ProgramStalled if watchdog.has_stalled else ProgramFailed
    raise failure(f"{ending}: {detail}" if detail else ending, process.returncode, stderr, ending)


@asynccontextmanager
async def in_background(watch: Callable[[], Awaitable[None]]) -> AsyncGenerator[None]:
    """Run ``watch`` during the block. The block's error is raised as it is, not in a group."""
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        try:
            yield
        except Exception as exc:  # noqa: BLE001 - raised below
            failure = exc
        nursery.cancel_scope.cancel()
    if failure:
        raise failure


@asynccontextmanager
async def piped(
    *argv: str | Path, end: Literal["stdin", "stdout"], cwd: Path
) -> AsyncGenerator[trio.lowlevel.FdStream]:
    """Run a program during the block, which gets a pipe to or from it. Raises ProgramFailed."""
    readable, writable = os.pipe()
    ours, theirs = (writable, readable) if end == "stdin" else (readable, writable)
    failure: Exception | None = None
    has_ended = trio.Event()

    async def program() -> None:
        nonlocal failure
        try:
            await run(*argv, cwd=cwd, **{end: theirs})  # type: ignore[arg-type]
        except (FailedPrecondition, OSError) as exc:
            failure = exc
        finally:
            os.close(theirs)  # else the block would not notice that the program has ended
            has_ended.set()

    async with in_background(program):
        try:
            async with trio.lowlevel.FdStream(ours) as pipe:
                yield pipe
        except trio.BrokenResourceError:
            await has_ended.wait()
            failure = failure or FailedPrecondition(f"{argv[0]} did not read all of its input")
        await has_ended.wait()
    if failure:
        raise failure


async def free_space(folder: Path) -> int:
    return (await trio.to_thread.run_sync(shutil.disk_usage, folder)).free


class NoRoom(FailedPrecondition):
    """Work was ended before it could fill a disk."""


@asynccontextmanager
async def keeping_reserve(folder: Path, at_least: int = 0) -> AsyncGenerator[None]:
    """Cancel the block with NoRoom if a disk has less than RESERVE or ``at_least`` free."""
    reserve = max(RESERVE, at_least)
    failure = NoRoom(f"it would leave less than {format_bytes(reserve)} free in {folder}")
    scope = trio.CancelScope()

    async def watch() -> None:
        with suppress(OSError):  # the body reports it
            while await free_space(folder) >= reserve:  # noqa: ASYNC110 - the kernel has no event
                await trio.sleep(_SPACE_CHECK)
            scope.cancel()

    if await free_space(folder) < reserve:
        raise failure
    async with in_background(watch):
        with scope:
            yield
    if scope.cancelled_caught:
        raise failure


async def flush(path: Path) -> None:
    """Sync a file system, so that the next mmap write to a file updates its ctime."""
    await run("sync", "--file-system", path)


async def remove(*paths: Path) -> None:
    """Remove folders recursively."""
    if paths:
        await run("rm", "-rf", "--one-file-system", "--", *paths)


async def sync_one(path: Path) -> None:
    """Sync one file or folder. The ``sync`` of the Rust coreutils would hide a write error."""

    def sync() -> None:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    try:
        await trio.to_thread.run_sync(sync, abandon_on_cancel=True)
    except OSError as exc:
        raise FailedPrecondition(f"{path} cannot be written: {exc.strerror}") from exc
