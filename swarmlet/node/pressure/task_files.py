"""Measures the disks of a node's engine, and what each task has on one of them. All calls block."""

import os
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.engine.folders import data_folders, writable_layer
from swarmlet.host import probe
from swarmlet.model.json_types import Json
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.core.data_ranks import DataRank
from swarmlet.node.pressure.core.rule import Holding, SupplyLevel
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.folder_sizes import FolderCounter, FolderSize
from swarmlet.runtime.mount_table import mount_of, parse_mounts

#: Seconds for reading the folders of all tasks. What is not counted by then ends no task.
COUNT_TIMEOUT: Final = 3.0

#: Seconds for which a changed file counts as new.
FRESH_FOR: Final = 60.0


class TaskOnDisk(NamedTuple):
    """A running task with its inspected container.

    ``keeps_files``: the files in its container are not deleted when it ends.
    """

    task_id: str
    details: Json
    rank: DataRank
    keeps_files: bool


class _Counted(NamedTuple):
    path: str
    size: FolderSize
    is_data: bool
    #: Nobody else writes there.
    is_own: bool


def disk_levels(info: Json) -> list[SupplyLevel]:
    """The space and the inodes of the disks that hold an engine's containers and volumes."""
    folders = data_folders(info)
    levels = []
    for disk in probe.disk_space((*folders, *(f"{root}/volumes" for root in folders[:1]))):
        if disk.read_only:
            continue
        if disk.size:
            levels.append(SupplyLevel(Supply.DISK, disk.path, disk.size, disk.free))
        if disk.inodes:
            levels.append(SupplyLevel(Supply.INODES, disk.path, disk.inodes, disk.free_inodes))
    return levels


def measure_tasks(level: SupplyLevel, tasks: Sequence[TaskOnDisk], now: Instant) -> list[Holding]:
    """What each task has on the disk of a level: in its container, its log and its mounts."""
    mounts = parse_mounts(os.fsdecode(Path("/proc/self/mountinfo").read_bytes()))
    device = mount_of(Path(os.path.realpath(level.place)), mounts).device
    deadline = time.monotonic() + COUNT_TIMEOUT
    counter = FolderCounter(set(map(str, mounts)), deadline, fresh_since=now / SECOND - FRESH_FOR)
    sizes: dict[str, FolderSize | None] = {}

    def size_of(path: str) -> FolderSize | None:
        if path not in sizes:
            sizes[path] = None
            mount = mount_of(Path(path), mounts)
            if mount.is_disk or mount.device == device:  # a file server that is away would hang
                real = os.path.realpath(path)
                if mount_of(Path(real), mounts).device == device:
                    sizes[path] = counter.add(real)
        return sizes[path]

    writers = Counter(path for task in tasks for path in _writable_mounts(task.details))

    def parts_of(task: TaskOnDisk) -> Iterator[_Counted]:
        for path in _own_files(task.details):
            if size := size_of(path):
                yield _Counted(path, size, is_data=False, is_own=True)
        for path, is_volume in _writable_mounts(task.details).items():
            if size := size_of(path):
                yield _Counted(path, size, is_data=True, is_own=is_volume and writers[path] == 1)

    parts = [(task, list(parts_of(task))) for task in tasks]
    counter.count(filter(None, sizes.values()))
    return [_holding(level.supply, task, counted) for task, counted in parts]


def _holding(supply: Supply, task: TaskOnDisk, parts: Iterable[_Counted]) -> Holding:
    amount = doubtful = lasting = fresh = 0
    writes_data = False
    counted = set[str]()
    for path, size, is_data, is_own in parts:
        held = size.files if supply is Supply.INODES else size.size
        writes_data |= is_data and size.fresh_files > 0
        if size.is_partial or not is_own:
            doubtful += held
            continue
        amount += held
        counted.add(path)
        if is_data or task.keeps_files:
            lasting += held  # a database changes its files in place, so their dates prove nothing
        else:
            fresh += size.fresh_files if supply is Supply.INODES else size.fresh_size
    return Holding(
        task.task_id,
        amount,
        doubtful=doubtful,
        rank=task.rank,
        lasting=lasting,
        fresh=fresh,
        writes_data=writes_data,
        counted=frozenset(counted),
    )


def _own_files(details: Json) -> Iterator[str]:
    """The writable layer of a container, and its log."""
    if layer := writable_layer(details):
        yield layer
    if log_file := details.get("LogPath"):
        yield log_file


def _writable_mounts(details: Json) -> dict[str, bool]:
    """The folders that a container may write to, and whether each is a volume."""
    mounts = (m for m in details.get("Mounts") or () if m.get("RW") and m.get("Source"))
    return {mount["Source"]: mount.get("Type") == "volume" for mount in mounts}
