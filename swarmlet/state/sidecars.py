"""The groups of a main task and its sidecars, as the state machine keeps them.

A main task's :class:`~swarmlet.model.objects.TaskGroup` follows from its sidecars' services and
tasks. The state machine rewrites it in the entry that changes one of these, so all that reads tasks
sees a group as one task: with the reservations, the volumes and the health of all members.
"""

from msgspec.structs import replace

from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import GroupMember, Service, Task, TaskGroup, TaskState
from swarmlet.model.sidecars import is_sidecar, main_name
from swarmlet.model.specs import (
    ResourceRequirements,
    Resources,
    ServiceSpec,
    stack_of,
    total_resources,
)
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.model.volumes.records import slot_volumes
from swarmlet.state import formats
from swarmlet.state.commands import CreateTasks, NewTask
from swarmlet.state.store import StoreView

# --- services -----------------------------------------------------------------------------------


def may_join(sidecar: ServiceSpec, main: ServiceSpec) -> bool:
    """Whether ``main`` can have this sidecar: it is no sidecar itself, nor of another stack."""
    return not is_sidecar(main) and stack_of(sidecar) in {"", stack_of(main)}


def main_of(view: StoreView, service: Service) -> Service | None:
    """The main service of a sidecar; None if it has none now, and for other services."""
    main = view.service_by_name(name) if (name := main_name(service.spec)) else None
    is_supported = view.effective_format >= formats.V0_3
    return main if main and is_supported and may_join(service.spec, main.spec) else None


def sidecars_of(view: StoreView, service: Service | None) -> list[Service]:
    """The sidecars of a service, sorted by name."""
    named = view.sidecars_naming(service.spec.name) if service else ()
    if service is None or not named or view.effective_format < formats.V0_3:
        return []
    return sorted((s for s in named if may_join(s.spec, service.spec)), key=lambda s: s.spec.name)


def version_to_start(sidecar: Service) -> Service:
    """The version of a sidecar for new groups: the last working one while its update is paused."""
    return (sidecar.fallback if sidecar.is_paused else None) or sidecar


def with_main_replicas(view: StoreView, sidecar: Service) -> ServiceSpec:
    """A sidecar's spec with its main service's replicas: Docker's client waits for that many."""
    main = main_of(view, sidecar)
    if sidecar.spec.is_global or sidecar.spec.is_job:
        return sidecar.spec
    if main is None or main.spec.is_job:
        return sidecar.spec.with_replicas(0)
    return sidecar.spec.with_replicas(1 if main.spec.is_global else main.spec.replicas)


def group_spec(view: StoreView, service: Service) -> ServiceSpec:
    """A service's spec with the mounts and the reservations of its sidecars added."""
    specs = [version_to_start(sidecar).spec for sidecar in sidecars_of(view, service)]
    if not specs:
        return service.spec
    template = service.spec.task_template
    mounts = list(template.container.mounts)
    reserved = [template.reservations]
    for spec in specs:
        reserved.append(spec.task_template.reservations)
        if not volume_labels.is_opted_out(spec.labels):
            mounts += spec.task_template.container.mounts
    template = replace(
        template,
        container_spec=replace(template.container, mounts=tuple(mounts)),
        resources=ResourceRequirements(template.limits, total_resources(reserved)),
    )
    return replace(service.spec, task_template=template)


# --- tasks --------------------------------------------------------------------------------------


def tasks_beside(view: StoreView, main: Task, sidecar_id: str) -> list[Task]:
    """The tasks of one sidecar in a main task's group, ended ones included, the oldest first."""
    tasks = (task for task in view.sidecar_tasks(main.id) if task.service_id == sidecar_id)
    return sorted(tasks, key=lambda task: (task.spec_version, task.created_at, task.id))


def accepts_task(view: StoreView, command: CreateTasks, new: NewTask) -> bool:
    """Whether a new task's ``main_task`` is valid: required for a sidecar, forbidden otherwise."""
    service = view.service(command.service_id)
    if service is None or not is_sidecar(service.spec) or view.effective_format < formats.V0_3:
        return not new.main_task
    main = view.task(new.main_task)
    owner = main_of(view, service)
    if main is None or owner is None or main.service_id != owner.id or not main.is_active:
        return False
    others = (other for other in tasks_beside(view, main, service.id) if other.is_active)
    is_taken = any(other.spec_version == command.spec_version for other in others)
    return main.node_id == new.node_id and not is_taken


