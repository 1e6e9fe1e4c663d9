"""Finds the journals of files that containers mount alone.

A database keeps its latest commits in a journal beside its file. If only the file is mounted, that
journal lies in the container or in another mount, and the file's own volume shows nothing of it.
"""

import os
import posixpath
from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.agent.core.placed_files import COMMIT_JOURNALS, ROLLBACK_JOURNAL
from swarmlet.agent.tasks.store import TaskHandle
from swarmlet.agent.volumes import placing
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import Container
from swarmlet.errors import EngineError, NotFound
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import ContainerSpec, Mount
from swarmlet.model.system_paths import is_within

#: Stands for a size that the engine does not tell. Such a file may have data.
_NOT_EMPTY: Final = 1


class FileUser(NamedTuple):
    """A container that runs or may start again, with the spec that has its mounts."""

    spec: ContainerSpec
    container: Container


def other_users(handles: Iterable[TaskHandle], starting: Container) -> list[FileUser]:
    """The containers of a node's tasks that run, or that a later task could take over.

    The earlier containers of a slot never start again, so their journals must block nothing.
    """
    slots = defaultdict[tuple[str, int], list[FileUser]](list)
    for handle in handles:
        spec, container = handle.task.spec.container_spec, handle.observed.container
        if spec and container and (container.running or handle.task.desired < TaskState.REMOVE):
            slots[handle.slot].append(FileUser(spec, container))
    found: list[FileUser] = []
    for users in slots.values():
        latest = max(
            (user.container for user in users),
            key=lambda each: (each.id == starting.id, each.started_at),
        )
        found += (user for user in users if user.container.running or user.container is latest)
    return [user for user in found if user.container.id != starting.id]


async def journal_in_use(engine: Engine, user: FileUser, path: str) -> str:
    """The journal that a container would apply to the file that it mounts at ``path``, or "".

    An empty one counts while the container runs, which may commit to it at any moment.
    """
    sizes: dict[str, int] = {}
    in_container = []
    for journal in (path + suffix for suffix in (*COMMIT_JOURNALS, ROLLBACK_JOURNAL)):
        around = [mount for mount in user.spec.mounts if is_within(journal, _target(mount))]
        if around:
            sizes |= await _size_in_mount(engine, max(around, key=_target), journal)
        else:
            in_container.append(journal)
    sizes |= await sizes_in_container(engine, user.container, in_container)
    return next((name for name, size in sizes.items() if size or user.container.running), "")


async def sizes_in_container(
    engine: Engine, container: Container, paths: Collection[str]
) -> dict[str, int]:
    """The sizes of those files that a container has, even a stopped one."""
    # Before its first start it has written nothing, and the sources of its mounts are not ready.
    if not (paths and container.started_at):
        return {}
    with suppress(EngineError):
        if await engine.file_size(container.id, "/") is not None:
            sizes = {path: await engine.file_size(container.id, path) for path in paths}
            return {path: size for path, size in sizes.items() if size is not None}
    # An engine shows no file while the source of a mount is missing, as after a task's end.
    with suppress(NotFound):
        return dict.fromkeys(sorted({*paths} & await engine.written(container.id)), _NOT_EMPTY)
    return {}


def _target(mount: Mount) -> str:
    return posixpath.normpath(mount.target)


async def _size_in_mount(engine: Engine, mount: Mount, path: str) -> dict[str, int]:
    def size(top: Path, subpath: str) -> int:
        with placing.opened_subpath(top, subpath) as descriptor:
            return os.fstat(descriptor).st_size

    subpath = mount.volume_options.subpath if mount.volume_options else ""
    subpath = posixpath.join(subpath, posixpath.relpath(path, _target(mount)))
    with suppress(OSError, NotFound):
        if mount.source:  # a tmpfs has none, and is empty at each start
            is_volume = mount.type == "volume"
            top = (await engine.volume(mount.source))["Mountpoint"] if is_volume else mount.source
            return {path: await trio.to_thread.run_sync(size, Path(top), subpath)}
    return {}
