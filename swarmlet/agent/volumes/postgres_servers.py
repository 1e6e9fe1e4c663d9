"""Keeps a second PostgreSQL server off a data folder that a container of this node has open.

PostgreSQL's own lock is a process ID and a piece of shared memory. Another container sees neither,
so a second server starts, and the two overwrite each other's commits. The rule looks only at what
runs now, so it holds whichever command has led to the start.

Tasks and one-offs are checked, with their hooks. The containers that try a backup, a copy or a new
version get folders of their own, and no writable mount of the service.
"""

import os
import posixpath
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.agent.core.postgres_commands import served_folder
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container
from swarmlet.engine.core.volumes import container_name, is_stopped
from swarmlet.errors import NotFound, VolumeInUse
from swarmlet.model.hooks import POST_START, PRE_STOP
from swarmlet.model.json_types import Json
from swarmlet.model.specs import ContainerSpec, Mount, VolumeOptions
from swarmlet.model.volumes.databases import find_data, inner_path, looks_like_postgres, volume_of
from swarmlet.rpc.core.messages import Assignment

_SETTINGS: Final = "postgresql.conf"

#: Seconds to look at a folder. One database's hung disk must not keep another from starting.
_DISK_TIMEOUT: Final = 10.0


class InspectedTask(NamedTuple):
    """A task whose templates are filled in, and its container."""

    task: Assignment
    container: Container


class _Candidate(NamedTuple):
    """A container that may run a server."""

    spec: ContainerSpec
    container: Container
    is_one_off: bool = False

    @classmethod
    def of(cls, inspected: InspectedTask) -> "_Candidate":
        return cls(inspected.task.spec.container, inspected.container)


class _Folder(NamedTuple):
    #: A volume's name or a host's path, with the path below it.
    name: str
    #: Where it really is. Links and the options of volumes give one folder several names.
    location: str
    has_settings: bool = False
    has_data: bool = False


async def require_only_server(
    engine: Engine, starting: InspectedTask, running: Iterable[InspectedTask]
) -> None:
    """Raise VolumeInUse if a task would run PostgreSQL on the files of a running server."""
    others = list(running)
    own = await _data_folder(engine, _Candidate.of(starting)) if others else None
    if own is None:
        return
    for other in others:
        folder = await _data_folder(engine, _Candidate.of(other))
        if folder and _is_same(folder, own):
            raise VolumeInUse(
                f"waiting for a task of {other.task.service_name}, which runs PostgreSQL on "
                f"{folder.name}; a second server would destroy the data, so "
                f"{_remedy(starting.task, other.task)}"
            )


async def require_no_plain_server(engine: Engine, starting: InspectedTask) -> None:
    """Raise VolumeInUse if a one-off or a plain container runs a server on a task's folder."""
    own = await _data_folder(engine, _Candidate.of(starting))
    if own is None:
        return
    listed = [each for each in await engine.containers() if not convert.task_id_of(each)]
    if name := await _server_on(engine, own, listed):
        raise VolumeInUse(
            f"waiting for container {name}, which runs PostgreSQL on {own.name}; a second server "
            "would destroy the data, so stop that container"
        )


async def require_only_server_for_one_off(
    engine: Engine, spec: ContainerSpec, container_id: str
) -> None:
    """Raise VolumeInUse if a created one-off would open the files of a running server."""
    container = convert.parse_container(await engine.inspect(container_id))
    if not container.pgdata:
        return
    own = await _data_folder(engine, _Candidate(spec, container, is_one_off=True))
    if own is None:
        return
    listed = [each for each in await engine.containers() if each["Id"] != container_id]
    if name := await _server_on(engine, own, listed):
        raise VolumeInUse(
            f"container {name} runs PostgreSQL on {own.name}, and a second server would destroy "
            "the data; nothing was run",
            advice="stop its service first, or reach the running server with exec",
        )


async def _server_on(engine: Engine, folder: _Folder, listed: Iterable[Json]) -> str:
    """The name of the first of these containers that runs a server on a folder; "" for none."""
    for entry in listed:
        # A one-off that is about to start counts, so two that start at once cannot both pass.
        if is_stopped(entry) and not (convert.is_one_off(entry) and entry["State"] == "created"):
            continue
        with suppress(NotFound):  # it has just been removed
            candidate = _inspected(await engine.inspect(entry["Id"]), entry)
            theirs = await _data_folder(engine, candidate) if candidate.container.pgdata else None
            if theirs and _is_same(theirs, folder):
                return container_name(entry)
    return ""


def _inspected(details: Json, entry: Json) -> _Candidate:
    """A container as its engine describes it."""
    config = details.get("Config") or {}
    requested = (details.get("HostConfig") or {}).get("Mounts") or ()
    subpaths = {m.get("Target"): (m.get("VolumeOptions") or {}).get("Subpath") for m in requested}
    mounts = tuple(
        Mount(
            source=mount.get("Name") or mount.get("Source") or "",
            target=mount["Destination"],
            read_only=not mount.get("RW"),
            volume_options=VolumeOptions(subpath=subpaths.get(mount["Destination"]) or ""),
        )
        for mount in details.get("Mounts") or ()
    )
    container = convert.parse_container(details)
    spec = ContainerSpec(
        args=container.argv,
        env=tuple(config.get("Env") or ()),
        labels=config.get("Labels") or {},
        mounts=mounts,
    )
    return _Candidate(spec, container, convert.is_one_off(entry))


