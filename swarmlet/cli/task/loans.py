"""Lends a local file or folder to a one-off, and takes back what its command has changed."""

import os
import posixpath
import shutil
import tarfile
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO

from swarmlet.cli.common import archives
from swarmlet.cli.errors import CliError
from swarmlet.client.duplex import CHUNK
from swarmlet.model.naming import DATA_MARKS
from swarmlet.model.one_offs import LentPath


class Loan:
    """A local path that is copied into a one-off container, and perhaps back afterwards.

    The ``unsent`` paths below ``source`` are not copied in. Nothing travels in either direction for
    the ``covered`` ones, at which it has other mounts.
    """

    def __init__(
        self,
        source: Path,
        path: LentPath,
        warn: archives.Warn,
        *,
        unsent: Collection[Path] = (),
        covered: Collection[Path] = (),
    ) -> None:
        self.path = path
        self._source = source
        self._warn = warn
        self._unsent = {*unsent, *covered}
        self._covered = covered
        self._sent: dict[Path, tarfile.TarInfo] = {}
        self._versions: dict[Path, tuple[int, ...]] = {}

    def pack(self) -> Iterator[bytes]:
        """Yield the tar archive of the local path for the container. Raises CliError."""
        name = "" if self.path.is_folder else self.path.target.lstrip("/")
        found = archives.entries(
            self._source, name, keeps_owners=True, warn=self._warn, without=self._unsent
        )
        self._sent = dict(found)
        self._versions = {path: _version_of(path) for path in self._sent}
        yield from archives.blocks(self._sent.items())

    def take_back(self, chunks: Iterable[bytes]) -> None:
        """Update the local path from the archive of the ended container. Raises CliError."""
        is_folder = self.path.is_folder
        unpacker = archives.Unpacker(
            self._source if is_folder else self._source.parent,
            "" if is_folder else self._source.name,
            is_named=True,
            keeps_owners=os.geteuid() == 0,
            warn=self._warn,
        )
        returned = set[Path]()

        def is_changed(entry: tarfile.TarInfo) -> bool:
            path = self._source.joinpath(*posixpath.normpath(entry.name).strip("/").split("/")[1:])
            returned.add(path)
            if path == self._source and not (entry.isdir() if is_folder else entry.isreg()):
                # All files would seem to be removed.
                raise CliError(
                    f"nothing came back to {path}, since {self.path.target} is a link in the image",
                    advice="give --volume the path to which that link leads",
                )
            if DATA_MARKS in path.parts or any(map(path.is_relative_to, self._covered)):
                return False
            if not _is_same(entry, self._sent.get(path)):
                return True
            # A rename can give a file other content of the same size and time.
            if entry.isreg() and self._is_untouched(path):
                with archives.file_errors("write", path):
                    _write_difference(path, archive.extractfile(entry))
            return False  # or it would undo what somebody has edited here meanwhile

        chunks = iter(chunks)
        with archives.open_archive(chunks) as archive:
            unpacker.unpack(archive, is_changed)
        for _ in chunks:
            pass  # only the stream's end shows that a missing file was removed
        for path in sorted(self._sent.keys() - returned, reverse=True):
            self._remove(path)

    def _remove(self, path: Path) -> None:
        """Remove what the command has removed, unless it has changed here meanwhile."""
        with archives.file_errors("remove", path), suppress(FileNotFoundError):
            if self._sent[path].isdir():
                if not any(path.iterdir()):
                    path.rmdir()
            elif self._is_untouched(path):
                path.unlink()

    def _is_untouched(self, path: Path) -> bool:
        return _version_of(path) == self._versions[path]


def _version_of(path: Path) -> tuple[int, ...]:
    """A value that changes whenever a file does; empty if it is missing.

    It includes the inode, because on a disk that ignores case, a file renamed to ``A`` replaces
    ``a``.
    """
    with suppress(OSError):
        status = path.lstat()
        return (status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns)
    return ()


def _write_difference(path: Path, content: IO[bytes] | None) -> None:
    """Overwrite a file with content of the same size, unless the two are identical."""
    assert content is not None
    offset = 0
    with path.open("rb") as file:
        while (piece := content.read(CHUNK)) and piece == file.read(len(piece)):
            offset += len(piece)
    if not piece:
        return
    with tempfile.TemporaryFile() as rest, path.open("r+b") as file:
        shutil.copyfileobj(content, rest)  # first, since the stream may break off
        rest.seek(0)
        file.seek(offset)
        file.write(piece)
        shutil.copyfileobj(rest, file)


def _is_same(entry: tarfile.TarInfo, other: tarfile.TarInfo | None) -> bool:
    if other is None or entry.type != other.type:
        return False
    if not entry.isreg():
        return entry.linkname == other.linkname
    has_same_mode = entry.mode & 0o777 == other.mode & 0o777
    return has_same_mode and (entry.size, int(entry.mtime)) == (other.size, int(other.mtime))
