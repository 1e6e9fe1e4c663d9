"""Lends a local file or folder to a one-off, and takes back what its command has changed."""

import os
import posixpath
import tarfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from swarmlet.cli.common import archives
from swarmlet.model.one_offs import LentPath


class Loan:
    """``unsent`` are local paths below ``source`` that the one-off does not get.

    Nothing travels in either direction for the ``covered`` ones, at which it has other mounts.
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

    def pack(self) -> Iterator[bytes]:
        """Yield the archive for the one-off. Raises CliError."""
        name = "" if self.path.is_folder else self.path.target.lstrip("/")
        found = archives.entries(
            self._source, name, keeps_owners=True, warn=self._warn, without=self._unsent
        )
        self._sent = dict(found)
        yield from archives.blocks(self._sent.items())

    def take_back(self, chunks: Iterable[bytes]) -> None:
        """Apply the archive of the ended one-off. Raises CliError."""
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
            if any(map(path.is_relative_to, self._covered)):
                return False
            # Writing all files back would undo what somebody has edited here meanwhile.
            return not _is_same(entry, self._sent.get(path))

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
            if not _is_same(self._sent[path], archives.entry_of(path, "", keeps_owners=False)):
                return
            if not self._sent[path].isdir():
                path.unlink()
            elif not any(path.iterdir()):
                path.rmdir()


def _is_same(entry: tarfile.TarInfo, other: tarfile.TarInfo | None) -> bool:
    if other is None or entry.type != other.type:
        return False
    if not entry.isreg():
        return entry.linkname == other.linkname
    has_same_mode = entry.mode & 0o777 == other.mode & 0o777
    return has_same_mode and (entry.size, int(entry.mtime)) == (other.size, int(other.mtime))
