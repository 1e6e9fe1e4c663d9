"""The room for a sidecar's task on the node of its main task.

A main task reserves for its whole group, so a sidecar's task needs only what exceeds its share.
"""

from msgspec.structs import replace

from swarmlet.control import evictions
from swarmlet.control.filters import FilterReason, TaskRequirements
from swarmlet.control.nodeset import NodeInfo
from swarmlet.control.placement.pinning import pin_reason
from swarmlet.model.objects import Task
from swarmlet.model.specs import ResourceRequirements, Resources, TaskSpec
from swarmlet.state import task_claims, volumes
from swarmlet.state.sidecars import tasks_beside
from swarmlet.state.store import StoreView


def growth(main: Task, task: Task) -> Task:
    """A task that asks only for what a sidecar needs beyond its group's reservation for it."""
    members = main.group.members if main.group else ()
    held = next((m.reservations for m in members if m.service_id == task.service_id), Resources())
    needed = task.spec.reservations
    is_same = needed.generic_resources == held.generic_resources
    extra = Resources(
        nano_cpus=max(0, needed.nano_cpus - held.nano_cpus),
        memory_bytes=max(0, needed.memory_bytes - held.memory_bytes),
        generic_resources=() if is_same else needed.generic_resources,
    )
    return replace(task, main_task="", spec=TaskSpec(resources=ResourceRequirements(None, extra)))


def failed_filter(load: NodeInfo, main: Task, task: Task) -> FilterReason | None:
    """Why the main task's node cannot take a sidecar's task. A paused or drained node can."""
    if not load.has_capacity(growth(main, task).spec.reservations):
        return FilterReason.RESOURCES
    return TaskRequirements.from_task(task).mismatch(load.node)


def wait_reason(view: StoreView, main: Task, task: Task) -> str:
    """Why a sidecar's task must wait for volumes, or for resources of its predecessor; else ""."""
    if task_claims.claim_resources(view, task, task.node_id) is None and any(
        other.generic_resources and task_claims.may_run(view, other)
        for other in tasks_beside(view, main, task.service_id)
    ):
        return "waiting for the resources of its predecessor"
    groups = volumes.groups_of(view, task)
    is_usable = not volumes.unlocated(view, task) and all(
        group.primary == task.node_id
        and not group.incomplete
        and not (group.operation and group.operation.blocks_tasks)
        for group in groups
    )
    return "" if is_usable else volumes.placement_refusal(view, task, task.node_id)


def stay_reason(view: StoreView, main: Task, task: Task) -> str:
    """Why a group must not leave its node to make room for a sidecar's task; "" if it may."""
    service = view.service(main.service_id)
    node = view.node(main.node_id)
    eviction = main.eviction
    if service is None or not main.slot or main.job_iteration is not None:
        return "it is global or a job"
    if node is None or not node.schedulable:
        return "its node is not active"
    has_failed = eviction and eviction.successor and eviction.at >= task.created_at
    if eviction and has_failed and not eviction.is_open:
        return eviction.message or f"a move of {evictions.slot_name(main)} has failed"
    return pin_reason(view, service)
