"""The files of a detached process: its table, which the daemon replaces, and its record.

Neither is synced to disk, since both are worthless after a power cut.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec


class ProcessRecord(msgspec.Struct, frozen=True):
    """A process: its number, started at this tick of this boot, which tells it from later ones.

    ``version`` is that of the daemon that started it. Not of its code: code that was upgraded under
    a daemon would look wrong to it for ever.
    """

    pid: int
    started: int
    boot: str
    version: str


_RECORD_DECODER: Final = msgspec.json.Decoder(ProcessRecord)


def replace(path: Path, data: bytes) -> None:
    """Replace a file whole, readable by its owner only.

    It is not synced to disk: tables change in bursts, and none needs to survive a crash.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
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
    """A file that is looked at for changes.

    By stat, not inotify: two calls each look cost microseconds, work on every file system, and need
    none of the 128 inotify instances that all containers of the same user share.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._signature: tuple[int, int, int] | None = None

    def changed(self) -> bool:
        """Whether it is another file than at the last call; one that is gone has not changed."""
        try:
            stat = self.path.stat()
        except OSError:
            return False
        sign = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
        changed, self._signature = sign != self._signature, sign
        return changed


def encode_record(record: ProcessRecord) -> bytes:
    """JSON, as people read it too."""
    return msgspec.json.encode(record) + b"\n"


def this_process(version: str) -> ProcessRecord:
    """The record of the process that asks."""
    pid = os.getpid()
    return ProcessRecord(pid, _start_ticks(pid), _boot(), version)


def read_record(path: Path) -> ProcessRecord | None:
    """The record in a file, of a process that runs; None if there is no such process."""
    try:
        record = _RECORD_DECODER.decode(path.read_bytes())
        alive = record.boot == _boot() and record.started == _start_ticks(record.pid)
    except (OSError, ValueError, msgspec.MsgspecError):
        return None
    return record if alive else None


def _start_ticks(pid: int) -> int:
    """The tick in which a process started: the field 22 of its stat (proc_pid_stat(5))."""
    state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    if state in "ZX":
        msg = f"process {pid} has ended"
        raise ProcessLookupError(msg)
    return int(fields[18])


def _boot() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
