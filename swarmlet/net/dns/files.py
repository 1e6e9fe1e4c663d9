"""The files through which the agent and the resolver's process talk, in one directory.

The agent replaces the table, a file with all that the resolver needs; the resolver's process says
in its record who it is. Neither is synced to disk: both are worthless after a power cut, and a torn
one is noticed.
"""

import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgpack
import msgspec

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.plan.checkpoints import paced

TABLE: Final = "names.table"
RECORD: Final = "resolver.json"

#: Raised when an older resolver would misread the file; new fields with defaults do not need it.
FORMAT: Final = 1

#: DNS (RFC 1035); another one is for tests.
PORT: Final = 53

_CHECKSUM: Final = 4

#: A table of more tasks is encoded in a thread, task by task.
MANY_TASKS: Final = 2000


class NameTable(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the resolver answers, where, and whom it asks for the rest.

    ``listen`` are the gateway addresses of the networks of this node. ``nameservers``, by task, are
    those that a service names (``DNSConfig``); other tasks get the host's.
    """

    tables: ForwardingTables
    listen: tuple[str, ...] = ()
    nameservers: dict[str, tuple[str, ...]] = msgspec.field(
        default_factory=dict[str, tuple[str, ...]]
    )
    port: int = PORT


class ProcessRecord(msgspec.Struct, frozen=True):
    """A process: its number, started at this tick of this boot, which tells it from later ones.

    ``version`` is that of the daemon that started it. Not of its code: code that was upgraded under
    a daemon would look wrong to it for ever.
    """

    pid: int
    started: int
    boot: str
    version: str


class BadNameTable(ValueError):
    """The table cannot be used. The message says why."""


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(NameTable)
_RECORD_DECODER: Final = msgspec.json.Decoder(ProcessRecord)


def encode_table(table: NameTable) -> bytes:
    """Format, checksum, msgpack."""
    if len(table.tables.tasks) > MANY_TASKS:
        table = msgspec.structs.replace(table, tables=with_encoded_tasks(table.tables))
    body = _ENCODER.encode(table)
    return bytes([FORMAT]) + zlib.crc32(body).to_bytes(_CHECKSUM, "big") + body


def with_encoded_tasks(tables: ForwardingTables) -> ForwardingTables:
    """A stand-in that encodes to the same msgpack, and is good for nothing else.

    Its tasks are encoded one by one, because no other thread runs during a call of msgspec.
    """
    tasks = bytearray(msgpack.Packer().pack_map_header(len(tables.tasks)))
    for ident, task in paced(tables.tasks.items()):
        tasks += _ENCODER.encode(ident)
        tasks += _ENCODER.encode(task)
    return msgspec.structs.replace(tables, tasks=msgspec.Raw(tasks))


def decode_table(raw: bytes) -> NameTable:
    """Read back; raises BadNameTable."""
    if not raw or raw[0] != FORMAT:
        message = (
            f"it has format {raw[0]}, but this resolver reads format {FORMAT}"
            if raw
            else "it is empty"
        )
        raise BadNameTable(message)
    body = raw[1 + _CHECKSUM :]
    if zlib.crc32(body).to_bytes(_CHECKSUM, "big") != raw[1 : 1 + _CHECKSUM]:
        message = "its checksum is wrong"
        raise BadNameTable(message)
    try:
        return _DECODER.decode(body)
    except (msgspec.MsgspecError, ValueError) as exc:
        raise BadNameTable(str(exc)) from exc


def replace(path: Path, data: bytes) -> None:
    """Replace a file whole, readable by its owner only.

    Not :func:`swarmlet.durable.replace_file`: tables come in bursts, and no disk needs to have one.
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
