"""This node's audit log: files of JSON lines, with a limit on their size (docs/audit.md).

A request is written to ``running.jsonl`` before it acts. When it ends, its entry goes to the files
of one :class:`AuditSeries`, so a flood of refusals replaces only older refusals. Nothing is synced:
the entries survive the daemon's death, but not every power cut.
"""

import datetime as dt
import enum
import os
from array import array
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
import trio

from swarmlet.errors import DiskFailed
from swarmlet.obs.audit_entry import AuditEntry, AuditQuery, AuditResult
from swarmlet.runtime import durable, log
from swarmlet.runtime.checkpoints import checkpoint
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.wakeup import Wakeup

#: The size in bytes at which a file is rotated.
FILE_BYTES: Final = 4 << 20

#: Seconds for which the entries of ended requests are collected for one write.
FLUSH_DELAY: Final = 0.2

# Entries that are written without that delay, and the most that wait while writing fails.
_BATCH: Final = 200
_BACKLOG: Final = 1000

# Bytes of entries in one line of the daemon's log: journald splits lines of more than 48 KiB.
_LOGGED_BYTES: Final = 32 << 10

# Refusals in the daemon's log, per second. journald drops all lines of a daemon that writes many.
_LOGGED_REFUSALS: Final = 20

# The use of a certificate is noted this often, as the time of an empty file.
_USE_PERIOD: Final = 60 * SECOND

# An entry's position: its file's number in a snapshot, and its offset in that file.
_OFFSET_BITS: Final = 40
_POSITION_BITS: Final = 48

_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(AuditEntry).decode


class AuditSeries(enum.Enum):
    """A group of entries with a limit of its own: the name of its files, and their number."""

    ADMIN_CHANGES = ("changes", 8)
    CLIENT_CHANGES = ("client-changes", 4)
    TOKEN_READS = ("token-reads", 2)
    REFUSALS = ("refusals", 2)

    def paths(self, directory: Path) -> list[Path]:
        """The series' files, the newest first."""
        name, count = self.value
        return [directory / f"{name}.jsonl{f'.{n}' if n else ''}" for n in range(count)]


def to_datetime(instant: Instant) -> dt.datetime:
    return dt.datetime.fromtimestamp(instant / SECOND, dt.UTC)


