"""Checks before a task starts whether other containers can write to its volumes.

Another service of the stack may do so only if a file has given the volume to both. No file speaks
of a container outside the cluster. It may make backups, and must not keep a service from
restarting. So a task waits only for the container whose place it takes.
"""

from collections.abc import Iterable

from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.volumes import container_name, is_stopped
from swarmlet.errors import VolumeInUse
from swarmlet.model.compose_projects import project_of, writes_at
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import Mount
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.labels import is_opted_out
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
            if _is_predecessor(container, task, mount, containers):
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


def require_only_writer(task: Assignment, running: Iterable[Assignment]) -> None:
    """Raise VolumeInUse if a task must not write to its volume beside one of these."""
    own = _writer(task)
    for other in (_writer(each) for each in running if each.spec.container_spec):
        if volume := writers.forbidden_volume(own, other):
            raise VolumeInUse(writers.wait_message(own, other, volume))


def _writer(task: Assignment) -> writers.Writer:
    mounts = () if task.job else task.spec.container.mounts
    return writers.Writer(task.service_name, task.service_labels, mounts)


def _is_predecessor(
    container: Json, task: Assignment, mount: Mount, containers: list[Json]
) -> bool:
    """Whether a task is to take the place that a container outside the cluster has on a volume."""
    if is_opted_out(task.service_labels):
        return False  # its owner has asked for Swarm's behaviour
    own = (m for m in container["Mounts"] if m.get("Name") == mount.source)
    if not writes_at(own, mount.target):
        return False
    if project_of(container) == task.service_labels.get(STACK_LABEL):
        return True  # the stack has replaced this Compose project, and a boot has started it again
    # With --volumes-from, a backup has the same path too. But it comes after the service, whereas
    # the database that a service is to replace was there before it.
    return not _has_served_tasks(task, mount.source, containers)


def _has_served_tasks(task: Assignment, name: str, containers: list[Json]) -> bool:
    """Whether any task has used a volume, judged by its version stamp or by local containers."""
    if task.volumes.get(name):
        return True
    of_tasks = (container for container in containers if convert.task_id_of(container))
    return any(c["State"] != "created" and convert.can_write(c, [name]) for c in of_tasks)
