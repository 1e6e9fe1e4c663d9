"""Keeps two databases apart while a volume passes from one service to another.

Both would write to the same files. The node cannot see to this by itself: it hears that a task must
stop only when no other node sends clients there.
"""

from collections.abc import Iterator

from swarmlet.model.dependencies import reachable
from swarmlet.model.objects import Task
from swarmlet.model.volumes import rivals
from swarmlet.model.volumes.default_policy import is_single, written_sources
from swarmlet.model.volumes.records import task_volumes
from swarmlet.state import volumes
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run


def reason_to_wait(view: StoreView, task: Task, *, sleeps: bool) -> str:
    """Why a task waits for a service that is leaving its volume; "" if it need not."""
    for name in task_volumes(task):
        removed = {ident for ident in view.volumes.service_ids(name) if not view.service(ident)}
        for other in map(view.task, view.volumes.task_ids(name) if removed else ()):
            if other and other.service_id in removed and may_run(view, other):
                return f"waiting for the task of a removed service to give up volume {name}"
    if task.main_task or not volumes.follows_volumes(view, task):
        return ""
    for name in _joined_volumes(view, task):
        for other in _leaving_rivals(view, task, name):
            # An application must wake while its worker leaves.
            if sleeps and not rivals.is_same_program(task.spec.container, other.spec.container):
                continue
            # An update stops a task only when the next has a node, so a swap would never end.
            if not (other.is_active and _waits_for(view, other.service_id, task.service_id)):
                return f"waiting for the task of {other.service_name} to give up volume {name}"
    return ""


def _joined_volumes(view: StoreView, task: Task) -> list[str]:
    """The volumes that a task writes, and its slot's last process did not.

    So an application restarts while its worker leaves their volume.
    """
    ran = [each for each in view.tasks_in_slot(task.slot_key) if each.running_at]
    last = max(ran, key=lambda each: (each.created_at, each.id), default=None)
    written = (name for name in task_volumes(task) if writes(task, name))
    return [name for name in written if last is None or not writes(last, name)]


def _leaving_rivals(view: StoreView, task: Task, name: str) -> Iterator[Task]:
    """The other services' tasks that have a task's software, and are leaving its volume."""
    for other in _leaving_tasks(view, name):
        is_alike = rivals.is_same_software(task.spec.container.image, other.spec.container.image)
        if is_alike and other.service_id != task.service_id:
            yield other


def _leaving_tasks(view: StoreView, name: str) -> Iterator[Task]:
    """The tasks that may still write to a volume which their services have given up.

    Sidecars are left out: one stops only after its main service's next task has a node.
    """
    for service in filter(None, map(view.service, view.volumes.service_ids(name))):
        is_wanted = service.spec.replicas and not is_stopped(view, service)
        is_kept = is_wanted and name in written_sources(service.spec)
        if is_single(service.spec) and not is_kept:
            for task in view.tasks_of_service(service.id):
                if writes(task, name) and may_run(view, task) and not task.main_task:
                    yield task


def _waits_for(view: StoreView, service_id: str, other_id: str) -> bool:
    """Whether a service needs a volume that another is leaving, directly or through others."""

    def holders(ident: str) -> list[str]:
        service = view.service(ident)
        names = written_sources(service.spec) if service and service.spec.replicas else []
        return [task.service_id for name in names for task in _leaving_tasks(view, name)]

    return other_id in reachable([service_id], holders)


def writes(task: Task, name: str) -> bool:
    """Whether a task mounts a volume writable."""
    mounts = task.spec.container.mounts
    return any(mount.source == name and not mount.read_only for mount in mounts)
