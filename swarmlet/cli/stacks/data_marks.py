"""Local files (marks) that lead from a mounted path to its volume, and the note in a data folder.

``as-docker`` finds by them what to fetch before a script's ``tar``, and ``fetch`` whether it may
replace the files here. No deployment stops because of a mark. Git ignores them.
"""

import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.stacks import packing
from swarmlet.client.system import get_info
from swarmlet.model.naming import DATA_MARKS

#: Its name is the advice, since tar and cp print the name of a file that they cannot read.
NOTE: Final = "NO-DATA-HERE--first-run--swarmlet-compose-fetch"

_NOTE_TEXT: Final = """\
The services of this project keep their data in a swarmlet cluster.
A copy or an archive of this folder is no backup of that data.

To bring the data here, run this in the project's folder: swarmlet compose fetch
"""

#: A script that archives ``/`` leaves these out, and a walk through them may never end.
_WITHOUT_PROJECTS: Final = frozenset({"/proc", "/sys", "/dev", "/run", "/var/lib/docker"})


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a local marker file: which volume has the data of a local path."""

    #: A mark of a later format does not decode, so it is never misread.
    format: Literal[1] = 1
    cluster: str
    stack: str
    volume: str
    #: As the stack calls it, such as ``./data``.
    name: str
    #: Without links. It is stored relative to its folder of marks, and so follows a move.
    path: str
    #: Where the path was when the mark was written.
    written_at: str = ""
    had_files: bool = False
    has_note: bool = False
    #: The :func:`fingerprint` of the files here, as they were last fetched, restored or declined.
    files: str = ""
    #: The files here are no copy of the cluster's: they are sent, or of a developer's own runs.
    has_own_files: bool = False

    @property
    def is_copied(self) -> bool:
        """Whether this marker file was copied with its project, whose original still exists."""
        if self.written_at == self.path:
            return False
        return any(mark.path == self.written_at for _, mark in stored_above(self.written_at))


class DataMarks:
    """Reads and writes the marker files of the current cluster for the project in ``folder``."""

    def __init__(self, app: App, folder: str) -> None:
        self._app = app
        self._folder = Path(os.path.realpath(folder))

    @cached_property
    def cluster(self) -> str:
        cluster = get_info(self._app.client).swarm.cluster
        return cluster.id if cluster else ""

    def around(self, path: str) -> list[Mark]:
        """This cluster's marker files in all folders above a path, the nearest first."""
        return [mark for _, mark in stored_above(path) if mark.cluster == self.cluster]

    def find(self, path: str, volume: str) -> Mark | None:
        wanted = (os.path.realpath(path), volume)
        return next((m for m in self.around(path) if (m.path, m.volume) == wanted), None)

    def is_untouched_copy(self, path: str, volume: str) -> bool:
        """Whether the files here are still those that a fetch or a restore has copied."""
        mark = self.find(path, volume)
        return mark is not None and not mark.has_own_files and mark.files == fingerprint(path)

    def new(self, path: str, *, stack: str, name: str, volume: str) -> Mark:
        """Build a marker for a path, with the fingerprint of the files that it has now."""
        return Mark(
            cluster=self.cluster,
            stack=stack,
            volume=volume,
            name=name,
            path=os.path.realpath(path),
            files=fingerprint(path),
        )

    def write(self, mark: Mark) -> None:
        """Write a marker file if possible. A read-only checkout deploys without them."""
        path = Path(mark.path)
        home = self._folder if path.is_relative_to(self._folder) else nearest_folder(path.parent)
        file = next(_files_of(mark), home / DATA_MARKS / f"{mark.volume}.{mark.cluster}.json")
        stored = replace(
            mark,
            path=os.path.relpath(path, file.parent.parent),
            written_at=mark.path,
            had_files=packing.look_at(mark.path).has_files,
            has_note=has_note(mark.path),
        )
        with suppress(OSError):
            _put(file, msgspec.json.encode(stored), 0o644)
            if not os.path.lexists(file.with_name(NOTE)):
                _put(file.with_name("README"), _NOTE_TEXT.encode(), 0o644)


