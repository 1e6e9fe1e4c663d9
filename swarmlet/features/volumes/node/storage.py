"""A node's volume folders, and the snapshots of volumes that it has received or restored.

A snapshot is written to ``swarmlet-snapshots/NAME/incoming/data``. One rename, to ``NAME/ATTEMPT``,
completes it, and another makes ``data`` the volume. Each method can be repeated after a crash.
"""

import datetime as dt
import json
import math
import os
import re
from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.logs.keeper import LogKeeper
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.agent.volumes.stamps import read_stamp, remove_stamp, write_stamp, wrong_volume
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.attachments import is_detached
from swarmlet.engine.core.volumes import container_name, is_stopped, parse_volume
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.features.volumes.messages import VolumeOutdated
from swarmlet.features.volumes.node import files
from swarmlet.model.json_types import Json
from swarmlet.model.return_points import POINT_FOLDER
from swarmlet.model.volumes.requests import (
    ASIDE_LABEL,
    SNAPSHOTS,
    SUPERSEDED_LABEL,
    VERIFY_LABEL,
    NodeVolume,
)
from swarmlet.runtime import clock, durable
from swarmlet.runtime.clock import SECOND, Instant

INCOMING: Final = "incoming"

#: Below the folder of snapshots: clones, and backups that are being unpacked.
_WORK: Final = ".work"

#: Also there: the copies for points to return to.
_POINTS: Final = ".points"

#: Timeout in seconds for the engine to remove a verification's containers and volumes.
_REMOVAL_TIMEOUT: Final = 600.0

_LAST_INSTANT: Final = 2**63 - 1


