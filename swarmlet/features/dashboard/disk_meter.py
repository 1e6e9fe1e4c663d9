"""Measures on request what fills this node's disks, in bounded time and in one thread.

It reads the folders itself, because an engine's own ``/system/df`` has no time limit, knows no
logs, and does not say on which file system anything is.
"""

import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.engine.folders import data_folders, writable_layer
from swarmlet.errors import NotFound, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.dashboard.core import disk_places
from swarmlet.features.dashboard.core.disk_places import DiskPlace
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.host import probe
from swarmlet.model.disks import DiskOwner, NodeDisk, NodeDisks, OwnerKind
from swarmlet.model.json_types import Json
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.runtime import checkpoints
from swarmlet.runtime.folder_sizes import FolderCounter, FolderSize
from swarmlet.runtime.mount_table import MountPoint, mount_of, parse_mounts
from swarmlet.runtime.pacing import run_paced

#: Seconds for the engine's lists, for its sizes of containers, and for reading folders.
LIST_TIMEOUT: Final = 5.0
SIZES_TIMEOUT: Final = 10.0
COUNT_TIMEOUT: Final = 20.0

MOUNTINFO: Final = Path("/proc/self/mountinfo")
JOURNAL: Final = Path("/var/log/journal")

#: Their entries are named one by one, like those at the top of a file system.
_MIXED_FOLDERS: Final = (Path("/var"), Path("/var/lib"))


class OwnersQuery(msgspec.Struct, frozen=True, kw_only=True):
    #: Also name the folders that belong neither to the cluster nor to its engine.
    others: bool = False


DISK_OWNERS: Final = NodeMethod[OwnersQuery, NodeDisks]("disk-owners", OwnersQuery, NodeDisks)


class _Inventory(msgspec.Struct):
    """The containers, volumes, logs and folders of this node whose disk usage is measured."""

    state: Path
    #: The file of each kept log, and its service.
    kept_logs: list[tuple[Path, str]]
    info: Json = None
    containers: list[Json] = []
    container_sizes: dict[str, int] = {}
    #: The folder with the own files of each container, if its engine names one.
    layers: dict[str, str] = {}
    volumes: list[Json] = []
    copies: Path | None = None
    backup_cache: Path | None = None
    warnings: list[str] = []


