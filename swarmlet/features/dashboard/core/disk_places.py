"""Attributes a node's files and folders to volumes, logs and the like, per file system. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.engine.core.convert import SERVICE_NAME_LABEL
from swarmlet.engine.core.volumes import container_name
from swarmlet.model.disks import DiskOwner, DiskSpace, NodeDisk, OwnerKind
from swarmlet.model.json_types import Json
from swarmlet.model.volumes.requests import ASIDE_LABEL, SNAPSHOTS, VERIFY_LABEL


class DiskPlace(NamedTuple):
    """A file or folder whose size counts for one volume, log or the like.

    Paths inside it that have their own entry are not counted.
    """

    path: Path
    owner: DiskOwner


# --- what the engine has ------------------------------------------------------------------------


def container_owner(kind: OwnerKind, container: Json) -> DiskOwner:
    """The owner of a listed container's data: its service, or else the container."""
    if service := _service_of(container):
        return DiskOwner(kind=kind, services=(service,))
    return DiskOwner(kind=kind, name=container_name(container))


def log_places(info: Json, containers: Iterable[Json]) -> Iterator[DiskPlace]:
    """The folders with the logs of containers, whatever their driver, and rotated ones too."""
    root = Path(info["DockerRootDir"])
    of_docker = root / "containers"
    of_podman = root / f"{info.get('Driver')}-containers"
    for container in containers:
        owner = container_owner(OwnerKind.CONTAINER_LOG, container)
        yield DiskPlace(of_docker / container["Id"], owner)
        yield DiskPlace(of_podman / container["Id"], owner)


def mounted_places(volumes: Iterable[Json], containers: Iterable[Json]) -> Iterator[DiskPlace]:
    """The volumes, and the folders of the host to which services write."""
    users_of_volumes = defaultdict[str, set[str]](set)
    writers_of_folders = defaultdict[str, set[str]](set)
    for container in filter(_service_of, containers):
        for mount in container.get("Mounts") or ():
            if mount.get("Name"):
                users_of_volumes[mount["Name"]].add(_service_of(container))
            elif mount.get("Type") == "bind" and mount.get("RW"):
                writers_of_folders[mount["Source"]].add(_service_of(container))
    # A tool that mounts the whole machine does not own it.
    writers_of_folders.pop("/", None)
    for volume in volumes:
        name = volume["Name"]
        # An engine may take the folder of copies for a volume.
        if volume.get("Mountpoint") and name != SNAPSHOTS:
            services = tuple(sorted(users_of_volumes[name]))
            owner = DiskOwner(kind=_kind_of_volume(volume), name=name, services=services)
            yield DiskPlace(Path(volume["Mountpoint"]), owner)
    for folder, writers in writers_of_folders.items():
        owner = DiskOwner(kind=OwnerKind.HOST_FOLDER, name=folder, services=tuple(sorted(writers)))
        yield DiskPlace(Path(folder), owner)


def _service_of(container: Json) -> str:
    return str((container.get("Labels") or {}).get(SERVICE_NAME_LABEL, ""))


def _kind_of_volume(volume: Json) -> OwnerKind:
    labels = volume.get("Labels") or {}
    if ASIDE_LABEL in labels:
        return OwnerKind.SET_ASIDE
    if VERIFY_LABEL in labels:
        return OwnerKind.VOLUME_WORK
    return OwnerKind.VOLUME


# --- sums ---------------------------------------------------------------------------------------


def sum_owners(space: DiskSpace, parts: Iterable[DiskOwner]) -> NodeDisk:
    """Sum up a disk's usage by what causes it. Unexplained usage is listed as "other"."""
    sums: dict[tuple[str, str, tuple[str, ...]], DiskOwner] = {}
    for part in parts:
        key = (part.kind, part.name, part.services)
        old = sums.get(key) or replace(part, size=0, files=0)
        is_partial = old.is_partial or part.is_partial
        files = old.files + part.files
        sums[key] = replace(old, size=old.size + part.size, files=files, is_partial=is_partial)
    owners = [owner for owner in sums.values() if owner.size or owner.files > 1 or owner.is_partial]
    # With compression or clones, the files can add up to more than is in use.
    rest = space.size - space.free - sum(owner.size for owner in owners)
    if rest > 0:
        owners.append(DiskOwner(kind=OwnerKind.OTHER, size=rest))
    owners.sort(key=lambda owner: -owner.size)
    return NodeDisk(space=space, owners=tuple(owners))


def split_off_container_files(
    parts: Iterable[DiskOwner], files: Iterable[DiskOwner]
) -> list[DiskOwner]:
    """Move the sizes of containers' own ``files`` out of the images' total, to their owners."""
    parts = list(parts)
    images = [part for part in parts if part.kind == OwnerKind.IMAGES]
    others = [part for part in parts if part.kind != OwnerKind.IMAGES]
    left = sum(part.size for part in images)
    for owner in files:
        others.append(owner)
        left = max(0, left - owner.size)  # engines count a sparse file in full
    is_partial = any(part.is_partial for part in images)
    count = sum(part.files for part in images)
    rest = DiskOwner(kind=OwnerKind.IMAGES, size=left, files=count, is_partial=is_partial)
    return [*others, rest]
