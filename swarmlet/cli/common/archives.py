"""Packs local files into a tar stream, and unpacks one that a task has sent.

A task's archive is not trusted. So unpacking opens each folder relative to its parent, and never
through a symbolic link: neither one of the archive, nor one that an earlier copy has left.
"""

import errno
import os
import shutil
import stat
import tarfile
from collections.abc import Callable, Container, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final, cast

from swarmlet.cli.errors import CliError
from swarmlet.client.duplex import CHUNK
from swarmlet.model.naming import DATA_MARKS

_OPEN_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW

#: Without setuid and setgid, by which a task's program would get the rights of this user.
_PERMISSIONS: Final = 0o777

#: A path below the folder that an archive is unpacked in.
Parts = tuple[str, ...]
Warn = Callable[[str], None]


@contextmanager
def file_errors(action: str, path: object) -> Generator[None]:
    """Turn an error of a local file into one that names the file."""
    try:
        yield
    except OSError as exc:
        raise CliError(f"cannot {action} {path}: {exc.strerror or exc}") from exc


# --- packing ------------------------------------------------------------------------------------


def pack(source: Path, name: str, *, keeps_owners: bool, warn: Warn) -> Iterator[bytes]:
    """Yield an archive of a file or a folder, under ``name``; for "", only a folder's contents."""
    return blocks(entries(source, name, keeps_owners=keeps_owners, warn=warn))


def entries(
    source: Path, name: str, *, keeps_owners: bool, warn: Warn, without: Container[Path] = ()
) -> Iterator[tuple[Path, tarfile.TarInfo]]:
    """Yield each path that belongs in the archive of ``source``, with its tar header."""
    for path, entry_name in _walk(source, name, without):
        with file_errors("read", path):
            entry = _entry_of(path, entry_name, keeps_owners=keeps_owners)
        if entry is None:
            warn(f"{path} is left out: it is no file, folder or link")
        else:
            yield path, entry


def blocks(found: Iterable[tuple[Path, tarfile.TarInfo]]) -> Iterator[bytes]:
    """Yield the bytes of a tar archive for the paths and headers from :func:`entries`."""
    for path, entry in found:
        if entry.isreg():
            with file_errors("read", path):
                yield from _file_blocks(path, entry)
        else:
            yield entry.tobuf()
    yield bytes(2 * tarfile.BLOCKSIZE)


def _walk(path: Path, name: str, without: Container[Path]) -> Iterator[tuple[Path, str]]:
    if path in without:
        return
    if name:
        yield path, name
    with file_errors("read", path):
        is_folder = stat.S_ISDIR(path.lstat().st_mode)
        children = sorted(path.iterdir()) if is_folder else []
    for child in children:
        if child.name != DATA_MARKS:
            yield from _walk(child, f"{name}/{child.name}".removeprefix("/"), without)


def _entry_of(path: Path, name: str, *, keeps_owners: bool) -> tarfile.TarInfo | None:
    status = path.lstat()
    entry = tarfile.TarInfo(name)
    entry.mode = stat.S_IMODE(status.st_mode)
    entry.mtime = int(status.st_mtime)
    if keeps_owners:
        entry.uid = status.st_uid
        entry.gid = status.st_gid
    if stat.S_ISREG(status.st_mode):
        entry.size = status.st_size
    elif stat.S_ISDIR(status.st_mode):
        entry.type = tarfile.DIRTYPE
    elif stat.S_ISLNK(status.st_mode):
        entry.type = tarfile.SYMTYPE
        entry.linkname = os.readlink(path)  # noqa: PTH115 - a Path would tidy the text
    else:
        return None
    return entry


def _file_blocks(path: Path, entry: tarfile.TarInfo) -> Iterator[bytes]:
    # Opened before its header is sent: at the header, the engine removes the task's own file.
    with path.open("rb") as file:
        yield entry.tobuf()
        missing = entry.size
        while missing:
            data = file.read(min(missing, CHUNK))
            if not data:
                raise CliError(f"{path} has become shorter during the copy")
            missing -= len(data)
            yield data
    yield bytes(-entry.size % tarfile.BLOCKSIZE)


# --- unpacking ----------------------------------------------------------------------------------


class _ChunkFile:
    """Presents the chunks of an archive as a file that raises CliError if they end early.

    :mod:`tarfile` would otherwise take a truncated archive for a complete one.
    """

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)

    def read(self, _size: int) -> bytes:
        if data := next(self._chunks, b""):
            return data
        raise CliError("the archive ends early, so the copy is incomplete")


@contextmanager
def open_archive(chunks: Iterable[bytes]) -> Generator[tarfile.TarFile]:
    """Read an archive while it arrives. Raises CliError if it is damaged."""
    try:
        with tarfile.open(fileobj=cast("IO[bytes]", _ChunkFile(chunks)), mode="r|") as archive:
            yield archive
    except tarfile.TarError as exc:
        raise CliError(f"the archive cannot be read: {exc}") from exc


