"""Reads and writes the files of a PostgreSQL data folder. All calls block.

A container may have put links there that lead to any file of the node, so none is followed.
"""

import errno
import os
import stat
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from swarmlet.agent.volumes.placing import opened_subpath
from swarmlet.errors import FailedPrecondition
from swarmlet.model.volumes import postgres_settings, wal
from swarmlet.model.volumes.databases import inner_path
from swarmlet.runtime import durable
from swarmlet.runtime.prefixes import common_prefix

LOG: Final = "pg_wal"

#: The largest segment that PostgreSQL allows, and a limit for its files of settings.
_MAX_SEGMENT: Final = 1 << 30
_MAX_TEXT: Final = 1 << 20


class ServerFile(NamedTuple):
    """What a server has written into ``postmaster.pid``. The file outlasts a crash."""

    pid: int
    started_at: int
    port: int
    #: The entry point of the official images first runs a server without TCP, for its scripts.
    has_tcp: bool
    #: It takes connections. Else it starts or stops.
    is_ready: bool = True


class Directory:
    """An open folder, whose files are named without a slash. Methods raise OSError."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    @contextmanager
    def below(self, name: str) -> Generator["Directory"]:
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
        descriptor = os.open(name, flags, dir_fd=self.descriptor)
        try:
            yield Directory(descriptor)
        finally:
            os.close(descriptor)

    def names(self) -> list[str]:
        return sorted(os.listdir(self.descriptor))  # noqa: PTH208

    def status(self, name: str = ".") -> os.stat_result:
        return os.lstat(name, dir_fd=self.descriptor)

    def _open(self, name: str, access: int = os.O_RDONLY) -> BinaryIO:
        if not stat.S_ISREG(self.status(name).st_mode):  # opening a device could act on the node
            raise OSError(errno.EINVAL, "it is no regular file", name)
        flags = access | os.O_NOFOLLOW | os.O_NONBLOCK
        return os.fdopen(os.open(name, flags, dir_fd=self.descriptor), "rb")

    def read(self, name: str, limit: int = _MAX_SEGMENT) -> bytes:
        with self._open(name) as file:
            return file.read(min(limit, os.fstat(file.fileno()).st_size))

    def read_written(self, name: str) -> bytes:
        """What is written of a segment that may be growing."""
        length = wal.written_length(name.removesuffix(wal.PARTIAL), self.read(name))
        # A second time: the first read may have met a page before its end, and then the next page.
        data = self.read(name, length)
        # Afterwards: PostgreSQL renames a segment before it writes another into its file.
        self.status(name)
        return data

    def read_text(self, name: str) -> str:
        """A small file's text; "" if there is no such file."""
        try:
            data = self.read(name, _MAX_TEXT + 1)
        except FileNotFoundError:
            return ""
        if len(data) > _MAX_TEXT:  # it would be written back without its end
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), name)
        return data.decode(errors="surrogateescape")

    def make_folder(self, name: str) -> None:
        os.mkdir(name, 0o700, dir_fd=self.descriptor)

    def write(self, name: str, data: bytes, *, owner: tuple[int, int] | None = None) -> None:
        """Replace a file atomically and durably. Without an ``owner``, it gets the folder's."""
        folder = self.status()
        temporary = f".swarmlet{durable.TEMPORARY}"
        self.remove(temporary)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        mode = stat.S_IMODE(folder.st_mode) & 0o640
        with os.fdopen(os.open(temporary, flags, mode, dir_fd=self.descriptor), "wb") as file:
            os.fchown(file.fileno(), *(owner or (folder.st_uid, folder.st_gid)))
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        os.rename(temporary, name, src_dir_fd=self.descriptor, dst_dir_fd=self.descriptor)
        os.fsync(self.descriptor)

    def overwrite(self, name: str, old: bytes, new: bytes) -> None:
        """Change a text file durably and in place, if it has the content ``old``.

        No file is created, not even for a moment. If another program replaces the file meanwhile,
        as ``ALTER SYSTEM`` does, its version stays. After each step the file has one of the two
        texts, and perhaps empty lines at its end, so a power cut leaves no half line.
        """
        with self._open(name, os.O_RDWR) as file:
            if file.read(len(old) + 1) != old:
                raise OSError(errno.EAGAIN, "another program has just changed it", name)
            descriptor = file.fileno()
            size = max(len(old), len(new))
            if len(old) < size:
                _write_at(descriptor, len(old), b"\n" * (size - len(old)))
            start = len(common_prefix([old, new]))
            _write_at(descriptor, start, new.ljust(size, b"\n")[start:])
            has_grown = os.fstat(descriptor).st_size > size  # by a line that somebody has appended
            if len(new) < size and not has_grown:
                os.ftruncate(descriptor, len(new))
                os.fsync(descriptor)

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self.descriptor)

    def written_segments(self) -> dict[str, wal.SegmentHeader]:
        """Map the name of each WAL segment file that has data to its header, in log order."""
        found = {}
        for name in self.names():
            segment = name.removesuffix(wal.PARTIAL)
            if wal.SEGMENT.fullmatch(segment):
                with suppress(FileNotFoundError):  # PostgreSQL has just given it a new name
                    if header := wal.header_of(segment, self.read(name, wal.FIRST_HEADER.size)):
                        found[name] = header
        return found