class AuditLog:
    """Writes and reads the audit files in one directory, which it creates at the first entry.

    While ``has_files`` returns false, as outside a cluster, entries go only to the daemon's log.
    """

    def __init__(self, directory: Path, has_files: Callable[[], bool] = lambda: True) -> None:
        self.directory = directory
        self._has_files = has_files
        self._running_path = directory / "running.jsonl"
        #: The open ``running.jsonl``, between a write and the next flush; and its length.
        self._running_fd: int | None = None
        self._running_bytes = 0
        self._running: dict[int, AuditEntry] = {}
        self._ended = {series: deque[bytes](maxlen=_BACKLOG) for series in AuditSeries}
        self._unlogged: list[bytes] = []
        self._uses: dict[str, int] = {}
        self._refusals_second = self._refusals_logged = 0
        self._is_recovered = self._delays = False
        self._flush_due = Wakeup()
        #: Why the last write failed; "" if it worked.
        self.failure = ""

    async def run(self) -> None:
        """Write finished requests in batches. Without this task, each is written at once."""
        self._delays = True
        try:
            while True:
                await self._flush_due.take()
                await trio.sleep(FLUSH_DELAY)
                self.flush()
        finally:
            self._delays = False
            if self._unlogged or self._running_fd is not None or any(self._ended.values()):
                self.flush()

    def begin(self, entry: AuditEntry) -> bool:
        """Record a request before it runs, or again with more details. False if writing fails."""
        if self.failure:
            self.flush()
        self._running[id(entry)] = entry
        try:
            if self._running_fd is not None or self._has_files():
                self._write_running(b"%d %s\n" % (id(entry), _encode(entry)))
        except OSError as exc:
            self._fail(exc)
        return not self.failure

    def end(self, entry: AuditEntry, series: AuditSeries | None) -> None:
        """Record a request's result, also without :meth:`begin`. No ``series`` discards it."""
        self._running.pop(id(entry), None)
        backlog = self._ended[series] if series else deque[bytes]()
        backlog.append(line := _encode(entry))
        if series and (series is not AuditSeries.REFUSALS or self._may_log_refusal()):
            self._unlogged.append(line)
        if self._delays and (len(backlog) < _BATCH or self.failure):
            self._flush_due.set()
        else:
            self.flush()

    def note_use(self, serial: str, now: Instant) -> None:
        """Remember that a client's certificate was used, also after a restart."""
        if abs(now - self._uses.get(serial, 0)) >= _USE_PERIOD:
            self._uses[serial] = now
            with suppress(OSError):
                self.directory.mkdir(mode=0o700, exist_ok=True)
                (path := self.directory / f"used-{serial}").touch(0o600)
                os.utime(path, ns=(now, now))

    def last_uses(self, serials: Collection[str]) -> dict[str, int]:
        """When the cluster's certificates were last used here. All others are forgotten."""
        uses = {}
        with suppress(OSError):
            for path in self.directory.glob("used-*"):
                if (serial := path.name.removeprefix("used-")) in serials:
                    uses[serial] = path.stat().st_mtime_ns
                else:
                    path.unlink()
        self._uses = uses | {s: time for s, time in self._uses.items() if s in serials}
        return self._uses

    def flush(self) -> None:
        """Write the entries of all ended requests. They stay in memory while that fails."""
        self._log_entries()
        try:
            self._write_files()
        except OSError as exc:
            self._fail(exc)
            if self._running_bytes > FILE_BYTES:  # it stays bounded if only other files fail
                self._running_bytes = 0
        else:
            if self.failure:
                log.info("audit-log-writable-again")
            self.failure = ""
        finally:  # the next write opens the file again, also if somebody has deleted it
            if self._running_fd is not None:
                os.close(self._running_fd)
                self._running_fd = None

    @contextmanager
    def snapshot(self) -> Iterator["AuditSnapshot"]:
        """Open all entries for reading; later rotations do not affect them. Raises OSError."""
        self.flush()
        unwritten = [_decode(line) for lines in self._ended.values() for line in lines]
        running = [msgspec.structs.replace(entry) for entry in self._running.values()]
        with ExitStack() as stack:
            files: list[BinaryIO] = []
            for series in AuditSeries:
                for path in reversed(series.paths(self.directory)):
                    with suppress(FileNotFoundError):
                        files.append(stack.enter_context(path.open("rb")))
            yield AuditSnapshot(files, unwritten + running)

    def _write_files(self) -> None:
        """Append the ended requests to their series, and rewrite ``running.jsonl``."""
        if not self._has_files():
            self._running_bytes = 0
            for lines in self._ended.values():
                lines.clear()
            return
        fd = self._open_running()
        for series, lines in self._ended.items():
            if lines:
                _append(series.paths(self.directory), b"\n".join([*lines, b""]))
                lines.clear()
        self._running_bytes = 0
        running = self._running.items()
        self._write_running(b"".join(b"%d %s\n" % (key, _encode(e)) for key, e in running))
        os.ftruncate(fd, self._running_bytes)

    def _open_running(self) -> int:
        if self._running_fd is None:
            with suppress(FileExistsError):
                self.directory.mkdir(mode=0o700)
            if not self._is_recovered:
                self._recover()
            self._running_fd = os.open(self._running_path, os.O_WRONLY | os.O_CREAT, 0o600)
        return self._running_fd

    def _write_running(self, data: bytes) -> None:
        durable.write_at(self._open_running(), data, self._running_bytes)
        self._running_bytes += len(data)

    def _recover(self) -> None:
        """Record the requests that were running when the daemon died, with the result unknown."""
        entries: dict[tuple[bytes, dt.datetime], AuditEntry] = {}
        with suppress(FileNotFoundError):
            for line in self._running_path.read_bytes().splitlines():
                key, _, text = line.partition(b" ")
                if entry := _parse(text):
                    entry.result = AuditResult.UNKNOWN
                    entries[key, entry.time] = entry
        if entries:
            data = b"".join(_encode(entry) + b"\n" for entry in entries.values())
            _append(AuditSeries.ADMIN_CHANGES.paths(self.directory), data)
        self._running_path.unlink(missing_ok=True)
        self._is_recovered = True

    def _fail(self, error: OSError) -> None:
        if not self.failure:
            log.error(
                "audit-log-not-written",
                code=DiskFailed.code,
                directory=str(self.directory),
                reason=error.strerror,
                consequence="changes by limited clients are refused",
            )
        self.failure = error.strerror or "unknown error"

    def _may_log_refusal(self) -> bool:
        second = int(trio.current_time())
        if second != self._refusals_second:
            self._refusals_second, self._refusals_logged = second, 0
        self._refusals_logged += 1
        return self._refusals_logged <= _LOGGED_REFUSALS

    def _log_entries(self) -> None:
        """Copy new entries to the daemon's log, batched because each log line is expensive."""
        lines, self._unlogged = self._unlogged, []
        start = size = 0
        for end, line in enumerate(lines, start=1):
            size += len(line)
            if size >= _LOGGED_BYTES or end == len(lines):
                with suppress(OSError):  # that log may be on the same full disk
                    log.info("audit", entries=f"[{b','.join(lines[start:end]).decode()}]")
                start, size = end, 0


