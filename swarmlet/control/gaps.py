"""Detects that a service has no task only because the cluster is replacing it.

In a stop-first update, a drain or the move of a volume, a service may have no task for some
seconds. Nodes let its new clients wait meanwhile. A service that has crashed, lost its node, never
run or been scaled to zero has no gap: nothing says that it is about to serve, so they are refused.
"""

from itertools import islice
from typing import Final

from swarmlet.control.restart import ended_by_itself
from swarmlet.control.sidecars.status import awaits_update
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.state.store import SlotKey, StoreView
from swarmlet.state.task_claims import may_run

#: Every change of a task asks again, so a large service is judged by this many of its slots.
_MOST_SLOTS: Final = 100


def is_in_gap(view: StoreView, service: Service) -> bool:
    """Whether a service lacks a task that serves only because one is being replaced."""
    if service.spec.is_job or view.steady_slots(service.id):
        return False
    slots = islice(view.unsteady_slots(service.id), _MOST_SLOTS)
    return any(_is_between_tasks(view, key) for key in slots)


def _is_between_tasks(view: StoreView, key: SlotKey) -> bool:
    tasks = [task for task in view.tasks_in_slot(key) if task.desired < TaskState.REMOVE]
    have_served = [task for task in tasks if task.running_at]
    if staying := [task for task in have_served if task.is_active]:
        return any(awaits_update(view, task) for task in staying)  # a sidecar has the gap
    if any(may_run(view, task) or _may_stall(view, task) for task in have_served):
        return True  # it is stopping, and its successor may be made only a moment later
    if all(task.status.state.ended for task in tasks):
        return False  # the slot is history
    # A successor that has failed ends the gap. One that failed while the old task served does not.
    outcomes = [task for task in tasks if task.running_at or ended_by_itself(task)]
    last = max(outcomes, key=lambda task: task.ended_at or task.running_at, default=None)
    return last is not None and last.status.state is TaskState.SHUTDOWN


def _may_stall(view: StoreView, task: Task) -> bool:
    """Whether a task has not ended, and its node has been silent for only a short time."""
    node = view.node(task.node_id)
    return node is not None and node.is_awaited and not task.status.state.ended
