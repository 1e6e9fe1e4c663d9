"""Copies volumes and paths between machines, through the client, in either direction."""

import json
import stat
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import.core.data import container_name, is_plain, writers
from swarmlet.cli.swarm_import.core.facts import DataPlace
from swarmlet.cli.swarm_import.helpers import MachineSession
from swarmlet.cli.swarm_import.survey import MachineSides
from swarmlet.client.api import quote_segment
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import format_bytes
from swarmlet.model.system_paths import is_within
from swarmlet.model.volumes.requests import ASIDE_LABEL
from swarmlet.runtime.clock import utc_now

#: Whether each pass of a final copy compares contents. One of those must find no difference.
_FINAL_PASSES: Final = (False, True, True)


class MachineFolder(NamedTuple):
    machine: MachineSession
    place: DataPlace

    @property
    def title(self) -> str:
        return f"{self.place.title} on {self.machine.title}"

    def path(self, labels: Mapping[str, str] | None = None) -> str:
        """The folder's path. With ``labels``, a missing volume is created. Raises CliError."""
        if self.place.is_path:
            return self.place.name
        volume = self.machine.engine(f"/volumes/{quote_segment(self.place.name)}")
        if volume is None and labels is not None:
            body = {"Name": self.place.name, "Labels": labels}
            volume = self.machine.engine("/volumes/create", body)
        if volume is None or not is_plain(volume):
            raise CliError(f"{self.title} is missing, or is no folder of the engine")
        return str(PurePosixPath(volume["Mountpoint"], self.place.file))

    def measure(self, labels: Mapping[str, str] | None = None, *, size: bool = False) -> Json:
        is_volume = not self.place.is_path
        return self.machine.call("measure", path=self.path(labels), size=size, is_volume=is_volume)

    def has_data(self) -> bool:
        """Whether this volume or path has files on the machine's own disk.

        Raises CliError if that cannot be determined.
        """
        if not self.place.is_path:
            volume = self.machine.engine(f"/volumes/{quote_segment(self.place.name)}")
            if volume is None or not is_plain(volume):
                return False
        return bool(self.measure()["kind"] == "data")

    def require_unwritten(self, will_stop: Callable[[Json], bool] = lambda _: False) -> None:
        """Raise CliError if a running container can write to the folder."""
        for container in writers(self.machine.engine("/containers/json"), self.place):
            if not will_stop(container):
                raise CliError(
                    f"the container {container_name(container)} still writes to {self.title}",
                    advice="stop it, and run the command again",
                )

    def require_room(self, size: int, labels: Mapping[str, str]) -> None:
        """Raise CliError unless ``size`` bytes fit in place of the folder's content."""
        facts = self.measure(labels, size=True)
        if size > (room := facts["free"] + facts["size"]):
            raise CliError(
                f"{self.title} needs {format_bytes(size)}, and has room for {format_bytes(room)}",
                advice="make room there, or move the former data to another disk",
            )

    def beside(self, name: str) -> "MachineFolder":
        return MachineFolder(self.machine, DataPlace(self.place.node_id, name, self.place.file))


class FolderCopy(NamedTuple):
    source: MachineFolder
    target: MachineFolder
    #: The labels of a target that is a missing volume.
    labels: Mapping[str, str]


def _set_aside(sides: MachineSides, copy: FolderCopy, *, is_rescue: bool) -> None:
    """Back up the target's data beside it. It is copied, since a mount point cannot be renamed."""
    record, folder, place, name = sides.store.record, copy.target, copy.target.place, ""
    folder.require_unwritten()
    facts = folder.measure(copy.labels, size=True)
    suffix = f"-aside-{utc_now():%Y%m%d-%H%M%S}"
    if is_rescue and facts["size"] > folder.beside(facts["path"] + suffix).measure()["free"]:
        sides.app.warn(f"there is no room to keep the former data of {folder.title}")
        record.copies_back = True
    elif facts["kind"] == "data":
        new_name = (facts["path"] if place.is_path else place.name) + suffix
        name = record.asides[place.key] = record.asides.get(place.key) or new_name
        sides.store.save()  # after an interruption, the same copy is made again
        folder.beside(name).require_room(facts["size"], {ASIDE_LABEL: place.name})
        folder.machine.call("mirror", path=facts["path"], to=folder.beside(name).path())
    record.asides[place.key] = name
    record.written.remove(place)
    sides.store.save()


