"""Gives a task no node while another service has its volume.

The node keeps the two apart as well. But an update stops the old task as soon as the new one has a
node, so without this wait a working task would be stopped for one that cannot start.
"""

from collections.abc import Iterator

from swarmlet.control.restart import next_start
from swarmlet.control.volumes.other_writers import have_overlapped, task_writer, writes
from swarmlet.model.defaults import restart_policy
from swarmlet.model.dependencies import reachable
from swarmlet.model.objects import Service, Task
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.default_policy import written_sources
from swarmlet.model.volumes.records import task_volumes
from swarmlet.model.volumes.writers import Writer
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run


def reason_to_wait(view: StoreView, task: Task, *, sleeps: bool) -> str:
    """Why a task waits for another service that has its volume; "" if it need not."""
    for name in task_volumes(task):
        removed = {ident for ident in view.volumes.service_ids(name) if not view.service(ident)}
        for other in map(view.task, view.volumes.task_ids(name) if removed else ()):
            if other and other.service_id in removed and may_run(view, other):
                return f"waiting for the task of a removed service to give up volume {name}"
    service = view.service(task.service_id)
    if service is None or task.main_task or not volumes.follows_volumes(view, task):
        return ""
    own = task_writer(service, task)
    for name in (name for name in task_volumes(task) if writes(task, name)):
        for holder in _services_on(view, name):
            if holder.id == service.id:
                continue
            if _is_leaving(view, holder, name):
                if _must_outwait(view, task, own, holder, name, sleeps=sleeps):
                    return f"waiting for the task of {holder.spec.name} to give up volume {name}"
                continue
            theirs = Writer.of(holder.spec)
            if writers.forbidden_volume(own, theirs) != name:
                continue
            if _writing_tasks(view, holder, name) or _comes_back(view, holder, service, name):
                return writers.wait_message(own, theirs, name)
    return ""


def _comes_back(view: StoreView, holder: Service, waiting: Service, name: str) -> bool:
    """Whether a service has had a volume last, and is between two of its tasks.

    Else each crash or drain could give the files to the other program.
    """
    last = _last_started(view, holder, name)
    own = _last_started(view, waiting, name)
    if last is None or (own is not None and own.running_at >= last.running_at):
        return False
    if view.active_tasks(holder.id):
        return True
    # A task has just ended, and its successor may not have been made yet.
    policy = restart_policy(holder.spec.task_template)
    slot = view.tasks_in_slot(last.slot_key)
    return next_start(policy, slot, spec_version=holder.spec_version, now=Instant(0)) is not None


def _last_started(view: StoreView, service: Service, name: str) -> Task | None:
    tasks = view.tasks_of_service(service.id)
    started = (task for task in tasks if task.running_at and writes(task, name))
    return max(started, key=lambda task: task.running_at, default=None)


def _must_outwait(
    view: StoreView, task: Task, own: Writer, holder: Service, name: str, *, sleeps: bool
) -> bool:
    """Whether a task waits for the last tasks of a service that has given a volume up."""
    for other in _writing_tasks(view, holder, name):
        theirs = task_writer(holder, other)
        if name not in writers.common_volumes(own, theirs):
            continue
        # An application must restart or wake while its worker is slow to leave.
        is_sharer = sleeps or _has_run_beside(view, task, other, name)
        if is_sharer and not writers.forbidden_volume(own, theirs):
            continue
        # An update stops a task only when the next has a node, so a swap would never end.
        if not (other.is_active and _waits_for(view, holder.id, task.service_id)):
            return True
    return False


def _has_run_beside(view: StoreView, task: Task, other: Task, name: str) -> bool:
    """Whether the last process of a task's slot wrote a volume while ``other`` did."""
    ran = [each for each in view.tasks_in_slot(task.slot_key) if each.running_at]
    last = max(ran, key=lambda each: (each.created_at, each.id), default=None)
    return last is not None and writes(last, name) and have_overlapped(last, other)


def _services_on(view: StoreView, name: str) -> list[Service]:
    services = filter(None, map(view.service, sorted(view.volumes.service_ids(name))))
    return [service for service in services if not service.spec.is_job]


def _writing_tasks(view: StoreView, service: Service, name: str) -> list[Task]:
    """The tasks of a service that may write to a volume now.

    Sidecars are left to the node: one stops only after its main service's next task has a node.
    """
    tasks = (task for task in view.tasks_of_service(service.id) if not task.main_task)
    return [task for task in tasks if writes(task, name) and may_run(view, task)]


def _is_leaving(view: StoreView, service: Service, name: str) -> bool:
    """Whether a service has given a volume up, although its tasks may still write to it."""
    is_wanted = service.spec.replicas and not is_stopped(view, service)
    return not (is_wanted and name in written_sources(service.spec))


def _waits_for(view: StoreView, service_id: str, other_id: str) -> bool:
    """Whether a service needs a volume that another is leaving, directly or through others."""

    def holders(ident: str) -> Iterator[str]:
        service = view.service(ident)
        for name in written_sources(service.spec) if service and service.spec.replicas else ():
            for holder in _services_on(view, name):
                if _is_leaving(view, holder, name) and _writing_tasks(view, holder, name):
                    yield holder.id

    return other_id in reachable([service_id], holders)
