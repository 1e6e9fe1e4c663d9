"""Fetches the paths of a project's machine that its files refer to, each when it is needed."""

import json
import os
import posixpath
import stat
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from swarmlet.cli.errors import BadValue, CliError
from swarmlet.cli.stacks import packing
from swarmlet.cli.swarm_import.copying import listing_of
from swarmlet.cli.swarm_import.helpers import MachineSession
from swarmlet.model.file_archives import MAX_UNPACKED
from swarmlet.model.json_types import Json
from swarmlet.model.system_paths import is_within

#: The size in bytes from which a file is fetched only as an empty one: nothing reads it.
_TOO_LARGE: Final = MAX_UNPACKED + 1


class ProjectPaths:
    """Copies of a machine's paths in the folder ``scratch`` of this one.

    With ``is_local``, the project's files are on this machine, and only what containers mount is
    fetched.
    """

    def __init__(self, machine: MachineSession, scratch: Path, *, is_local: bool) -> None:
        self._machine = machine
        self._scratch = scratch
        self._is_local = is_local
        self._copies: dict[str, Path] = {}
        self._count = 0
        #: The machine's path for each mounted path of the files, where a container tells it.
        self.sources: dict[str, str] = {}
        #: The mounted paths that are data. Of a folder, only that it is one is fetched.
        self.data: set[str] = set()

    def source_of(self, path: str) -> str:
        """Translate a path in the Compose files to the project's machine; "" if it is local."""
        return self.sources.get(path, "" if self._is_local else path)

    def locate(self, path: str) -> str:
        """Return a local path for a path in the project's files, and fetch a copy if needed."""
        path = posixpath.normpath(path)
        if path not in self._copies:
            self._copies[path] = self._fetch(path) if self.source_of(path) else Path(path)
        return str(self._copies[path])

    def top_of(self, path: str) -> Json:
        """The mode, owner and time of a path, without its content; None if it is missing."""
        return self._machine.call("status", path=self.source_of(path))

    def is_data(self, path: str, *, is_written: bool, owner: int, created: float) -> bool:
        """Whether a mounted path is copied into a volume once, and not sent with each deployment.

        The project's folder belongs to ``owner``, and its first container is from ``created``.
        Whatever a service may have written is data: a later deployment from an outdated copy of
        the project would otherwise replace it.
        """
        top = self.top_of(path) if self.source_of(path) else None
        if top is None:
            return False
        if is_written and (stat.S_ISDIR(top["mode"]) or top["mtime"] / 1e9 > created):
            return True
        entries = self._entries(path)
        if _size(entries) > MAX_UNPACKED:
            return True
        # Another copy of the project lacks the owner by which a program reads its private key.
        if any(_is_private(entry, but_for={0, owner}) for entry in entries.values()):
            return True
        copy = self.locate(path)
        if is_written and b"\0" in Path(copy).read_bytes():
            return True  # a database in one file
        try:
            packing.pack_path(copy, (), is_placed=is_written)
        except BadValue:
            return True
        return False

    def _entries(self, path: str) -> dict[str, Json]:
        """List a path on the project's machine, without the contents of its data folders."""
        inner = [data for data in self.data if is_within(data, path)]
        without = ["" if data == path else posixpath.relpath(data, path) for data in inner]
        return listing_of(self._machine, self.source_of(path), digests=False, without=without)

    def _fetch(self, path: str) -> Path:
        self._count += 1
        copy = self._scratch / str(self._count) / (posixpath.basename(path) or "root")
        copy.parent.mkdir()
        entries = self._entries(path)
        # The other names of a file with hard links become files of their own.
        entries = {name: entries.get(each.get("link"), each) for name, each in entries.items()}
        if _size(entries) > MAX_UNPACKED:
            entries = {"": entries[""]}
        wanted = {name: e for name, e in entries.items() if 0 < e.get("size", 0) < _TOO_LARGE}
        try:
            _create(copy, entries)
            frames = self._machine.frames("read", path=self.source_of(path), entries=wanted)
            for name, entry in map(json.loads, frames):
                _fill(copy / name, entry["size"], frames)
            _finish(copy, entries)
        except OSError as error:
            raise CliError(
                f"cannot fetch {path} from {self._machine.title}", why=error.strerror or str(error)
            ) from error
        return copy


def _size(entries: Mapping[str, Json]) -> int:
    return sum(entry.get("size", 0) for entry in entries.values())


def _is_private(entry: Json, *, but_for: Collection[int]) -> bool:
    if "mode" not in entry or entry["mode"] & stat.S_IROTH:
        return False
    user, group = entry["owner"]
    is_for_group = entry["mode"] & stat.S_IRGRP and group not in but_for
    return user not in but_for or bool(is_for_group)


def _create(root: Path, entries: Mapping[str, Json]) -> None:
    """Create the folders and the empty files. Links come later, so that no write follows one."""
    for name, entry in entries.items():
        if name.startswith("/") or ".." in PurePosixPath(name).parts:
            raise OSError(f"the name {name} leads out of the folder")
        if stat.S_ISDIR(entry["mode"]):
            (root / name).mkdir()
        elif stat.S_ISREG(entry["mode"]):
            (root / name).touch(exist_ok=False)


def _fill(file: Path, size: int, frames: Iterator[bytes]) -> None:
    with file.open("wb") as stream:
        for frame in iter(frames.__next__, b"."):
            stream.seek(int.from_bytes(frame[:8], "big"))
            stream.write(frame[8:])
        stream.truncate(size)


def _finish(root: Path, entries: Mapping[str, Json]) -> None:
    for name, entry in reversed(list(entries.items())):
        if "target" in entry:
            os.symlink(entry["target"], root / name)  # noqa: PTH211 - a Path would tidy the text
        elif "device" not in entry:
            (root / name).chmod(stat.S_IMODE(entry["mode"]))
