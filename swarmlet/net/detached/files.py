"""The config file ("table") and pid file ("record") of the DNS resolver or the IPv6 relay.

Neither is synced to disk, since both are worthless after a power cut. While the disk takes no
writes, they are in memory (:mod:`swarmlet.runtime.fallback`).
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from swarmlet.runtime import fallback


class ProcessRecord(msgspec.Struct, frozen=True):
    """Identifies a process by its id, its start time in clock ticks, and the boot id.

    ``version`` is that of the daemon that started the process, not of the code on disk: if that
    code were newer, the daemon would see a mismatch and restart the process endlessly.
    """

    pid: int
    started: int
    boot: str
    version: str


def replace(path: Path, data: bytes) -> Path:
    """Replace a file atomically and without fsync; return where it is. Raises OSError."""
    return fallback.write(path, lambda target: _replace(target, data))


def _replace(path: Path, data: bytes) -> None:
    new = path.with_name(f"{path.name}.{os.getpid()}.new")
    try:
        fd = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as file:
            file.write(data)
        new.replace(path)
    except OSError:
        with suppress(OSError):
            new.unlink(missing_ok=True)
        raise


class WatchedFile:
    """Detects changes to a file by polling ``stat``.

    That works on every file system, and uses none of the user's 128 inotify instances.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._signature: tuple[int, int, int] | None = None

    def changed(self) -> bool:
        """Whether the file has changed since the last call. A missing file counts as unchanged."""
        try:
            stat = fallback.locate(self.path).stat()
        except OSError:
            return False
        signature = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
        changed, self._signature = signature != self._signature, signature
        return changed

    def read(self) -> bytes:
        """The file's content. Raises OSError."""
        return fallback.locate(self.path).read_bytes()

    def exists(self) -> bool:
        """Whether the file exists in memory or on disk, even while it moves back to the disk."""
        return fallback.locate(self.path).exists() or self.path.exists()


def encode_record(record: ProcessRecord) -> bytes:
    """Encode a process record as a line of JSON."""
    return msgspec.json.encode(record) + b"\n"


def this_process(version: str) -> ProcessRecord:
    pid = os.getpid()
    return ProcessRecord(pid, _start_ticks(pid), _boot(), version)


def read_record(path: Path) -> ProcessRecord | None:
    """Read a process record from a file; None unless that process is still running."""
    try:
        record = msgspec.json.decode(fallback.locate(path).read_bytes(), type=ProcessRecord)
        alive = record.boot == _boot() and record.started == _start_ticks(record.pid)
    except (OSError, ValueError, msgspec.MsgspecError):
        return None
    return record if alive else None


def _start_ticks(pid: int) -> int:
    """The start time of a process in clock ticks: field 22 in proc_pid_stat(5)."""
    state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    if state in "ZX":
        raise ProcessLookupError(f"process {pid} has ended")
    return int(fields[18])


def _boot() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


@contextmanager
def short_socket_path(path: Path) -> Iterator[str]:
    """A path of at most 107 bytes to a unix socket, also for other processes. Raises OSError."""
    descriptor = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/{os.getpid()}/fd/{descriptor}/{path.name}"
    finally:
        os.close(descriptor)