class VolumeStorage:
    """The volumes and snapshots of one node. Methods raise SwarmletError or OSError."""

    def __init__(self, engine: Engine, ledger: VolumeLedger) -> None:
        self._ledger = ledger
        self._engine = engine
        self._root: Path | None = None
        self._stamp_lock = trio.Lock()
        self._sweep_lock = trio.Lock()
        self._is_swept = False
        self._work_numbers = count()

    # --- volumes --------------------------------------------------------------------------------

    async def find(self, name: str) -> Path | None:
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

    async def require_stamp(self, names: Collection[str], stamp: int) -> None:
        """Raise VolumeOutdated if a volume is missing, or its version stamp is below ``stamp``."""
        for name in names:
            try:
                actual = await read_stamp(await self.folder(name))
            except NotFound as exc:
                if not stamp:
                    raise  # no data was ever confirmed here, so none is known to be lost
                raise VolumeOutdated(exc.message) from None
            if actual < stamp:
                raise VolumeOutdated(wrong_volume(name, actual))

    async def stamp(self, names: Collection[str], at_least: int) -> int:
        """Raise the version counter stored with each volume. Returns the lowest resulting value.

        Disk errors are ignored. A counter from an earlier cluster may already exceed ``at_least``.
        """
        folders = [await self.folder(name) for name in names]
        async with self._stamp_lock:
            stamp = max(at_least, *[await read_stamp(folder) + 1 for folder in folders])
            with suppress(OSError):  # a full disk must prevent neither a copy nor a backup
                for folder in folders:
                    await write_stamp(folder, stamp)
        return min([await read_stamp(folder) for folder in folders])

    async def labels(self, name: str) -> dict[str, str]:
        return parse_volume(await self._engine.volume(name)).labels

    async def running_users(self, names: Collection[str]) -> list[Json]:
        return [c for c in await self._engine.volume_users(names) if not is_stopped(c)]

    async def writers(self, names: Collection[str], *, running: bool = True) -> list[Json]:
        """The containers that mount one of the volumes, except those that only read."""
        if not names:
            return []
        find = self.running_users if running else self._engine.volume_users
        return [c for c in await find(names) if not _only_reads(c, names)]

    async def require_no_writer(self, names: Collection[str]) -> None:
        """Raise FailedPrecondition if a running container can write to one of the volumes."""
        if containers := await self.writers(names):
            raise _in_use(containers[0])

    async def require_only_tasks(self, names: Collection[str], *, running: bool = False) -> None:
        """Refuse volumes that a plain container can write; with ``running``, only while it runs."""
        for container in await self.writers(names, running=running):
            if not convert.task_id_of(container):
                raise _in_use(container)

    async def remove_containers(
        self, name: str, logs: LogKeeper, *, spare_readers: bool = False
    ) -> bool:
        """Remove the containers of ended tasks from a volume. Returns whether no other is left."""
        containers = await self._engine.volume_users([name])
        # An ended one-off is kept only for its log, and must not hold up a restore or a move.
        ours = (c for c in containers if convert.task_id_of(c) or is_detached(c))
        ended = [c for c in ours if is_stopped(c)]
        for container in containers:
            if container not in ended and not (spare_readers and _only_reads(container, [name])):
                raise _in_use(container)
        for container in ended:
            if task_id := convert.task_id_of(container):
                await logs.archive_before_removal(task_id)
            await self._engine.remove(container["Id"])
        return len(ended) == len(containers)

    async def remove_ended_writers(self, names: Collection[str], logs: LogKeeper) -> None:
        """Remove the containers of ended tasks that wrote to volumes whose data is replaced.

        A later task could take one over, and apply a journal that lies in it to the new data.
        Their anonymous volumes stay: those are in no backup, and are not set aside.
        """
        for container in await self.writers(names, running=False):
            if is_stopped(container) and (task_id := convert.task_id_of(container)):
                await logs.archive_before_removal(task_id)
                await self._engine.remove(container["Id"], keep_volumes=True)

    async def set_aside(self, name: str, at: Instant, *, is_superseded: bool = False) -> str:
        """Move the files of a volume into a new one; returns its name, or "" if there are none.

        Volumes that are set aside together get the same time ``at`` in their names.
        """
        folder = await self.find(name)
        if folder is None or not await _folder_entries(folder):
            return ""
        now = dt.datetime.fromtimestamp(at // SECOND, dt.UTC)
        stem = f"{name}-aside-{now:%Y%m%d-%H%M%S}"
        aside = stem
        numbers = count(2)
        while await self.find(aside):
            aside = f"{stem}-{next(numbers)}"
        marks = {SUPERSEDED_LABEL: name} if is_superseded else {}
        await self._engine.create_volume(aside, {ASIDE_LABEL: name} | marks)
        self._ledger.protected.add(aside)
        await self._ledger.save()  # before it has the data, so that no prune can take that
        await _rename(folder, await self.folder(aside))
        await trio.Path(folder).mkdir()
        return aside

    async def remove_superseded(self, name: str, *, but: str) -> None:
        """Remove what earlier failovers without a loss have set aside, unless it is in use."""
        for volume in map(parse_volume, await self._engine.volumes()):
            is_earlier = volume.labels.get(SUPERSEDED_LABEL) == name and volume.name != but
            # A volume with a stamp has become the data of a service since.
            if is_earlier and not await read_stamp(await self.folder(volume.name)):
                if not await self._engine.volume_users([volume.name]):
                    await self._engine.remove_volume(volume.name)
                    self._ledger.protected.discard(volume.name)

    async def empty(self, name: str) -> None:
        """Remove a volume's files and its stamp."""
        folder = await self.folder(name)
        await remove_stamp(folder)
        await files.remove(*await _folder_entries(folder))

    async def describe(self, name: str, *, sizes: bool) -> list[NodeVolume]:
        """List the volumes and snapshots with a name, or all for ""."""
        found = [(parse_volume(v), Path(v["Mountpoint"])) for v in await self._engine.volumes()]
        found += await self._find_snapshots()
        names = {volume.name for volume, _ in found if name in {"", volume.name}}
        users = await self._engine.volume_users(sorted(names)) if names else []
        # The leader stops tasks, and waits for one-offs. Only plain containers can be in its way.
        plain = [c for c in users if not (convert.task_id_of(c) or convert.is_one_off(c))]
        volumes: list[NodeVolume] = []
        for volume, folder in found:
            # An engine may take the folder of snapshots for a volume. Nobody must remove it as one.
            if volume.name in names and volume.name != SNAPSHOTS:
                volumes.append(await _with_details(volume, folder, plain, sizes=sizes))
        return volumes

    async def _find_snapshots(self) -> list[tuple[NodeVolume, Path]]:
        """One entry for each volume that has snapshots here, with their folder."""
        found = []
        for folder in await _folder_entries(await self.root()):
            entries = await _folder_entries(folder)
            # A snapshot that was installed has no ``data`` any more, and is no copy.
            paths = [p for p in entries if await trio.Path(p, "data").is_dir()]
            is_own_folder = folder.name.startswith(".")  # work folders, and restic's cache
            if paths and not is_own_folder:
                times = await _completion_times(paths)
                received_at = await last_write(await self.log_folder(folder.name) / "log")
                if times:  # a database's copy has the commits that were received since, too
                    times[max(times)] = max(times[max(times)], received_at)
                volume = NodeVolume(
                    name=folder.name, is_snapshot=True, snapshots=times, has_log=bool(received_at)
                )
                found.append((volume, folder))
        return found

    # --- snapshots ------------------------------------------------------------------------------

    async def root(self) -> Path:
        """The folder of all snapshots. It is on the file system of the volumes, for renames."""
        if self._root is None:
            volumes = trio.Path((await self._engine.info())["DockerRootDir"], "volumes")
            is_apart = await volumes.is_mount() or await volumes.is_symlink()
            self._root = Path(volumes if is_apart else volumes.parent) / SNAPSHOTS
        return self._root

    async def data(self, name: str, snapshot: int | str = INCOMING) -> Path:
        return await self.root() / name / str(snapshot) / "data"

    async def snapshot_numbers(self, name: str) -> list[int]:
        entries = await _folder_entries(await self.root() / name)
        return sorted(int(path.name) for path in entries if path.name.isdecimal())

    async def log_folder(self, name: str) -> Path:
        """The folder that receives the write-ahead log for this node's copy of a database."""
        return await self.root() / ".logs" / name

    async def point_folder(self, folder: str) -> Path:
        """The folder of a point to return to, with a subfolder for each of its volumes."""
        if not re.fullmatch(POINT_FOLDER, folder):
            raise FailedPrecondition("that is no folder of a point")
        return await self.root() / _POINTS / folder

    async def remove_point(self, point: str) -> None:
        """Remove what all tries to take a point have copied."""
        folders = await _folder_entries(await self.root() / _POINTS)
        await files.remove(*(each for each in folders if each.name.partition(".")[0] == point))

    async def restic_cache(self) -> Path:
        """Where restic keeps the indexes of repositories."""
        return await self.root() / ".restic-cache"

    async def prune(
        self, name: str, keep: Collection[int | str] = (), *, before: float = math.inf
    ) -> None:
        """Remove a volume's snapshots, except ``keep`` and those numbered ``before`` or higher."""
        folder = await self.root() / name
        kept = set(map(str, keep))
        paths = (path for path in await _folder_entries(folder) if path.name not in kept)
        await files.remove(*(p for p in paths if not p.name.isdecimal() or int(p.name) < before))
        with suppress(OSError):
            await trio.Path(folder).rmdir()

    async def begin(self, name: str, basis: Collection[int] = ()) -> str:
        """Create the folder that receives a snapshot, hard-linking the newest one of ``basis``.

        Returns that snapshot's number, INCOMING if the folder existed, or "" if it is empty.
        """
        incoming = await self.data(name)
        if await trio.Path(incoming).exists():
            return INCOMING
        await trio.Path(await self.root()).mkdir(mode=0o700, exist_ok=True)
        await trio.Path(incoming.parent).mkdir(parents=True, exist_ok=True)
        for snapshot in sorted(basis, reverse=True):
            source = await self.data(name, snapshot)
            if await trio.Path(source).exists():
                await files.run("cp", "--archive", "--link", source, incoming)
                return str(snapshot)
        await trio.Path(incoming).mkdir()
        return ""

    async def discard(self, name: str) -> None:
        """Remove the incoming snapshot."""
        await files.remove((await self.data(name)).parent)

    async def seal(self, name: str, snapshot: int, labels: Mapping[str, str]) -> None:
        """Complete the incoming snapshot. It is on the disk when this returns."""
        await self._seal((await self.data(name)).parent, name, snapshot, labels)

    async def adopt_snapshot(self, name: str, snapshot: int, folder: Path) -> None:
        """Turn a folder into a complete snapshot. It must be the only entry of its parent."""
        await trio.Path(folder).rename(folder.with_name("data"))
        await self._seal(folder.parent, name, snapshot, {})

    async def _seal(
        self, source: Path, name: str, snapshot: int, labels: Mapping[str, str]
    ) -> None:
        await trio.Path(source, "labels.json").write_text(json.dumps(labels))
        await files.flush(source)
        target = (await self.data(name, snapshot)).parent
        await trio.Path(target.parent).mkdir(exist_ok=True)
        await _rename(source, target)

    async def install(
        self, names: Collection[str], snapshot: int, labels: Mapping[str, dict[str, str]]
    ) -> list[str]:
        """Replace volumes by a snapshot. Returns the new volumes that keep their old data.

        A container that reads a volume goes on with the old data until it starts again.
        """
        await self.require_no_writer(names)
        sources = {name: await self.data(name, snapshot) for name in names}
        # All are checked first, so that no volume is replaced if another one cannot be. The file
        # ``installed`` tells a repeated request from a snapshot that was lost.
        for name, source in sources.items():
            done = trio.Path(source.with_name("installed"))
            if not await trio.Path(source).exists() and not await done.exists():
                raise NotFound(f"the snapshot of volume {name} is missing")
        asides: list[str] = []
        now = clock.wall_clock()
        for name, source in sources.items():
            if await trio.Path(source).exists():
                asides.append(await self.set_aside(name, now))
                own = json.loads(await trio.Path(source.with_name("labels.json")).read_text())
                if await self.find(name) is None:
                    await self._engine.create_volume(name, own or labels.get(name, {}))
                await trio.Path(source.with_name("installed")).touch()
                await _rename(source, Path((await self._engine.volume(name))["Mountpoint"]))
            await self.folder(name)
            await self.prune(name, [snapshot])  # the others share files with the volume
        return list(filter(None, asides))

    # --- temporary folders and volumes ----------------------------------------------------------

    async def sweep(self) -> None:
        """Remove the work folders and temporary volumes left by an earlier daemon. Runs once."""
        async with self._sweep_lock:
            if not self._is_swept:
                volumes = map(parse_volume, await self._engine.volumes())
                await self._remove_temporary([v.name for v in volumes if VERIFY_LABEL in v.labels])
                await files.remove(*await _folder_entries(await self.root() / _WORK))
                self._is_swept = True

    @asynccontextmanager
    async def work_folder(self) -> AsyncGenerator[Path]:
        """An empty folder on the file system of the volumes."""
        await self.sweep()
        await trio.Path(await self.root()).mkdir(mode=0o700, exist_ok=True)
        folder = await self.root() / _WORK / str(next(self._work_numbers))
        try:
            await trio.Path(folder).mkdir(parents=True)
            yield folder
        finally:
            with trio.CancelScope(shield=True):  # it may have filled the disk
                await files.remove(folder)

    @asynccontextmanager
    async def temporary_volumes(
        self, folders: Mapping[str, Path], attempt: int
    ) -> AsyncGenerator[dict[str, str]]:
        """Yield a temporary volume for each folder. They are removed with their containers."""
        names = {name: f"swarmlet-verify-{attempt}-{name}" for name in folders}
        await self.sweep()
        try:
            for name, temporary in names.items():
                with trio.CancelScope(shield=True):  # else it could appear after its removal
                    await self._engine.create_volume(temporary, {VERIFY_LABEL: name})
                await _rename(folders[name], await self.folder(temporary))
            yield names
        finally:
            with trio.move_on_after(_REMOVAL_TIMEOUT, shield=True):
                await self._remove_temporary(names.values())

    async def adopt_volume(self, name: str, folder: Path, labels: dict[str, str]) -> None:
        """Turn a folder into a new volume. It is on the disk when this returns."""
        await files.flush(folder)
        await self._engine.create_volume(name, labels)
        await _rename(folder, await self.folder(name))

    async def _remove_temporary(self, names: Collection[str]) -> None:
        for name in names:
            for container in await self._engine.volume_users([name]):
                await self._engine.remove(container["Id"])
            await self._engine.remove_volume(name)


def _only_reads(container: Json, names: Collection[str]) -> bool:
    """Whether a container is known to be harmless: the engine lists its mount, as read-only."""
    is_listed = any(mount.get("Name") in names for mount in container.get("Mounts") or ())
    return is_listed and not convert.can_write(container, names)


def _writing_containers(containers: list[Json], name: str) -> dict[str, bool]:
    return {
        container_name(container): not is_stopped(container)
        for container in containers
        if convert.can_write(container, [name])
    }


def _in_use(container: Json) -> FailedPrecondition:
    return FailedPrecondition(f"container {container_name(container)} uses the volume")


async def _folder_entries(folder: Path) -> list[Path]:
    try:
        return await trio.to_thread.run_sync(lambda: list(folder.iterdir()))
    except (FileNotFoundError, NotADirectoryError):
        return []


def _is_empty(folder: Path) -> bool:
    with suppress(OSError), os.scandir(folder) as entries:
        return not any(entries)
    return False


async def _completion_times(snapshots: list[Path]) -> dict[int, Instant]:
    times: dict[int, Instant] = {}
    for path in (path for path in snapshots if path.name.isdecimal()):
        with suppress(FileNotFoundError):
            status = await trio.Path(path, "labels.json").stat()
            times[int(path.name)] = Instant(status.st_mtime_ns)
    return times


async def last_write(folder: Path) -> Instant:
    """When a file in a folder was last written to; 0 if none has any content."""
    times = [0]
    for path in await _folder_entries(folder):
        with suppress(FileNotFoundError):
            status = await trio.Path(path).lstat()
            times.append(min(status.st_mtime_ns, _LAST_INSTANT) if status.st_size else 0)
    return Instant(max(times))


async def _rename(source: Path, target: Path) -> None:
    """Rename a folder durably. The kernel refuses a target that holds anything."""

    def rename() -> None:
        source.rename(target)
        for folder in (target.parent, target.parent.parent, source.parent):
            durable.sync_directory(folder)

    await trio.to_thread.run_sync(rename)


async def _with_details(
    volume: NodeVolume, folder: Path, plain_containers: list[Json], *, sizes: bool
) -> NodeVolume:
    """Add to a listed volume its size, its version stamp and the containers that write it."""
    if volume.storage:
        return volume  # its folder may be a remote mount, which is slow or hangs
    if sizes:
        volume = await _measure(volume, folder)
    if volume.is_snapshot:
        return volume
    stamp = await read_stamp(folder)
    # Also without ``sizes``: the leader must not take a reader's empty volume for the data.
    if await trio.to_thread.run_sync(_is_empty, folder):
        volume = replace(volume, size=0)
    return replace(volume, stamp=stamp, writers=_writing_containers(plain_containers, volume.name))


async def _measure(volume: NodeVolume, folder: Path) -> NodeVolume:
    scan = await files.scan(folder)
    modified_at = Instant(min(scan.modified_at, _LAST_INSTANT))
    return replace(volume, size=scan.changed_size, modified_at=modified_at)