def forget(mark: Mark) -> None:
    for file in _files_of(mark):
        with suppress(OSError):
            file.unlink()


def _files_of(mark: Mark) -> Iterator[Path]:
    for file, other in stored_above(mark.path):
        if (other.cluster, other.volume, other.path) == (mark.cluster, mark.volume, mark.path):
            yield file


def stored_above(path: str) -> Iterator[tuple[Path, Mark]]:
    """Yield each marker file of any cluster in the folders above a path, with its content."""
    real = Path(os.path.realpath(path))
    for folder in (real, *real.parents):
        yield from _stored_in(folder)


def stored_below(path: str, *, depth: int | None = None) -> Iterator[tuple[Path, Mark]]:
    """Yield each marker file of any cluster in or below a folder, with its content."""
    top = Path(os.path.realpath(path))
    for name, folders, _ in os.walk(top):
        folder = Path(name)
        if DATA_MARKS in folders:
            yield from _stored_in(folder)
        is_deepest = len(folder.relative_to(top).parts) == depth
        if is_deepest or name in _WITHOUT_PROJECTS:
            folders.clear()


def _stored_in(folder: Path) -> Iterator[tuple[Path, Mark]]:
    files = []
    with suppress(OSError):
        files = sorted((folder / DATA_MARKS).glob("*.json"))
    for file in files:
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            mark = msgspec.json.decode(file.read_bytes(), type=Mark)
            yield file, replace(mark, path=str(folder / mark.path))


def nearest_folder(path: Path) -> Path:
    """The path itself, or the first folder above it that exists."""
    return next(filter(os.path.isdir, (path, *path.parents)))


def _put(file: Path, content: bytes, mode: int) -> None:
    """Atomically write a file in the folder that holds the marker files. Raises OSError."""
    with suppress(FileExistsError):
        file.parent.mkdir()
        file.with_name(".gitignore").write_text("*\n")
    if file.parent.is_symlink():
        return  # a checkout must not direct our writes elsewhere
    with tempfile.NamedTemporaryFile(dir=file.parent, delete=False) as new:
        new.write(content)
        os.fchmod(new.fileno(), mode)
    Path(new.name).replace(file)


# --- the note in a data folder ------------------------------------------------------------------


def has_note(folder: str) -> bool:
    return os.path.lexists(Path(folder, DATA_MARKS, NOTE))


def leave_note(folder: Path, *, is_readable: bool) -> None:
    """Write the notice file which says that a folder's data is in the cluster.

    An unreadable note makes ``tar`` and ``cp -r`` of the folder fail, except for root.
    """
    with suppress(OSError):
        _put(folder / DATA_MARKS / NOTE, _NOTE_TEXT.encode(), 0o644 if is_readable else 0o200)


def remove_note(folder: Path) -> None:
    with suppress(OSError):
        (folder / DATA_MARKS / NOTE).unlink()
        if not any((folder / DATA_MARKS).glob("*.json")):
            shutil.rmtree(folder / DATA_MARKS)


# --- the files of a path ------------------------------------------------------------------------


def files_in(path: str) -> Iterator[Path]:
    """All files and links of a folder, and the folders that cannot be read; or the one file."""
    errors: list[OSError] = []
    for folder, folders, files in os.walk(path, onerror=errors.append):
        folders[:] = sorted(set(folders) - {DATA_MARKS})
        yield from (Path(folder, name) for name in sorted(files))
        yield from filter(os.path.islink, (Path(folder, name) for name in folders))
    yield from filter(os.path.lexists, (Path(error.filename) for error in errors))


def fingerprint(path: str) -> str:
    """A hash that changes with any file, even if an archive brings it back with its old time."""
    digest = hashlib.sha256()
    for file in files_in(path):
        with suppress(OSError):
            status = file.lstat()
            facts = (str(file.relative_to(path)), status.st_size, status.st_ctime_ns)
            digest.update(ascii(facts).encode())
    return digest.hexdigest()
