"""Keeps two databases apart while a volume passes from one service to another.

Both would write to the same files. The node cannot see to this by itself: it hears that a task must
stop only when no other node sends clients there.
"""

from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.model.autoscaling import is_switched_off
from swarmlet.model.dependencies import reachable
from swarmlet.model.objects import Service, Task
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.stacks import write_together
from swarmlet.model.volumes import rivals
from swarmlet.model.volumes.default_policy import is_single, written_sources
from swarmlet.model.volumes.records import task_volumes
from swarmlet.state import volumes
from swarmlet.state.history import spec_changes
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run


class Successor(NamedTuple):
    spec: ServiceSpec
    volume: str

    @property
    def message(self) -> str:
        return f"{self.spec.name} has taken over volume {self.volume}"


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


def successor(view: StoreView, service: Service, earlier: ServiceSpec) -> Successor | None:
    """The service that has taken over a volume, so that the ``earlier`` spec must not run again."""
    image = earlier.task_template.container.image
    for name in sorted({*written_sources(earlier)} - {*written_sources(service.spec)}):
        for other in view.services():  # also those without a task, which may wake
            is_alike = rivals.is_same_software(image, other.spec.task_template.container.image)
            if other.id == service.id or not is_alike or not _holds(other.spec, name):
                continue
            # Whoever had the volume before has shared it on purpose, as an application's worker.
            is_later = _joined_at(view, other, name) >= _left_at(view, service, name)
            if is_later and write_together(earlier, other.spec):
                return Successor(other.spec, name)
    return None


def _joined_at(view: StoreView, service: Service, name: str) -> int:
    """When a service was given a volume that it has; 0 if that was before its history begins."""
    changes = spec_changes(view, service)
    return next((each.revision.at for each in changes if not _holds(each.before, name)), 0)


def _left_at(view: StoreView, service: Service, name: str) -> int:
    """When a service began to give a volume up: by a change, a deployment, or an earlier stop."""
    changes = spec_changes(view, service)
    times = [next((each.revision.at for each in changes if _holds(each.before, name)), 0)]
    # That deployment may have written the other service first.
    for deployment in reversed(view.deployments.get(stack_of(service.spec), ())):
        change = deployment.changes.get(service.spec.name)
        if change and _holds(decode_spec(change.before), name):
            times.append(deployment.started_at)
            break
    ran = [task for task in view.tasks_of_service(service.id) if _writes(task, name)]
    if ran and all(task.ended_at for task in ran):
        times.append(max(task.ended_at for task in ran))
    return min(times)


def _holds(spec: ServiceSpec | None, name: str) -> bool:
    """Whether a spec is known, may run, and writes to a volume."""
    return spec is not None and not is_switched_off(spec) and name in written_sources(spec)


def _joined_volumes(view: StoreView, task: Task) -> list[str]:
    """The volumes that a task writes, and its slot's last process did not.

    So an application restarts while its worker leaves their volume.
    """
    ran = [each for each in view.tasks_in_slot(task.slot_key) if each.running_at]
    last = max(ran, key=lambda each: (each.created_at, each.id), default=None)
    written = (name for name in task_volumes(task) if _writes(task, name))
    return [name for name in written if last is None or not _writes(last, name)]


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
                if _writes(task, name) and may_run(view, task) and not task.main_task:
                    yield task


def _waits_for(view: StoreView, service_id: str, other_id: str) -> bool:
    """Whether a service needs a volume that another is leaving, directly or through others."""

    def holders(ident: str) -> list[str]:
        service = view.service(ident)
        names = written_sources(service.spec) if service and service.spec.replicas else []
        return [task.service_id for name in names for task in _leaving_tasks(view, name)]

    return other_id in reachable([service_id], holders)


def _writes(task: Task, name: str) -> bool:
    mounts = task.spec.container.mounts
    return any(mount.source == name and not mount.read_only for mount in mounts)
