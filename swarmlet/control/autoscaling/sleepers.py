"""Placement of services that sleep when idle: the slot, resources and data needed to wake."""

from swarmlet.control.filters import is_eligible
from swarmlet.model import capabilities
from swarmlet.model.autoscaling import scaling_policy
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import Service, Task, TaskState, TaskStatus
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import has_local_data, is_managed
from swarmlet.state.sidecars import group_spec, main_of
from swarmlet.state.store import StoreView


def may_sleep(spec: ServiceSpec) -> bool:
    policy = scaling_policy(spec)
    return policy is not None and policy.sleeps


def may_group_sleep(view: StoreView, service: Service) -> bool:
    """Whether a service, or the main service of a sidecar, is scaled to zero while it is idle."""
    return may_sleep((main_of(view, service) or service).spec)


def wakes_beside_last_task(spec: ServiceSpec) -> bool:
    """Whether a service that wakes from zero may start a task while its last one still stops."""
    has_data = has_local_data(spec.task_template, spec.labels)
    return update_policy(spec.update_config).start_first and not has_data and may_sleep(spec)


def is_waking(view: StoreView, service_id: str) -> bool:
    """Whether a service is waking from zero replicas, and its first task has no node yet."""
    service = view.service(service_id)
    if service is None or service.scaling is None or not may_sleep(service.spec):
        return False
    return not any(task.node_id or task.nominated_node for task in view.active_tasks(service_id))


def spare_replicas(view: StoreView, service: Service) -> int:
    """How many running tasks an autoscaled service has above its minimum (at least 1).

    They may hold resources that a sleeping service needs. Returns 0 during an unfinished update.
    """
    policy = scaling_policy(service.spec)
    if policy is None or service.has_open_update:
        return 0
    return max(0, len(view.steady_slots(service.id)) - policy.clamp(1))


def first_task(service: Service) -> Task:
    """A stand-in for the first task that a sleeping service will need when it wakes."""
    return Task(
        id="",
        service_id=service.id,
        service_name=service.spec.name,
        slot=1,
        spec=service.spec.template,
        ports=service.ports,
        attachments=service.attachments,
        status=TaskStatus(state=TaskState.PENDING, at=service.updated_at),
    )


def has_unmanaged_data(spec: ServiceSpec) -> bool:
    """Whether a service's tasks would find none of their data on another node."""
    is_named = any(mount.source for mount in spec.task_template.container.mounts)
    return is_named and has_local_data(spec.task_template, spec.labels) and not is_managed(spec)


def data_nodes(view: StoreView, service: Service) -> tuple[str, ...] | None:
    """The nodes with each slot's local volumes, stored while the service is scaled to zero."""
    if not view.supports(capabilities.DATA_OF_SLEEPERS):
        return None
    if not has_unmanaged_data(group_spec(view, service)):
        return None
    nodes = dict(enumerate(service.scaling.data_nodes if service.scaling else (), start=1))
    nodes |= {t.slot: t.node_id for t in view.active_tasks(service.id) if t.running_at}
    return tuple(nodes.get(slot, "") for slot in range(1, max(nodes, default=0) + 1))


def data_node(view: StoreView, task: Task) -> str:
    """The node that has a slot's local volumes from before the service slept, or "".

    If that node is not available, the task starts elsewhere, as it would have without the sleep.
    """
    service = view.service(task.service_id) if task.has_mounts else None
    nodes = service.scaling.data_nodes if service and service.scaling else ()
    if service is None or not 0 < task.slot <= len(nodes):
        return ""
    if not has_unmanaged_data(group_spec(view, service)):
        return ""
    if any(
        t.running_at and t.desired < TaskState.REMOVE for t in view.tasks_in_slot(task.slot_key)
    ):
        return ""
    node = view.node(nodes[task.slot - 1])
    return node.id if node and node.schedulable and is_eligible(task.spec, node) else ""