def _write_at(descriptor: int, offset: int, data: bytes) -> None:
    if os.pwrite(descriptor, data, offset) < len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.fsync(descriptor)


@contextmanager
def opened(folder: Path, subpath: str = "") -> Generator[Directory]:
    """Open a subpath of a folder, without following links out of it.

    ``folder`` must be one that no container can replace. Raises OSError.
    """
    with opened_subpath(folder, subpath) as handle, Directory(handle).below(".") as directory:
        yield directory


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


class LastSegment(NamedTuple):
    name: str
    #: The ID that ``initdb`` has given to the database.
    system: int

    def series(self, of_group: str) -> str:
        """An ID for the unbroken history of the database to which this WAL segment belongs.

        It contains the database's system ID, so a database that is created anew gets another name.
        """
        return f"{of_group}-{self.system:x}"


class DataFolder:
    """The data folder at ``path`` of a volume whose files are in ``top``. Methods raise OSError."""

    def __init__(self, top: Path, path: str) -> None:
        self.top = top
        self.path = path
        self.inner = inner_path(path)

    @contextmanager
    def opened(self, *below: str) -> Generator[Directory]:
        with ExitStack() as stack:
            directory = stack.enter_context(opened(self.top, self.inner))
            for name in below:
                directory = stack.enter_context(directory.below(name))
            yield directory

    def owner(self) -> tuple[int, int]:
        with self.opened() as folder:
            status = folder.status()
        return status.st_uid, status.st_gid

    def server_file(self) -> ServerFile | None:
        """The server that runs, starts or stops; or that did when it crashed."""
        with suppress(FileNotFoundError, ValueError), self.opened() as folder:
            lines = folder.read_text("postmaster.pid").split("\n")
            pid, _, started_at, port, _, address, _, state = lines[:8]
            is_ready = state.strip() in {"ready", "standby"}
            return ServerFile(int(pid), int(started_at), int(port), bool(address), is_ready)
        return None

    def ready_server(self) -> ServerFile | None:
        """The server that takes connections, or that did when it crashed."""
        file = self.server_file()
        return file if file and file.is_ready else None

    def has_server(self) -> bool:
        """Whether a server runs, starts or stops; or has crashed."""
        with self.opened() as folder:
            return "postmaster.pid" in folder.names()

    def read_settings(self) -> str:
        with suppress(FileNotFoundError), self.opened() as folder:
            return folder.read_text(postgres_settings.FILE)
        return ""

    def has_settings(self) -> bool:
        """Whether the file for swarmlet's settings exists. swarmlet never creates it."""
        with suppress(FileNotFoundError), self.opened() as folder:
            folder.status(postgres_settings.FILE)
            return True
        return False

    def change_settings(self, old: str, new: str) -> None:
        """Change the settings in a volume. Only a caller that ``may_write`` there may do so."""
        with self.opened() as folder:
            folder.overwrite(postgres_settings.FILE, _encoded(old), _encoded(new))

    def make_ordinary(self) -> None:
        """Remove swarmlet's settings from a copy, so that it commits wherever it is started.

        This replaces the file, which the copy may share with another. It is not for a volume.
        """
        text = self.read_settings()
        if postgres_settings.ordinary(text) != text:
            with self.opened() as folder:
                folder.write(postgres_settings.FILE, _encoded(postgres_settings.ordinary(text)))

    def obstacle(self) -> str:
        """A message if some of the database's files are outside its data folder; else ""."""
        with self.opened() as folder, folder.below("pg_tblspc") as tablespaces:
            if stat.S_ISLNK(folder.status(LOG).st_mode):
                return f"its folder {LOG} is a link, as after POSTGRES_INITDB_WALDIR"
            if any(stat.S_ISLNK(tablespaces.status(name).st_mode) for name in tablespaces.names()):
                return (
                    "it has a tablespace with a LOCATION of its own; if that is in no volume, "
                    "copies and backups lack its rows, and may not start"
                )
        return ""

    def has_unlogged_tables(self) -> bool:
        """Whether any database has a table whose rows are not in the log.

        Each such table has an empty file beside it, to which a replay resets it.
        """
        with self.opened("base") as base:
            for name in filter(str.isdecimal, base.names()):
                with suppress(FileNotFoundError), base.below(name) as database:
                    if any(file.endswith("_init") for file in database.names()):
                        return True
        return False

    def last_segment(self) -> LastSegment:
        """The segment with which the folder's own log ends. Raises FailedPrecondition too."""
        with self.opened(LOG) as log:
            segments = log.written_segments()
        name = max(filter(wal.SEGMENT.fullmatch, segments), default="")
        if not name:
            raise FailedPrecondition(f"the database in {self.path} has no log")
        return LastSegment(name, segments[name].system)