def in_group(view: StoreView, new: Task) -> Task:
    """A new task as a member of its group, if it has one. Only a main task has addresses."""
    if new.main_task:
        return replace(new, ports=(), attachments=())
    return as_unplaced(view, new) if view.sidecars_naming(new.service_name) else new


def as_unplaced(view: StoreView, task: Task) -> Task:
    """A task as its successor would be scheduled: with reservations for the current sidecars."""
    sidecars = sidecars_of(view, view.service(task.service_id))
    members = tuple(_planned_member(task, version_to_start(sidecar)) for sidecar in sidecars)
    return replace(task, group=TaskGroup(members) if members else None)


def with_group(view: StoreView, task: Task) -> Task:
    """Return a main task with the record of its sidecars brought up to date."""
    if task.status.state.ended:
        return task
    if task.status.state <= TaskState.PENDING:
        return as_unplaced(view, task)  # the scheduler must find room for the present sidecars
    before = task.group or TaskGroup(())
    known = {member.service_id: member for member in before.members}
    members = tuple(
        _present_member(view, task, sidecar, known.get(sidecar.id))
        for sidecar in sidecars_of(view, view.service(task.service_id))
    )

    # Updates and moves stop an old task as soon as its successor is RUNNING. So a main task stays
    # STARTING until all members are up, whatever its node reports. A task that has been RUNNING is
    # never held: states only advance.
    state = task.status.state
    is_held = False
    is_reported_running = before.is_held or state is TaskState.RUNNING
    if is_reported_running and not task.running_at:
        lacks_member = any(member.is_missing for member in members)
        # One that is told to stop before its group was up must not count as having run.
        is_held = lacks_member or not task.is_active
        state = TaskState.STARTING if is_held else TaskState.RUNNING
    group = TaskGroup(members, is_held) if members or is_held else None
    return replace(task, group=group, status=replace(task.status, state=state))


def _planned_member(main: Task, sidecar: Service) -> GroupMember:
    spec = sidecar.spec
    volumes = list[str]()
    if main.slot and not volume_labels.is_opted_out(spec.labels):
        volumes = list(slot_volumes(spec.task_template, sidecar.id, spec.name, main.slot))
    return GroupMember(
        service_id=sidecar.id,
        name=spec.name,
        planned_version=sidecar.spec_version,
        reservations=spec.task_template.reservations,
        volumes=tuple(volumes),
        is_managed=volume_labels.is_managed(spec),
        is_required=True,
        is_up=False,
    )


def _present_member(
    view: StoreView, main: Task, sidecar: Service, before: GroupMember | None
) -> GroupMember:
    """A sidecar's entry in a placed group. Its reservations persist while it has no task."""
    tasks = tasks_beside(view, main, sidecar.id)
    placed = [t for t in tasks if t.is_placed]
    reserved = [task.spec.reservations for task in placed]
    if not reserved:
        reserved = [before.reservations if before else Resources()]
    is_up = any(task.serves for task in tasks) or (bool(tasks) and _has_finished(tasks[-1]))
    return replace(
        _planned_member(main, version_to_start(sidecar)),
        planned_version=0,
        reservations=Resources(
            nano_cpus=max(amounts.nano_cpus for amounts in reserved),
            memory_bytes=max(amounts.memory_bytes for amounts in reserved),
            generic_resources=reserved[-1].generic_resources,
        ),
        # A task that serves already goes on serving until a new sidecar has come up once.
        is_required=is_up or not main.running_at or bool(before and before.is_required),
        is_up=is_up,
    )


def _has_finished(task: Task) -> bool:
    """Whether a task has exited with success, and its restart policy does not start another."""
    is_complete = task.status.state is TaskState.COMPLETE
    return is_complete and restart_policy(task.spec).condition != "any"