class DiskMeter(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._disk_thread = trio.CapacityLimiter(1)  # a disk that hangs holds only one thread
        context.nodes.handle(DISK_OWNERS, self._measure)

    async def _measure(self, query: OwnersQuery, _caller: str) -> NodeDisks:
        archive = self._context.agent.log_keeper.archive
        kept_logs = [(archive.path(i), log.origin.service_name) for i, log in archive.logs.items()]
        inventory = _Inventory(self._context.directory, kept_logs)
        await self._ask_engine(inventory)
        measure = partial(_measure_disks, inventory, others=query.others)
        disks = await trio.to_thread.run_sync(
            run_paced, measure, abandon_on_cancel=True, limiter=self._disk_thread
        )
        return NodeDisks(disks=tuple(disks), warnings=tuple(inventory.warnings))

    async def _ask_engine(self, inventory: _Inventory) -> None:
        """Add the engine's data to the inventory, or a warning if the engine does not answer.

        A full disk may well have stopped it.
        """
        engine = self._context.engine
        storage = VolumeStorage(engine, self._context.agent.volume_ledger)
        try:
            with trio.fail_after(LIST_TIMEOUT):
                inventory.copies = await storage.root()
                inventory.backup_cache = await storage.restic_cache()
                inventory.containers = await engine.containers()
                inventory.volumes = await engine.volumes()
                # Last: without the lists, all in the engine's folder would pass for images.
                inventory.info = await engine.info()
        except (SwarmletError, trio.TooSlowError):
            inventory.warnings.append("its engine does not answer, so its data has no names")
            return
        try:
            with trio.fail_after(SIZES_TIMEOUT):
                inventory.container_sizes = await engine.container_sizes()
                await self._find_layers(inventory)
        except (SwarmletError, trio.TooSlowError):
            inventory.warnings.append(
                "its engine has not measured the files in containers, so they count as images"
            )

    async def _find_layers(self, inventory: _Inventory) -> None:
        """On a disk that runs out of inodes, the engine's sizes do not show who has the files."""

        def has_few_inodes() -> bool:
            disks = probe.disk_space(data_folders(inventory.info))
            return any(disk.has_few_inodes for disk in disks)

        limiter = self._disk_thread
        if await trio.to_thread.run_sync(has_few_inodes, abandon_on_cancel=True, limiter=limiter):
            for container in inventory.containers:
                with suppress(NotFound):  # it was removed meanwhile
                    details = await self._context.engine.inspect(container["Id"])
                    if layer := writable_layer(details):
                        inventory.layers[container["Id"]] = layer


# --- in the thread ------------------------------------------------------------------------------


class _DiskSurvey:
    """Measures files and folders, and groups their sizes by file system."""

    def __init__(self) -> None:
        self.mounts = parse_mounts(os.fsdecode(MOUNTINFO.read_bytes()))
        #: The topmost mount that is in use, by device.
        self.disks: dict[str, MountPoint] = {}
        self._sizes = defaultdict[str, list[tuple[DiskOwner, FolderSize]]](list)
        self._counted: set[Path] = set()
        deadline = time.monotonic() + COUNT_TIMEOUT
        self._counter = FolderCounter(set(map(str, self.mounts)), deadline)

    def include_disk_of(self, path: Path) -> str:
        """Report the file system of a path, whatever its type. Returns its device."""
        mount = mount_of(Path(os.path.realpath(path)), self.mounts)
        self._include(mount)
        return mount.device

    def count(self, places: Iterable[DiskPlace]) -> None:
        """Measure these files and folders. One that is listed twice counts only once."""
        sizes = []
        for place in places:
            checkpoints.checkpoint()
            if size := self._add(place):
                sizes.append(size)
        self._counter.count(sizes)

    def is_uncounted(self, path: Path) -> bool:
        """Whether a path is on a measured disk, but outside all folders counted so far."""
        is_on_a_disk = mount_of(path, self.mounts).device in self.disks
        return is_on_a_disk and self._counted.isdisjoint(path.parents)

    def parts(self, device: str) -> list[DiskOwner]:
        return [
            replace(owner, size=size.size, files=size.files, is_partial=size.is_partial)
            for owner, size in self._sizes[device]
        ]

    def _add(self, place: DiskPlace) -> FolderSize | None:
        # Before its links are followed too, which hangs on a file server that is away.
        if not self._matters(mount_of(place.path, self.mounts)):
            return None
        path = Path(os.path.realpath(place.path))
        mount = mount_of(path, self.mounts)
        if not self._matters(mount):
            return None
        size = self._counter.add(str(path))
        if size is not None:
            self._include(mount)
            self._counted.add(path)
            self._sizes[mount.device].append((place.owner, size))
        return size

    def _matters(self, mount: MountPoint) -> bool:
        return mount.is_disk or mount.device in self.disks

    def _include(self, mount: MountPoint) -> None:
        known = self.disks.get(mount.device)
        if known is None or len(mount.path.parts) < len(known.path.parts):
            self.disks[mount.device] = mount


def _measure_disks(inventory: _Inventory, *, others: bool) -> list[NodeDisk]:
    survey = _DiskSurvey()
    survey.include_disk_of(Path("/"))
    survey.include_disk_of(inventory.state)
    engine_folders = [Path(folder) for folder in data_folders(inventory.info or {})]
    devices = [survey.include_disk_of(folder) for folder in engine_folders]
    survey.count(_known_places(inventory, engine_folders))
    if others:
        survey.count(_other_places(survey))
    disks = []
    for device, mount in sorted(survey.disks.items(), key=lambda item: item[1].path):
        parts = survey.parts(device)
        has_layers = bool(devices) and device == devices[-1]
        if has_layers:
            parts = disk_places.split_off_container_files(parts, _container_files(inventory))
        for space in probe.disk_space([str(mount.path)]):
            named = replace(space, path=_printable(mount.path))
            disks.append(disk_places.sum_owners(named, parts))
    return disks


def _known_places(inventory: _Inventory, engine_folders: Iterable[Path]) -> Iterator[DiskPlace]:
    yield DiskPlace(inventory.state, DiskOwner(kind=OwnerKind.STATE))
    yield DiskPlace(inventory.state / "raft", DiskOwner(kind=OwnerKind.STATE))  # may be a mount
    yield DiskPlace(inventory.state / "images", DiskOwner(kind=OwnerKind.IMAGE_STORE))
    yield DiskPlace(JOURNAL, DiskOwner(kind=OwnerKind.JOURNAL))
    for file, service in inventory.kept_logs:
        yield DiskPlace(file, DiskOwner(kind=OwnerKind.KEPT_LOG, services=(service,)))
    for folder in engine_folders:
        yield DiskPlace(folder, DiskOwner(kind=OwnerKind.IMAGES))
    if inventory.backup_cache is not None:
        owner = DiskOwner(kind=OwnerKind.BACKUP_CACHE, name=_printable(inventory.backup_cache))
        yield DiskPlace(inventory.backup_cache, owner)
    if inventory.copies is not None:
        yield DiskPlace(inventory.copies, DiskOwner(kind=OwnerKind.VOLUME_WORK))
        for folder in _entries(inventory.copies):
            if not folder.name.startswith("."):
                name = _printable(folder.name)
                yield DiskPlace(folder, DiskOwner(kind=OwnerKind.COPY, name=name))
    if inventory.info is not None:
        yield from disk_places.log_places(inventory.info, inventory.containers)
    for container in inventory.containers:
        if layer := inventory.layers.get(container["Id"]):
            owner = disk_places.container_owner(OwnerKind.CONTAINER_FILES, container)
            yield DiskPlace(Path(layer), owner)
    yield from disk_places.mounted_places(inventory.volumes, inventory.containers)


def _other_places(survey: _DiskSurvey) -> list[DiskPlace]:
    """The files and folders at the top of the file systems that are not counted yet."""
    places = []
    for folder in (*(disk.path for disk in survey.disks.values()), *_MIXED_FOLDERS):
        for path in filter(survey.is_uncounted, _entries(folder)):
            places.append(DiskPlace(path, DiskOwner(kind=OwnerKind.OTHER, name=_printable(path))))
    return places


def _container_files(inventory: _Inventory) -> Iterator[DiskOwner]:
    for container in inventory.containers:
        if container["Id"] in inventory.layers:
            continue  # its folder was counted
        owner = disk_places.container_owner(OwnerKind.CONTAINER_FILES, container)
        yield replace(owner, size=inventory.container_sizes.get(container["Id"], 0))


def _entries(folder: Path) -> list[Path]:
    """What is in a folder, without symbolic links; nothing if it cannot be read."""
    with suppress(OSError), os.scandir(folder) as entries:
        return sorted(Path(entry.path) for entry in entries if not entry.is_symlink())
    return []


def _printable(path: Path | str) -> str:
    """A path as valid text, in which bytes that are not UTF-8 are replaced."""
    return os.fsencode(path).decode(errors="replace")
