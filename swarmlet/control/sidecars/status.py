"""How sidecars affect their main task's placement and state, and how that is shown to users."""

from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.control import restart
from swarmlet.control.access.confinement import bars
from swarmlet.control.filters import is_eligible
from swarmlet.model import capabilities
from swarmlet.model.objects import GroupMember, Node, Service, Task, TaskState
from swarmlet.model.sidecars import START, STARTED, is_sidecar, main_name
from swarmlet.state.sidecars import main_of, sidecars_of, tasks_beside, version_to_start
from swarmlet.state.store import StoreView


def suits_group(view: StoreView, service: Service, node: Node) -> bool:
    """Whether a node meets the constraints and platforms of a service and of its sidecars."""
    is_suited = is_eligible(service.spec.task_template, node) and not bars(view, service, node)
    return is_suited and all(
        is_eligible(version_to_start(sidecar).spec.task_template, node)
        for sidecar in sidecars_of(view, service)
    )


def awaits_update(view: StoreView, main: Task) -> bool:
    """Whether a group that has served gets no connections because a sidecar is being updated."""
    sidecars = (view.service(member.service_id) for member in main.missing_members)
    return bool(main.running_at) and any(
        s is not None and s.update_status is not None and s.update_status.state.in_progress
        for s in sidecars
    )


def displayed_main(view: StoreView, task: Task) -> Task:
    """A main task as users and proxies see it: starting, while a member of its group is not up."""
    is_up = task.status.state is TaskState.RUNNING or (task.group and task.group.is_held)
    if not (task.missing_members and task.is_active and is_up):
        return task
    failures = filter(None, (_sidecar_error(view, task, member) for member in task.missing_members))
    status = replace(
        task.status,
        state=TaskState.STARTING,
        message=f"waiting for sidecar {', '.join(m.name for m in task.missing_members)}",
        err="; ".join(failures),
    )
    return replace(task, status=status)


def _sidecar_error(view: StoreView, main: Task, member: GroupMember) -> str:
    """The error of a sidecar's present task, or of the last one that ended by itself."""
    tasks = reversed(tasks_beside(view, main, member.service_id))
    reasons = (t.status.reason for t in tasks if t.is_active or restart.ended_by_itself(t))
    reason = next(filter(None, reasons), "")
    return reason and f"sidecar {member.name}: {reason}"


def missing_main(view: StoreView, service: Service) -> str:
    """Why a sidecar has no main service, and so no task; "" if it has one."""
    name = main_name(service.spec)
    if not is_sidecar(service.spec) or main_of(view, service):
        return ""
    if not view.supports(capabilities.SIDECARS):
        return "it has no task until all managers are upgraded"
    main = view.service_by_name(name)
    if main is not None and is_sidecar(main.spec):
        return f"it has no task, because {name} is a sidecar itself"
    return f"it has no task until {'its stack has' if main else 'there is'} a service {name}"


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about a service's group."""
    if sidecars := sidecars_of(view, service):
        names = ", ".join(sidecar.spec.name for sidecar in sidecars)
        yield f"each task runs with {names}, and gets connections only while all are healthy"
    if reason := missing_main(view, service):
        yield reason
    elif main := main_of(view, service):
        yield f"it runs beside each task of {main.spec.name}, which decides number and nodes"
    for sidecar in sidecars or ([service] if is_sidecar(service.spec) else []):
        waiting = (t for t in view.active_tasks(sidecar.id) if t.status.state is TaskState.READY)
        mains = filter(None, (view.task(task.main_task) for task in waiting))
        if any(main.status.failed_check for main in mains):
            yield (
                f"{sidecar.spec.name} starts when {main_name(sidecar.spec)} is healthy; if that "
                f"check needs the sidecar, give the sidecar the label {START.name}={STARTED}"
            )