def _append(paths: list[Path], data: bytes) -> None:
    """Append lines to the first of a series' files, all or none; rotate a full file first."""
    with suppress(FileNotFoundError):
        if paths[0].stat().st_size + len(data) > FILE_BYTES:
            for newer, older in reversed(list(pairwise(paths))):
                with suppress(FileNotFoundError):
                    newer.replace(older)
    fd = os.open(paths[0], os.O_RDWR | os.O_CREAT, 0o600)
    try:
        size = os.fstat(fd).st_size
        is_torn = size and os.pread(fd, 1, size - 1) != b"\n"  # by a power cut
        try:
            durable.write_at(fd, b"\n" + data if is_torn else data, size)
        except OSError:
            os.ftruncate(fd, size)
            raise
    finally:
        os.close(fd)


def _parse(line: bytes) -> AuditEntry | None:
    try:
        entry = _decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError):  # torn by a power cut
        return None
    return entry if entry.time.tzinfo else None


class AuditSnapshot:
    """The entries of a node at one moment. Its methods block, and belong in a thread.

    Files are in the order in which requests ended, and clocks jump, so the matches are sorted. Only
    their positions are held in memory.
    """

    def __init__(self, files: list[BinaryIO], in_memory: list[AuditEntry]) -> None:
        self._files = files
        self._sizes = [os.fstat(file.fileno()).st_size for file in files]
        self._in_memory = in_memory

    def find(self, query: AuditQuery) -> "array[int]":
        """The positions of the entries that match, in the order of their times."""
        keys = [
            round(entry.time.timestamp() * 1e6) << _POSITION_BITS | position
            for position, entry in self._entries()
            if query.matches(entry)
        ]
        keys.sort()
        return array("Q", (key & ~(-1 << _POSITION_BITS) for key in keys[-query.last :]))

    def read(self, position: int) -> AuditEntry:
        """The entry at a position that :meth:`find` returned."""
        number, offset = divmod(position, 1 << _OFFSET_BITS)
        if number == len(self._files):
            return self._in_memory[offset]
        self._files[number].seek(offset)
        return _decode(self._files[number].readline())

    def _entries(self) -> Iterator[tuple[int, AuditEntry]]:
        for number, (file, size) in enumerate(zip(self._files, self._sizes, strict=True)):
            offset = file.seek(0)
            while offset < size and (line := file.readline(FILE_BYTES)):
                checkpoint()
                if entry := _parse(line):
                    yield number << _OFFSET_BITS | offset, entry
                offset += len(line)
        for index, entry in enumerate(self._in_memory):
            yield len(self._files) << _OFFSET_BITS | index, entry
