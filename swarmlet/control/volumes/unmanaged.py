"""Finds the data that services write to their nodes outside of managed volumes."""

import posixpath
from collections.abc import Iterator
from typing import Final

from swarmlet.model.objects import Service, Task
from swarmlet.model.specs import Mount
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import slot_volumes
from swarmlet.state import volumes
from swarmlet.state.store import StoreView

#: Tools mount these paths of the host, often without ``:ro``. No application keeps its data there.
_SYSTEM_PATHS: Final = (
    *("/dev", "/proc", "/sys", "/run", "/tmp", "/etc/localtime", "/etc/timezone"),  # noqa: S108
    *("/var/run", "/var/log", "/var/lib/docker", "/lib/modules"),
)


def unmanaged_mounts(view: StoreView, service: Service) -> Iterator[Mount]:
    """Yield a service's writable local mounts that swarmlet neither copies nor backs up."""
    for mount in service.spec.task_template.container.mounts:
        if mount.read_only or not mount.source or not labels.holds_local_data(mount):
            continue
        if labels.is_local_volume(mount):
            if not _is_kept(view, service, mount):
                yield mount
        elif not _is_system_path(mount.source):
            yield mount


def _is_kept(view: StoreView, service: Service, mount: Mount) -> bool:
    if service.spec.is_global or not labels.is_stable(mount.source):
        return False
    if tasks := view.active_tasks(service.id):
        # Not by the policy alone: a task may be apart from a volume that has a group of its name.
        return all(_follows(view, task, mount) for task in tasks)
    policy = volumes.policy_of(view, service)
    return policy != "none" and bool(policy or view.volumes.get(mount.source))


def _follows(view: StoreView, task: Task, mount: Mount) -> bool:
    mounts = slot_volumes(task.spec, task.service_id, task.service_name, task.number)
    grouped = (name for group in volumes.groups_of(view, task) for name in group.names)
    managed = {*grouped, *volumes.unlocated(view, task)}
    return all(name in managed for name, own in mounts.items() if own.source == mount.source)


def _is_system_path(source: str) -> bool:
    path = posixpath.normpath(source)
    return path == "/" or any(f"{path}/".startswith(f"{folder}/") for folder in _SYSTEM_PATHS)
