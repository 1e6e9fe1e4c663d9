"""The slots that tasks of jobs occupy, and the generic resources that tasks hold on a node.

The orchestrator plans a job with :class:`JobSlots`, and the state machine uses it to drop late
decisions. So even across leaders, a slot never has two active tasks, and a job never exceeds its
limit of concurrent tasks.
"""

from typing import Final

from swarmlet.model.generic_resources import ResourceInventory
from swarmlet.model.objects import Node, NodeState, Service, Task, TaskState
from swarmlet.model.specs import GenericResource
from swarmlet.state import formats
from swarmlet.state.store import SlotKey, StoreView

# --- slots --------------------------------------------------------------------------------------

#: The limit of a global job, which runs on all its nodes at once.
_NO_LIMIT: Final = 1 << 62


def may_run(view: StoreView, task: Task) -> bool:
    """Whether a task, active or not, may still have a process on a node that is not down."""
    state = task.status.state
    if state < TaskState.ASSIGNED or state.ended:
        return False
    node = view.node(task.node_id)
    if node is None or node.status.state is NodeState.DOWN:
        return False
    return not is_stopped_with_host(node, task)


def is_stopped_with_host(node: Node, task: Task) -> bool:
    """Whether a task's process has ended on a node that starts nothing before its next boot."""
    return node.is_shutting_down and task.status.halted


def is_held_for(task: Task, old: Task) -> bool:
    """Whether ``task`` is an update's successor of ``old``, held back until ``old`` stops."""
    if task.desired is not TaskState.READY or task.main_task or task.slot_key != old.slot_key:
        return False
    return old.is_active and old.is_placed and old.spec_version < task.spec_version


def is_done(service: Service, task: Task) -> bool:
    """Whether a task has completed its slot in the job's current execution."""
    is_current = task.spec_version == service.spec_version
    return is_current and service.spec.is_job and task.status.state is TaskState.COMPLETE


def is_open(view: StoreView, service: Service, key: SlotKey) -> bool:
    """Whether a slot of a job is neither done nor taken."""
    tasks = view.tasks_in_slot(key)
    return not any(
        task.is_active or may_run(view, task) or is_done(service, task) for task in tasks
    )


class JobSlots:
    """The slots of a job's current execution: done, taken or open.

    ``capacity`` is the number of tasks that may be added. Tasks of earlier executions count until
    they have stopped, so overlapping executions together keep to the limit of concurrent tasks.
    """

    def __init__(self, view: StoreView, service: Service) -> None:
        self._view = view
        self._service = service
        self._occupied: set[SlotKey] = set()
        job = service.spec.mode.replicated_job
        self.capacity = _NO_LIMIT if job is None else job.max_concurrent or 0
        self.capacity -= len(view.active_tasks(service.id))
        self.capacity -= sum(may_run(view, task) for task in view.stopping_tasks(service.id))

    def occupy(self, key: SlotKey) -> None:
        self._occupied.add(key)
        self.capacity -= 1

    def is_available(self, key: SlotKey) -> bool:
        return (
            self.capacity > 0
            and key not in self._occupied
            and is_open(self._view, self._service, key)
        )


# --- generic resources --------------------------------------------------------------------------
# A node's generic resources are assigned when a placement is applied, so no two tasks get the same
# one, even from two leaders. A task holds its resources until it has ended. Only its held successor
# may get them before, since that starts after it.

#: The scheduler's message, for a node that it chose on an outdated state. Each manager stores it by
#: itself, so another wording needs a new log format.
NONE_LEFT: Final = "no suitable node (insufficient resources on 1 node)"


def node_inventory(node: Node | None) -> ResourceInventory:
    description = node.description if node else None
    return ResourceInventory(description.resources.generic_resources if description else ())


def claim_resources(
    store: StoreView, task: Task, node_id: str
) -> tuple[GenericResource, ...] | None:
    """The generic resources that a task gets on a node; None if too few are free."""
    requests = task.spec.reservations.generic_resources
    if task.generic_resources or not requests:
        return task.generic_resources
    holders = [other for other in store.tasks_on_node(node_id) if not other.status.state.ended]
    chosen = _unclaimed(store, node_id, holders).choose(requests)
    if chosen is None and store.effective_format >= formats.V0_5:
        # Otherwise the old task would have to stop before its successor is known to be sound.
        others = [other for other in holders if not is_held_for(task, other)]
        return _unclaimed(store, node_id, others).choose(requests)
    return chosen


def _unclaimed(store: StoreView, node_id: str, holders: list[Task]) -> ResourceInventory:
    free = node_inventory(store.node(node_id))
    for holder in holders:
        free.claim(holder.generic_resources)
    return free


def has_completed(view: StoreView, job: Service) -> bool:
    """Whether all slots of a job's current execution have a completed task."""
    tasks = [t for t in view.tasks_of_service(job.id) if t.spec_version == job.spec_version]
    completed = {task.slot_key for task in tasks if task.status.state is TaskState.COMPLETE}
    replicated = job.spec.mode.replicated_job
    wanted = replicated.total_completions or 0 if replicated else 1
    return len(completed) >= wanted and all(task.slot_key in completed for task in tasks)
