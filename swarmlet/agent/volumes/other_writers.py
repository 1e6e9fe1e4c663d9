"""Checks before a task starts whether other containers can write to its volumes.

Two databases on the same files destroy them, as when a Compose project still runs. But a container
that makes backups often has write access too, and must not keep a service from restarting. So a
task waits only for a container that looks like another instance of its program.
"""

import posixpath
from collections.abc import Iterable

from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.volumes import container_name, is_stopped
from swarmlet.errors import VolumeInUse
from swarmlet.model.json_types import Json
from swarmlet.model.specs import Mount
from swarmlet.model.volumes.labels import POLICY, has_volume_label, is_opted_out
from swarmlet.model.volumes.rivals import is_same_program, is_same_software, writes_at
from swarmlet.rpc.core.messages import Assignment


def written_mounts(task: Assignment) -> list[Mount]:
    mounts = task.spec.container.mounts
    return [m for m in mounts if m.type == "volume" and m.source and not m.read_only]


async def check_other_writers(engine: Engine, task: Assignment) -> str:
    """The name of a plain container that can write to a starting task's volumes; "" for none.

    Raises VolumeInUse if the task must wait for it. The task's templates must be filled in.
    """
    mounts = written_mounts(task)
    containers = await engine.volume_users([mount.source for mount in mounts])
    names: list[str] = []
    for container in containers:
        if convert.task_id_of(container) or is_stopped(container):
            continue
        if convert.is_one_off(container):
            _require_no_owner(container, mounts)
            continue
        for mount in mounts:
            if not convert.can_write(container, [mount.source]):
                continue
            name = container_name(container)
            if _is_rival(container, task, mount, containers):
                raise VolumeInUse(
                    f"waiting for container {name}, which is not part of the cluster and writes "
                    f"to volume {mount.source}; stop it, or mount the volume read-only in it"
                )
            names.append(name)
    return min(names, default="")


def _require_no_owner(one_off: Json, mounts: list[Mount]) -> None:
    """Raise VolumeInUse if a one-off that needs its data to itself writes to these mounts.

    Such a one-off may run the database itself. Other one-offs do not hold a task back.
    """
    if one_off["Labels"][convert.ONE_OFF_LABEL] != convert.OWNS_DATA:
        return
    for mount in mounts:
        if convert.can_write(one_off, [mount.source]):
            raise VolumeInUse(
                f"waiting for the end of one-off {container_name(one_off)} (swarmlet run), which "
                f"writes to volume {mount.source}"
            )


async def require_no_twin(
    engine: Engine, task: Assignment, container_ref: str, running: Iterable[Assignment]
) -> None:
    """Raise VolumeInUse if another service runs the very same database on a task's volume.

    That happens when a service is renamed and the old one stays. Equal workers may share a volume,
    so it counts only if the image keeps its own data there, which it says with ``VOLUME``.
    """
    mounts = [mount for mount in written_mounts(task) if mount.source in task.volumes]
    twins = [other for other in running if _is_twin(task, other)] if mounts else []
    if not twins:
        return
    data_paths = set(map(posixpath.normpath, await engine.declared_volumes(container_ref)))
    for mount in mounts:
        if posixpath.normpath(mount.target) not in data_paths:
            continue
        for twin in twins:
            if _place(mount) in map(_place, written_mounts(twin)):
                raise VolumeInUse(
                    "waiting for another service that runs the same program on volume "
                    f"{mount.source}; remove that one, or, if both may write there, set the "
                    f"service label {POLICY.name} to none"
                )


def _place(mount: Mount) -> tuple[str, str, str]:
    """A mount's volume, subpath and target. Databases in different subpaths share no files."""
    subpath = mount.volume_options.subpath if mount.volume_options else ""
    return mount.source, posixpath.normpath(subpath), mount.target


def _is_twin(task: Assignment, other: Assignment) -> bool:
    if other.service_id == task.service_id or other.spec.container_spec is None:
        return False
    if has_volume_label(task.service_labels):
        return False  # its owner has put it on that volume's node, and was warned
    own, others = task.spec.container, other.spec.container
    return is_same_program(own, others) and sorted(own.env) == sorted(others.env)


def _is_rival(container: Json, task: Assignment, mount: Mount, containers: list[Json]) -> bool:
    """Whether a container probably runs the same program on a volume as the task would."""
    if is_opted_out(task.service_labels):
        return False  # its owner has asked for Swarm's behaviour
    own = (m for m in container["Mounts"] if m.get("Name") == mount.source)
    if not writes_at(own, mount.target):
        return False
    if is_same_software(container.get("Image") or "", task.spec.container.image):
        return True
    # With --volumes-from, a backup has the same path too. But it comes after the service, whereas
    # the database that a service is to replace was there before it.
    return not _has_served_tasks(task, mount.source, containers)


def _has_served_tasks(task: Assignment, name: str, containers: list[Json]) -> bool:
    """Whether any task has used a volume, judged by its version stamp or by local containers."""
    if task.volumes.get(name):
        return True
    of_tasks = (container for container in containers if convert.task_id_of(container))
    return any(c["State"] != "created" and convert.can_write(c, [name]) for c in of_tasks)
