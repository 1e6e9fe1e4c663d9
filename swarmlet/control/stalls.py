"""Delays the replacement of a service's only task while its node may be just briefly frozen.

Rented machines stand still for seconds. Replicas are replaced at once all the same, since one more
does no harm (:mod:`.lost_nodes`). But a stop-first service with one replica never has two tasks
otherwise, and may rely on that. So its task gets no successor while its node is awaited.
"""

from collections.abc import Iterator

from swarmlet.control.evictions import slot_name
from swarmlet.control.host_shutdown import starts_successor_first
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import DATABASE, FAILOVER_AFTER
from swarmlet.state.sidecars import group_spec
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of


def holds_slot(view: StoreView, service: Service, task: Task) -> bool:
    """Whether a task blocks its replacement, since it may still run on a briefly silent node."""
    node = view.node(task.node_id)
    if node is None or not node.is_awaited:
        return False
    if not _may_have_process(view, task):
        return False
    if FAILOVER_AFTER.name in service.spec.labels:
        return False  # the user has said how long to wait, and its volumes hold the successor back
    if DATABASE.name in service.spec.labels:
        return False  # a copy takes over only when this task can no longer acknowledge a commit
    if _may_overlap(group_spec(view, service)):
        return False
    # A successor that was let start stays, also if the service is scaled down to one meanwhile.
    down = view.down_nodes()
    others = (other for other in view.tasks_in_slot(task.slot_key) if other.node_id not in down)
    return not any(other.is_active and other.desired is TaskState.RUNNING for other in others)


def _may_have_process(view: StoreView, task: Task) -> bool:
    """Whether a task may have a process on its silent node, also one that is not reported yet."""
    status = task.status
    if status.state < TaskState.ASSIGNED or status.state.ended:
        return False
    if status.halted:
        # Its node starts it again unasked, as after a boot, and may fall silent before it says so.
        return task.is_active
    if status.state >= TaskState.STARTING:
        return True
    if task.is_active:
        return task.desired is TaskState.RUNNING
    # If a task of the slot has run beyond this one's stop, this one was only held for it.
    others = view.tasks_in_slot(task.slot_key)
    return not any(other.running_at and other.version > task.version for other in others)


def _may_overlap(spec: ServiceSpec) -> bool:
    """Whether a service's settings show that two of its tasks may run at the same time."""
    if spec.is_job or spec.is_global:
        return True  # jobs have a wait of their own, and a global task gets no successor elsewhere
    return spec.replicas > 1 or starts_successor_first(spec)


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` about a task that waits for its silent node."""
    for node in filter(None, map(view.node, sorted(view.down_nodes()))):
        for task in view.tasks_on_node(node.id) if node.is_awaited else ():
            if task.service_id != service.id or groups_of(view, task):
                continue  # one that stays with its volumes waits longer, and a drain does not help
            if holds_slot(view, service, task):
                remedy = f"; to replace it now: swarmlet node drain {node.display_name}"
                yield (
                    f"{slot_name(task)} may still run on {node.display_name}, and is replaced "
                    f"only if that node stays silent{'' if node.is_drained else remedy}"
                )
