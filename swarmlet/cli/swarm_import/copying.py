"""Copies a volume or a path from one machine to another, through the client."""

import datetime as dt
import json
import stat
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import.core.data import container_name, is_plain, writers
from swarmlet.cli.swarm_import.core.facts import DataPlace
from swarmlet.cli.swarm_import.helpers import MachineSession
from swarmlet.client.api import Json, quote_segment
from swarmlet.model.volumes.requests import ASIDE_LABEL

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
        return str(volume["Mountpoint"])

    def require_unwritten(self) -> None:
        """Raise CliError if a running container can write to the folder."""
        for container in writers(self.machine.engine("/containers/json"), self.place):
            raise CliError(
                f"the container {container_name(container)} still writes to {self.title}",
                advice="stop it, and run the command again",
            )

    def set_aside(self) -> str:
        """Move the data to a new volume or path, and return its name; "" if there is no data."""
        self.require_unwritten()
        path = self.path({})
        facts = self.machine.call("measure", path=path, size=False)
        if facts["kind"] != "data":
            return ""
        suffix = f"-aside-{dt.datetime.now(dt.UTC):%Y%m%d-%H%M%S}"
        name = (facts["path"] if self.place.is_path else self.place.name) + suffix
        aside = MachineFolder(self.machine, DataPlace(self.place.node_id, name))
        to = aside.path({ASIDE_LABEL: self.place.name})
        self.machine.call("rename", path=path, to=to, keep_folder=not self.place.is_path)
        return name


def _listing(machine: MachineSession, path: str, *, digests: bool) -> dict[str, Json]:
    frames = machine.frames("scan", path=path, digests=digests)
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
    source_path, target_path = source.path(), target.path(labels)
    first, second = (
        machine.call("measure", path=path, size=False).get("identity")
        for machine, path in ((source.machine, source_path), (target.machine, target_path))
    )
    if first and first == second:
        raise CliError(f"{source.title} and {target.title} are the same folder")
    for digests in _FINAL_PASSES if final else (False,):
        with ThreadPoolExecutor(1) as pool:
            pending = pool.submit(_listing, target.machine, target_path, digests=digests)
            listing = _listing(source.machine, source_path, digests=digests)
            write, remove = _changes(listing, pending.result())
        if not listing:
            raise CliError(f"{source.title} is gone")
        if write or remove:
            frames = source.machine.frames("read", path=source_path, entries=write)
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