class Unpacker:
    """Writes the entries of an archive below ``folder``.

    The first part of each entry's name becomes ``name``; for "", it is dropped. The names in an
    archive of the root folder have no such part: that one is not ``is_named``.
    """

    def __init__(
        self, folder: Path, name: str, *, is_named: bool, keeps_owners: bool, warn: Warn
    ) -> None:
        self._folder = folder
        self._top: Parts = (name,) if name else ()
        self._is_named = is_named
        self._keeps_owners = keeps_owners
        self._warn = warn
        self._new_folders: list[tuple[Parts, tarfile.TarInfo]] = []

    def unpack(
        self,
        archive: tarfile.TarFile,
        is_wanted: Callable[[tarfile.TarInfo], bool] = lambda _: True,
    ) -> None:
        """Write the wanted entries of an archive.

        Raises CliError, also for an entry that would leave the folder.
        """
        for entry in archive:
            parts = self._place_of(entry.name)
            if is_wanted(entry) and parts:
                with file_errors("write", self._folder.joinpath(*parts)):
                    self._write(archive, entry, parts)
        # Last, because a folder's mode may forbid writing, and each write changes its time.
        for parts, entry in reversed(self._new_folders):
            with file_errors("write", self._folder.joinpath(*parts)), self._opened(parts) as folder:
                self._set_attributes(folder, entry)

    def _place_of(self, name: str) -> Parts:
        parts = [part for part in name.split("/") if part not in {"", "."}]
        if ".." in parts or "\0" in name:
            raise CliError(f"the archive has a name that leaves its folder: {name}")
        if self._is_named:
            del parts[:1]
        return (*self._top, *parts)

    @contextmanager
    def _opened(self, parts: Parts) -> Generator[int]:
        """Open a folder below the destination.

        Raises OSError if a part of its path is a link or a file.
        """
        descriptor = os.open(self._folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for part in parts:
                parent = descriptor
                descriptor = os.open(part, _OPEN_FOLDER, dir_fd=parent)
                os.close(parent)
            yield descriptor
        finally:
            os.close(descriptor)

    def _write(self, archive: tarfile.TarFile, entry: tarfile.TarInfo, parts: Parts) -> None:
        if entry.isdir():
            self._make_folder(entry, parts)
            return
        if not (entry.isreg() or entry.issym() or entry.islnk()):
            self._warn(f"{entry.name} is left out: it is no file, folder or link")
            return
        # The rename replaces a link instead of following it, and a failed copy keeps the old file.
        unfinished = f".swarmlet-{os.urandom(8).hex()}"
        with self._opened(parts[:-1]) as parent:
            try:
                self._create(archive, entry, parent, unfinished)
                os.rename(unfinished, parts[-1], src_dir_fd=parent, dst_dir_fd=parent)
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(unfinished, dir_fd=parent)

    def _make_folder(self, entry: tarfile.TarInfo, parts: Parts) -> None:
        with self._opened(parts[:-1]) as parent:
            try:
                os.mkdir(parts[-1], 0o700, dir_fd=parent)
            except FileExistsError:
                if not stat.S_ISDIR(os.lstat(parts[-1], dir_fd=parent).st_mode):
                    raise OSError(errno.ENOTDIR, "a file or a link is in its place") from None
            else:
                self._new_folders.append((parts, entry))

    def _create(
        self, archive: tarfile.TarFile, entry: tarfile.TarInfo, parent: int, name: str
    ) -> None:
        if entry.issym():
            os.symlink(entry.linkname, name, dir_fd=parent)
        elif entry.islnk():
            self._link(self._place_of(entry.linkname), parent, name)
        else:
            content = archive.extractfile(entry)
            assert content is not None
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with os.fdopen(os.open(name, flags, 0o600, dir_fd=parent), "wb") as file:
                shutil.copyfileobj(content, file)
                file.flush()
                self._set_attributes(file.fileno(), entry)

    def _link(self, original: Parts, parent: int, name: str) -> None:
        if not original:
            raise OSError(errno.EISDIR, "it is a hard link to a folder")
        with self._opened(original[:-1]) as folder:
            os.link(original[-1], name, src_dir_fd=folder, dst_dir_fd=parent, follow_symlinks=False)

    def _set_attributes(self, descriptor: int, entry: tarfile.TarInfo) -> None:
        if self._keeps_owners:
            os.fchown(descriptor, entry.uid, entry.gid)
        os.fchmod(descriptor, entry.mode & _PERMISSIONS)
        with suppress(OverflowError, ValueError):  # an archive can state any time
            os.utime(descriptor, (entry.mtime, entry.mtime))