def _outermost(copies: Sequence[FolderCopy]) -> list[FolderCopy]:
    """The copies without those that are part of another, such as /srv/db beside /srv."""
    paths = [(c.source.measure()["path"], c.target.measure(c.labels)["path"]) for c in copies]
    kept: dict[tuple[str, ...], FolderCopy] = {}
    for (source, target), copy in sorted(zip(paths, copies, strict=True), key=lambda pair: pair[0]):
        nodes = copy.source.place.node_id, copy.target.place.node_id
        if not any(
            nodes == key[2:] and is_within(source, key[0]) and is_within(target, key[1])
            for key in kept
        ):
            kept[source, target, *nodes] = copy
    return list(kept.values())


def copy_all(
    sides: MachineSides, copies: Sequence[FolderCopy], *, final: bool, is_rescue: bool = False
) -> None:
    """Copy the data while the services run, or once stopped if ``final``. Old data is backed up.

    ``is_rescue`` (the undo of a failed import) goes on even if there is no room for that backup.
    """
    if not copies:
        return
    app, record, count = sides.app, sides.store.record, 0
    app.note("copying the last changes" if final else "copying the data while the services run")
    for copy in _outermost(copies):
        if not final:
            copy.target.require_room(copy.source.measure(size=True)["size"], copy.labels)
        if copy.target.place in record.written:
            _set_aside(sides, copy, is_rescue=is_rescue)
        count += copy_folder(*copy, final=final)
    if final:
        app.note(f"files and folders that were compared byte by byte: {count}")
    elif kept := list(filter(None, (record.asides.get(c.target.place.key) for c in copies))):
        app.note(f"the former data is kept as {', '.join(kept)}")


def listing_of(
    machine: MachineSession, path: str, *, digests: bool, without: Sequence[str] = ()
) -> dict[str, Json]:
    frames = machine.frames("scan", path=path, digests=digests, without=without)
    return {name: entry for frame in frames for name, entry in json.loads(frame).items()}


def _changes(
    source: Mapping[str, Json], target: Mapping[str, Json]
) -> tuple[dict[str, Json], list[str]]:
    """The entries to write, in the source's order, and the names to remove; none if equal."""
    changed = {name for name, entry in source.items() if target.get(name) != entry}
    remove = sorted(target.keys() - source.keys(), reverse=True)
    if not (changed or remove):
        return {}, []
    # Any change alters the time of its folder, and a file that is written anew loses its links.
    write = {
        name: entry
        for name, entry in source.items()
        if name in changed or stat.S_ISDIR(entry.get("mode", 0)) or entry.get("link") in changed
    }
    return write, remove


def copy_folder(
    source: MachineFolder, target: MachineFolder, labels: Mapping[str, str], *, final: bool
) -> int:
    """Make the target equal to the source, and return the number of entries.

    A ``final`` copy needs both sides without writers. It compares every byte, and syncs the disk.
    """
    target.require_unwritten()
    if final:
        source.require_unwritten()
    first, second = source.measure(), target.measure(labels)
    source_path, target_path = first["path"], second["path"]
    if "identity" in first and first["identity"] == second.get("identity"):
        raise CliError(f"{source.title} and {target.title} are the same folder")
    for digests in _FINAL_PASSES if final else (False,):
        with ThreadPoolExecutor(1) as pool:
            pending = pool.submit(listing_of, target.machine, target_path, digests=digests)
            listing = listing_of(source.machine, source_path, digests=digests)
            write, remove = _changes(listing, pending.result())
        if not listing:
            raise CliError(f"{source.title} is gone")
        if write or remove or not final:  # the first copy also finds a read-only disk
            entries = write or {"": listing[""]}
            frames = source.machine.frames("read", path=source_path, entries=entries)
            target.machine.call("write", frames, path=target_path, remove=remove)
        if not final:
            return len(listing)
        if digests and not (write or remove):
            source.require_unwritten()
            target.machine.call("flush")
            return len(listing)
    raise CliError(
        f"the copy of {source.title} differs from it",
        why="a program still changes the files, or the other file system cannot store all of them",
    )
