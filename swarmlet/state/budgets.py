"""Counts the members of a budget that serve.

The leader's loops decide independently, and a former leader's command may come late. So a planned
stop names how many members it leaves, and the state machine counts again before it applies one.
"""

from collections.abc import Container, Iterable

from swarmlet.model.objects import NodeState, Task
from swarmlet.state.commands import ChangeTasks, Command
from swarmlet.state.store import SlotKey, StoreView


def member_of(view: StoreView, task: Task) -> Task:
    """The task that stands for this one in a budget: for a sidecar, its main task."""
    return view.task(task.main_task) or task


def serving_slots(
    view: StoreView, service_ids: Iterable[str], without: Container[str] = ()
) -> set[SlotKey]:
    """The slots with a task that serves on a ready node, and is not in ``without``."""
    slots = set[SlotKey]()
    for service_id in service_ids:
        for task in view.active_tasks(service_id):
            if not task.serves or task.id in without:
                continue
            # A node that is not ready may be dead, although its last report says that it serves.
            node = view.node(task.node_id)
            if node is not None and node.status.state is NodeState.READY:
                slots.add(task.slot_key)
    return slots


def overdraws(view: StoreView, command: Command) -> bool:
    """Whether a command's stops would leave fewer serving members than the leader planned for."""
    if not isinstance(command, ChangeTasks):
        return False
    planned = [c for c in command.changes if c.leaves]
    stopped = {member_of(view, task).id for c in planned if (task := view.task(c.id))}
    floors = dict(c.leaves for c in planned if c.leaves)  # a budget's last floor is the lowest
    return any(len(serving_slots(view, ids, stopped)) < floor for ids, floor in floors.items())
