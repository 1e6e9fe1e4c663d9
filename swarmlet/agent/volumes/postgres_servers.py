"""Keeps a second PostgreSQL server off a data folder that a task of this node has open.

PostgreSQL's own lock is a process ID and a piece of shared memory. Another container sees neither,
so a second server starts, and the two overwrite each other's commits. The rule looks only at what
runs now, so it holds whichever command has led to the start.
"""

import os
import posixpath
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.agent.core.postgres_commands import served_folder
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import Container
from swarmlet.errors import NotFound, VolumeInUse
from swarmlet.model.volumes.databases import find_data, inner_path, looks_like_postgres, volume_of
from swarmlet.rpc.core.messages import Assignment

_SETTINGS: Final = "postgresql.conf"

#: Seconds to look at a folder. One database's hung disk must not keep another from starting.
_DISK_TIMEOUT: Final = 10.0


class InspectedTask(NamedTuple):
    """A task whose templates are filled in, and its container."""

    task: Assignment
    container: Container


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
    own = await _data_folder(engine, starting) if others else None
    if own is None:
        return
    for other in others:
        folder = await _data_folder(engine, other)
        if folder and (folder.name == own.name or folder.location == own.location):
            raise VolumeInUse(
                f"waiting for a task of {other.task.service_name}, which runs PostgreSQL on "
                f"{folder.name}; a second server would destroy the data, so "
                f"{_remedy(starting.task, other.task)}"
            )


async def _data_folder(engine: Engine, server: InspectedTask) -> _Folder | None:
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


def _folder_in_container(server: InspectedTask) -> str:
    """The folder with which a server is started; "" if the task runs another program.

    ``PGDATA`` alone does not tell. Backup tools are built on the same image, and must keep running
    beside the server.
    """
    spec = server.task.spec.container
    variables = dict(entry.partition("=")[::2] for entry in spec.env)
    if variables.get("PGAUTO_ONESHOT") == "yes":
        return ""  # pgautoupgrade has the server's command, but only checks or upgrades the files
    runs_image_command = not spec.command and not spec.args
    if runs_image_command and looks_like_postgres(spec):
        return server.container.pgdata
    return served_folder(server.container.argv, variables | {"PGDATA": server.container.pgdata})


def _mounted_name(server: InspectedTask, folder: str) -> str:
    return mounted_name(server.task, folder, server.container.mount_paths)


def mounted_name(task: Assignment, folder: str, mount_paths: Iterable[str] = ()) -> str:
    """What a task has at a folder; "" if that is not writable, or no other task can mount it.

    ``mount_paths`` are those of its container, which include the volumes of its image.
    """
    targets = set(mount_paths)
    sources = {}
    for mount in task.spec.container.mounts:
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
