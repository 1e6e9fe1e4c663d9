"""The engine's volumes, and the snapshots beside them.

``swarmlet-snapshots/NAME/incoming/data`` is being written. A rename to ``NAME/ATTEMPT`` completes
it, and a rename of ``data`` installs it. Each method can be repeated after a crash at any point.
"""

import datetime as dt
import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, Final

import trio
from msgspec.structs import replace

from swarmlet import clock, durable
from swarmlet.agent.volumes import files
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.clock import SECOND, Instant
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.volumes import parse_volume
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.model.volume_requests import ASIDE_LABEL, SNAPSHOTS, NodeVolume

Json = Any

INCOMING: Final = "incoming"

_STOPPED: Final = frozenset({"created", "exited", "dead", "stopped"})
_LAST_INSTANT: Final = 2**63 - 1


class VolumeStorage:
    """The volumes and snapshots of one node. Methods raise SwarmletError or OSError."""

    def __init__(self, engine: Engine, ledger: VolumeLedger) -> None:
        self._ledger = ledger
        self._engine = engine
        self._root: Path | None = None

    # --- volumes --------------------------------------------------------------------------------

    async def find(self, name: str) -> Path | None:
        """The folder of a volume, if the engine has that."""
        try:
            volume = await self._engine.volume(name)
        except NotFound:
            return None
        if storage := parse_volume(volume).storage:
            raise FailedPrecondition(f"volume {name} is no plain local volume there ({storage})")
        return Path(volume["Mountpoint"])

    async def folder(self, name: str) -> Path:
        """The folder of a volume that must exist."""
        folder = await self.find(name)
        if folder is None or not await trio.Path(folder).is_dir():
            raise NotFound(f"volume {name} is missing on its node")
        return folder

    async def labels(self, name: str) -> dict[str, str]:
        """The labels of a volume."""
        return parse_volume(await self._engine.volume(name)).labels

    async def require_unused(self, names: Collection[str]) -> None:
        """Raise FailedPrecondition if a container runs on one of the volumes."""
        for container in await self._engine.volume_users(names):
            if container["State"] not in _STOPPED:
                raise _in_use(container)

    async def require_only_tasks(self, names: Collection[str]) -> None:
        """Raise FailedPrecondition if a plain container uses a volume: it would stay behind."""
        for container in await self._engine.volume_users(names):
            if not convert.task_id_of(container):
                raise _in_use(container)

    async def remove_containers(self, name: str) -> None:
        """Remove the containers of ended tasks, which would keep a volume from being removed."""
        containers = await self._engine.volume_users([name])
        for container in containers:
            if container["State"] not in _STOPPED or not convert.task_id_of(container):
                raise _in_use(container)
        for container in containers:
            await self._engine.remove(container["Id"])

    async def set_aside(self, name: str) -> str:
        """Move the files of a volume into a new one; returns its name, or "" if there are none."""
        folder = await self.find(name)
        if folder is None or not await _entries(folder):
            return ""
        now = dt.datetime.fromtimestamp(clock.wall_clock() // SECOND, dt.UTC)
        stem = f"{name}-aside-{now:%Y%m%d-%H%M%S}"
        aside, numbers = stem, count(2)
        while await self.find(aside):
            aside = f"{stem}-{next(numbers)}"
        await self._engine.create_volume(aside, {ASIDE_LABEL: name})
        self._ledger.protected.add(aside)
        await self._ledger.save()
        await _rename(folder, await self.folder(aside))
        await trio.Path(folder).mkdir()
        return aside

    async def describe(self, name: str, *, sizes: bool) -> list[NodeVolume]:
        """The volumes and snapshots of one name, or of all ("")."""
        found = [(parse_volume(v), Path(v["Mountpoint"])) for v in await self._engine.volumes()]
        for folder in await _entries(await self.root()):
            paths = [p for p in await _entries(folder) if await trio.Path(p, "data").is_dir()]
            if paths and not folder.name.startswith("."):
                times = await _completion_times(paths)
                volume = NodeVolume(name=folder.name, is_snapshot=True, snapshots=times)
                found.append((volume, folder))
        volumes: list[NodeVolume] = []
        for volume, folder in found:
            if name in {"", volume.name} and volume.name != SNAPSHOTS:
                is_measured = sizes and not volume.storage
                volumes.append(await _measure(volume, folder) if is_measured else volume)
        return volumes

    # --- snapshots ------------------------------------------------------------------------------

    async def root(self) -> Path:
        """The folder of all snapshots. It is on the file system of the volumes, for renames."""
        if self._root is None:
            volumes = trio.Path((await self._engine.info())["DockerRootDir"], "volumes")
            is_apart = await volumes.is_mount() or await volumes.is_symlink()
            self._root = Path(volumes if is_apart else volumes.parent) / SNAPSHOTS
        return self._root

    async def data(self, name: str, snapshot: int | str = INCOMING) -> Path:
        """Where the files of a snapshot are."""
        return await self.root() / name / str(snapshot) / "data"

    async def prune(self, name: str, keep: Collection[int | str] = ()) -> None:
        """Remove all other snapshots of a volume."""
        folder, kept = await self.root() / name, set(map(str, keep))
        await files.remove(*(path for path in await _entries(folder) if path.name not in kept))
        with suppress(OSError):
            await trio.Path(folder).rmdir()

    async def begin(self, name: str, basis: Collection[int] = ()) -> str:
        """Make the incoming snapshot, of hard links into the newest in ``basis``.

        Returns what its files come from: a snapshot, INCOMING if it was there, or "".
        """
        incoming = await self.data(name)
        if await trio.Path(incoming).exists():
            return INCOMING
        await trio.Path(await self.root()).mkdir(mode=0o700, exist_ok=True)
        await trio.Path(incoming.parent).mkdir(parents=True, exist_ok=True)
        for snapshot in sorted(basis, reverse=True):
            if await trio.Path(source := await self.data(name, snapshot)).exists():
                await files.run("cp", "--archive", "--link", source, incoming)
                return str(snapshot)
        await trio.Path(incoming).mkdir()
        return ""

    async def discard(self, name: str) -> None:
        """Remove the incoming snapshot."""
        await files.remove((await self.data(name)).parent)

    async def seal(self, name: str, snapshot: int, labels: Mapping[str, str]) -> None:
        """Complete the incoming snapshot. It is on the disk when this returns."""
        incoming = (await self.data(name)).parent
        await trio.Path(incoming, "labels.json").write_text(json.dumps(labels))
        await files.flush(incoming)
        await _rename(incoming, incoming.with_name(str(snapshot)))

    async def install(
        self, names: Collection[str], snapshot: int, labels: Mapping[str, dict[str, str]]
    ) -> list[str]:
        """Turn a snapshot into the volumes; returns the names of what was set aside."""
        await self.require_unused(names)
        sources = {name: await self.data(name, snapshot) for name in names}
        for name, source in sources.items():
            done = trio.Path(source.with_name("installed"))
            if not await trio.Path(source).exists() and not await done.exists():
                raise NotFound(f"the snapshot of volume {name} is missing")
        asides: list[str] = []
        for name, source in sources.items():
            if await trio.Path(source).exists():
                asides.append(await self.set_aside(name))
                own = json.loads(await trio.Path(source.with_name("labels.json")).read_text())
                if await self.find(name) is None:
                    await self._engine.create_volume(name, own or labels.get(name, {}))
                await trio.Path(source.with_name("installed")).touch()
                await _rename(source, Path((await self._engine.volume(name))["Mountpoint"]))
            await self.folder(name)
            await self.prune(name, [snapshot])  # the others share files with the volume
        return list(filter(None, asides))


def _in_use(container: Json) -> FailedPrecondition:
    return FailedPrecondition(f"container {container['Names'][0].lstrip('/')} uses the volume")


async def _entries(folder: Path) -> list[Path]:
    try:
        return await trio.to_thread.run_sync(lambda: list(folder.iterdir()))
    except (FileNotFoundError, NotADirectoryError):
        return []


async def _completion_times(snapshots: list[Path]) -> dict[int, Instant]:
    times: dict[int, Instant] = {}
    for path in (path for path in snapshots if path.name.isdecimal()):
        with suppress(FileNotFoundError):
            status = await trio.Path(path, "labels.json").stat()
            times[int(path.name)] = Instant(status.st_mtime_ns)
    return times


async def _rename(source: Path, target: Path) -> None:
    """Rename a folder durably. The kernel refuses a target that holds anything."""

    def rename() -> None:
        source.rename(target)
        for folder in (target.parent, target.parent.parent, source.parent):
            durable.sync_directory(folder)

    await trio.to_thread.run_sync(rename)


async def _measure(volume: NodeVolume, folder: Path) -> NodeVolume:
    scan = await files.scan(folder)
    modified_at = Instant(min(scan.modified_at, _LAST_INSTANT))
    return replace(volume, size=scan.changed_size, modified_at=modified_at)
