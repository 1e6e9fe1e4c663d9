"""Gives a task no node while another service has its volume.

The node keeps the two apart as well. But an update stops the old task as soon as the new one has a
node, so without this wait a working task would be stopped for one that cannot start.
"""

from collections.abc import Iterator

from swarmlet.control.volumes.other_writers import have_overlapped, task_writer, writes
from swarmlet.model.dependencies import reachable
from swarmlet.model.objects import Service, Task
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.default_policy import written_sources
from swarmlet.model.volumes.records import task_volumes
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
        for holder, other in _writing_tasks(view, name, but=service.id):
            theirs = task_writer(holder, other)
            if name not in writers.common_volumes(own, theirs):
                continue
            is_forbidden = bool(writers.forbidden_volume(own, theirs))
            if not _is_leaving(view, holder, name):
                if is_forbidden:
                    return writers.wait_message(own, theirs, name)
                continue
            # An application must restart or wake while its worker is slow to leave.
            is_successor = not sleeps and not _has_run_beside(view, task, other, name)
            # An update stops a task only when the next has a node, so a swap would never end.
            is_swap = other.is_active and _waits_for(view, holder.id, service.id)
            if (is_forbidden or is_successor) and not is_swap:
                return f"waiting for the task of {other.service_name} to give up volume {name}"
    return ""


def _has_run_beside(view: StoreView, task: Task, other: Task, name: str) -> bool:
    """Whether the last process of a task's slot wrote a volume while ``other`` did."""
    ran = [each for each in view.tasks_in_slot(task.slot_key) if each.running_at]
    last = max(ran, key=lambda each: (each.created_at, each.id), default=None)
    return last is not None and writes(last, name) and have_overlapped(last, other)


def _writing_tasks(view: StoreView, name: str, *, but: str = "") -> Iterator[tuple[Service, Task]]:
    """The tasks that may write to a volume now, with their services, except those of one service.

    Sidecars are left to the node: one stops only after its main service's next task has a node.
    """
    for service in filter(None, map(view.service, sorted(view.volumes.service_ids(name)))):
        if service.id == but or service.spec.is_job:
            continue
        for task in view.tasks_of_service(service.id):
            if writes(task, name) and may_run(view, task) and not task.main_task:
                yield service, task


def _is_leaving(view: StoreView, service: Service, name: str) -> bool:
    """Whether a service has given a volume up, although its tasks may still write to it."""
    is_wanted = service.spec.replicas and not is_stopped(view, service)
    return not (is_wanted and name in written_sources(service.spec))


def _waits_for(view: StoreView, service_id: str, other_id: str) -> bool:
    """Whether a service needs a volume that another is leaving, directly or through others."""

    def holders(ident: str) -> Iterator[str]:
        service = view.service(ident)
        for name in written_sources(service.spec) if service and service.spec.replicas else ():
            for holder, _ in _writing_tasks(view, name):
                if _is_leaving(view, holder, name):
                    yield holder.id

    return other_id in reachable([service_id], holders)
