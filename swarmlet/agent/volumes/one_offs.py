"""Decides whether a one-off container may write to files that another container writes.

Two databases on the same files destroy them. But a command that collects static files, or imports
uploads, must write beside the running service. So only a program's own data is read-only: all of
it if the one-off names no program, else the paths that the image declares with ``VOLUME``.

The guides of Compose projects write even that beside a service, as to add a user to its SQLite
file. For them (``shares_volumes``), tasks count only against a one-off that names no program.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.volumes import is_stopped
from swarmlet.model import one_offs
from swarmlet.model.json_types import Json
from swarmlet.model.one_offs import OneOffNote
from swarmlet.model.specs import ContainerSpec, Mount
from swarmlet.rpc.one_offs import StartOneOff


class MountPlan(NamedTuple):
    """The mounts of a one-off.

    If ``owns_data`` is set, no task may start on its volumes while it runs.
    """

    mounts: tuple[Mount, ...]
    owns_data: bool
    notes: list[OneOffNote]


async def plan_mounts(
    engine: Engine, start: StartOneOff, spec: ContainerSpec, image_config: Json
) -> MountPlan:
    """Decide on the mounts of a service's ``spec``, whose templates are filled in."""
    own_data = _own_data(start, spec, image_config)
    if start.request.write_volumes:
        return MountPlan(spec.mounts, owns_data=bool(own_data), notes=[])
    in_use = await _mounts_in_use(engine, start, spec)
    guarded = [mount for mount in own_data if mount in in_use]
    shared = [mount for mount in in_use if mount not in guarded]
    if start.request.shares_volumes and start.has_tasks:
        shared += (mount for mount in own_data if mount not in in_use)
    notes = []
    if guarded:
        notes.append(_guard_warning(start, guarded))
    if shared:
        # An image need not declare a database's files. But a Compose file has asked for this.
        text = f"this one-off can write to {_sources(shared)} beside the service"
        notes.append(OneOffNote(text, is_warning=not start.request.shares_volumes))
    mounts = tuple(replace(m, read_only=True) if m in guarded else m for m in spec.mounts)
    # A task that started later would be the second program on the data that stays writable.
    owns_data = len(own_data) > len(guarded)
    return MountPlan(mounts, owns_data, notes)


def _own_data(start: StartOneOff, spec: ContainerSpec, image_config: Json) -> Sequence[Mount]:
    """The writable mounts whose files a second writer could destroy."""
    written = one_offs.written_mounts(spec)
    if one_offs.runs_own_program(start.request):
        return written
    declared = image_config.get("Volumes") or ()
    return [mount for mount in written if one_offs.is_image_data(mount, declared)]


async def _mounts_in_use(
    engine: Engine, start: StartOneOff, spec: ContainerSpec
) -> Sequence[Mount]:
    """The writable mounts on which a one-off container would conflict with another writer."""
    written = one_offs.written_mounts(spec)
    counts_tasks = not start.request.shares_volumes
    if start.has_tasks and (counts_tasks or one_offs.runs_own_program(start.request)):
        return written  # the engine would not show a task that is between two containers
    return await _written_by_others(engine, written, counts_tasks=counts_tasks)


async def _written_by_others(
    engine: Engine, mounts: Sequence[Mount], *, counts_tasks: bool
) -> list[Mount]:
    """The volumes that another service, a plain container or another one-off can write to."""
    names = [mount.source for mount in mounts if mount.type == "volume"]
    users = await engine.volume_users(names) if names else []
    counted = (user for user in users if counts_tasks or not convert.task_id_of(user))
    live = [container for container in counted if _may_write_soon(container)]
    return [m for m in mounts if any(convert.can_write(other, [m.source]) for other in live)]


def _may_write_soon(container: Json) -> bool:
    is_the_clusters = bool(convert.task_id_of(container)) or convert.is_one_off(container)
    return not is_stopped(container) or (is_the_clusters and container["State"] == "created")


def _guard_warning(start: StartOneOff, mounts: Sequence[Mount]) -> OneOffNote:
    user = start.task.service_name if start.has_tasks else "another container"
    first = f"swarmlet stop {user}" if start.has_tasks else f"stop that one on {start.node_name}"
    text = (
        f"read-only in this one-off: {_sources(mounts)}, which {user} writes, since two programs "
        f"on the same files can destroy them; to write there, first {first}, or add --write-volumes"
    )
    return OneOffNote(text, is_warning=True)


def _sources(mounts: Sequence[Mount]) -> str:
    return ", ".join(dict.fromkeys(mount.source for mount in mounts))
