"""Finds the slots and nodes that need a new decision after a change of the store."""

from swarmlet.control.enforcer import keeps_tasks
from swarmlet.control.filters import is_eligible
from swarmlet.model.objects import Task, TaskState
from swarmlet.state.store import ChangeSet, SlotKey, StoreView


def concerns_tasks(view: StoreView, change: ChangeSet) -> bool:
    """Whether a change may affect which tasks run where, or how they are reached."""
    if change.tasks or change.services or change.nodes or change.cluster:
        return True
    return bool(change.networks or change.containers or change.volumes or change.of(view.routes))


def take_batch(view: StoreView, backlog: ChangeSet, limit: int) -> ChangeSet:
    """Pop objects from ``backlog`` that have about ``limit`` tasks together; at least one."""
    part = ChangeSet()
    part.cluster = backlog.cluster
    backlog.cluster = False
    part.networks = backlog.networks
    backlog.networks = set()
    part.containers = backlog.containers
    backlog.containers = set()
    part.keys, backlog.keys = backlog.keys, part.keys
    part.tasks.update(backlog.tasks.popitem() for _ in range(min(limit, len(backlog.tasks))))
    room = limit - len(part.tasks)
    for source, target, tasks_of in (
        (backlog.nodes, part.nodes, view.tasks_on_node),
        (backlog.services, part.services, view.tasks_of_service),
    ):
        while source and room > 0:
            ident = source.pop()
            target.add(ident)
            room -= 1 + len(tasks_of(ident))
    return part


def touched_slots(view: StoreView, change: ChangeSet) -> set[SlotKey]:
    """The slots in which a task, or the node of a task, has changed."""
    keys = {task.slot_key for task in change.tasks.values()}
    for node_id in change.nodes:
        keys.update(task.slot_key for task in view.tasks_on_node(node_id))
    return keys


def dirty_nodes(view: StoreView, change: ChangeSet) -> set[str]:
    """The nodes to check for evictions: changed ones, and those that may not suit a new task.

    A node may have changed between a task's placement and the commit of that placement.
    """
    node_ids = {
        task.node_id
        for task in change.tasks.values()
        if task.node_id and task.is_active and not _is_node_eligible(view, task)
    }
    if (change.nodes or change.cluster) and view.volumes:
        # Their tasks may have waited for a move of their volumes that is no longer possible.
        node_ids.update(node.id for node in view.nodes() if node.is_drained)
    return change.nodes | node_ids


def _is_node_eligible(view: StoreView, task: Task) -> bool:
    """Whether a task's node is known to meet its constraints, by a quick check of that task."""
    node = view.node(task.node_id)
    service = view.service(task.service_id)
    if node is None or not keeps_tasks(node) or not is_eligible(task.spec, node):
        return False
    is_current = service is None or service.spec_version == task.spec_version
    return is_current or task.status.state > TaskState.ASSIGNED


def concerns_reaper(view: StoreView, change: ChangeSet) -> bool:
    """Whether a change may leave a task to delete. The steps of a slot's first task do not."""
    if change.services or change.nodes or change.cluster:
        return True
    return not all(_fills_slot_alone(view, task) for task in change.tasks.values())


def _fills_slot_alone(view: StoreView, task: Task) -> bool:
    is_wanted = task.is_active and view.service(task.service_id) is not None
    return is_wanted and list(view.tasks_in_slot(task.slot_key)) == [task]


def dirty_slots(view: StoreView, change: ChangeSet) -> set[SlotKey]:
    """The slots whose old tasks the reaper must check; all if the history limit may be new."""
    keys = touched_slots(view, change)
    others = (service.id for service in view.services()) if change.cluster else ()
    for service_id in change.services.union(others):
        keys.update(view.steady_slots(service_id), view.unsteady_slots(service_id))
    return keys