def _is_same(one: _Folder, other: _Folder) -> bool:
    return one.name == other.name or one.location == other.location


async def _data_folder(engine: Engine, server: _Candidate) -> _Folder | None:
    """A server's data folder; None for other programs, and if no other task can mount it."""
    named = _folder_in_container(server)
    if not posixpath.isabs(named):
        return None
    folder = await _locate(engine, _mounted_name(server, named))
    if folder:
        # A config or a mounted file is there only in the container.
        settings = posixpath.normpath(f"{named}/{_SETTINGS}")
        has_settings = folder.has_settings or settings in server.container.mount_paths
        if folder.has_data or not has_settings:
            return folder
    # -D may name the folder of the settings, as in Supabase's image. They then lead to PGDATA.
    return await _locate(engine, _mounted_name(server, server.container.pgdata))


def _remedy(starting: Assignment, running: Assignment) -> str:
    if running.service_id != starting.service_id:
        return "stop one of the two services, or give it another volume"
    if running.slot != starting.slot:
        return "run one replica, or give each its own volume"
    return "stop the service and start it again, and use the order stop-first from now on"


def _folder_in_container(server: _Candidate) -> str:
    """The folder with which a server is started; "" if the task runs another program.

    ``PGDATA`` alone does not tell. Backup tools are built on the same image, and must keep running
    beside the server.
    """
    spec = server.spec
    variables = dict(entry.partition("=")[::2] for entry in spec.env)
    if variables.get("PGAUTO_ONESHOT") == "yes":
        return ""  # pgautoupgrade has the server's command, but only checks or upgrades the files
    runs_image_command = not spec.command and not spec.args
    if runs_image_command and looks_like_postgres(spec):
        return server.container.pgdata
    variables["PGDATA"] = server.container.pgdata
    # PostgreSQL's lock does not keep a hook off the folder of another container either.
    hooks = (hook for label in (POST_START, PRE_STOP) for hook in label.get(spec.labels, ()))
    for argv in (server.container.argv, *(hook.command for hook in hooks)):
        if folder := served_folder(argv, variables, counts_single=server.is_one_off):
            return folder
    return ""


def _mounted_name(server: _Candidate, folder: str) -> str:
    return _name_among(server.spec.mounts, folder, server.container.mount_paths)


def mounted_name(task: Assignment, folder: str, mount_paths: Iterable[str] = ()) -> str:
    """What a task has at a folder; "" if that is not writable, or no other task can mount it.

    ``mount_paths`` are those of its container, which include the volumes of its image.
    """
    return _name_among(task.spec.container.mounts, folder, mount_paths)


def _name_among(mounts: Iterable[Mount], folder: str, mount_paths: Iterable[str]) -> str:
    targets = set(mount_paths)
    sources = {}
    for mount in mounts:
        target = posixpath.normpath("/" + mount.target.lstrip("/"))
        targets.add(target)
        if mount.source and not mount.read_only:
            subpath = mount.volume_options.subpath if mount.volume_options else ""
            sources[target] = posixpath.join(mount.source, subpath)
    return find_data(folder, sources, targets).path


async def has_data(engine: Engine, name: str) -> bool:
    """Whether a database is in the folder that has this :func:`mounted_name`."""
    folder = await _locate(engine, name)
    return folder is not None and folder.has_data


async def _locate(engine: Engine, name: str) -> _Folder | None:
    if not name:
        return None
    path = name
    if volume := volume_of(name):
        with suppress(NotFound):  # the other task has just been removed, with its volume
            path = posixpath.join(await _volume_location(engine, volume), inner_path(name))
    if posixpath.isabs(path):
        with trio.move_on_after(_DISK_TIMEOUT):
            return await trio.to_thread.run_sync(_look_at, name, path, abandon_on_cancel=True)
    return _Folder(name, posixpath.normpath(path))


def _look_at(name: str, path: str) -> _Folder:
    has_settings = os.path.lexists(f"{path}/{_SETTINGS}")  # a link may work only in the container
    has_data = os.path.lexists(f"{path}/PG_VERSION")
    return _Folder(name, os.path.realpath(path), has_settings=has_settings, has_data=has_data)


async def _volume_location(engine: Engine, name: str) -> str:
    """The folder, disk or network share behind a volume. Raises NotFound."""
    volume = await engine.volume(name)
    if volume.get("Driver", "local") != "local":
        return name  # only its plugin knows what its options mean
    options: dict[str, str] = volume.get("Options") or {}
    device = options.get("device", "")
    if "/" not in device:  # none, or a word such as tmpfs
        return volume.get("Mountpoint") or name
    # These tell apart the shares of two servers, and the parts of one btrfs disk.
    flags = options.get("o", "").split(",")
    origin = sorted(flag for flag in flags if flag.startswith(("addr=", "subvol")))
    return ",".join([*origin, device])
