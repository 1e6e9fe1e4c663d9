"""Keeps the shortage of one node from spreading: where tasks go, and when an ended one returns."""

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from swarmlet.control.placement.measured_room import MeasuredRoom
from swarmlet.model.objects import Node, Task
from swarmlet.model.pressure import Supply
from swarmlet.runtime.clock import SECOND, Nanos
from swarmlet.state.store import StoreView

#: A task that its node has ended returns after the first rest, and then ever more slowly.
FIRST_REST: Final = 10 * SECOND
REST_FACTOR: Final = 3
_REST_STEPS: Final = 4
LONGEST_REST: Final = FIRST_REST * REST_FACTOR ** (_REST_STEPS - 1)

#: Endings that lie further apart are separate events. A leak of weeks costs only the first rest.
IN_A_ROW_WITHIN: Final = 3_600 * SECOND


def short_of(node: Node) -> tuple[Supply, ...]:
    return node.description.short_of if node.description else ()


def delay_after_endings(history: Sequence[Task], last: Task) -> Nanos:
    """How long a slot rests after its ``last`` task, by the endings in its history."""
    if last.status.ended_for is None:
        return Nanos(0)

    def is_recent_ending(task: Task) -> bool:
        is_recent = abs(last.status.at - task.status.at) < IN_A_ROW_WITHIN
        return is_recent and task.status.ended_for is not None

    ended = (task for task in reversed(history) if task.status.state.ended)
    count = len(list(takewhile(is_recent_ending, ended)))
    return Nanos(min(FIRST_REST * REST_FACTOR ** max(count - 1, 0), LONGEST_REST))


def endings_to_retain(newest_ended: Sequence[Task]) -> list[Task]:
    """A replica's latest tasks that a node ended for a shortage. They delay its next start."""
    return list(takewhile(lambda task: task.status.ended_for, newest_ended[:_REST_STEPS]))


def last_placed(view: StoreView, task: Task) -> Task | None:
    """The latest other task of a slot that had a node."""
    others = (t for t in view.tasks_in_slot(task.slot_key) if t.node_id and t.id != task.id)
    return max(others, key=lambda other: (other.created_at, other.id), default=None)


def replaces_lost_task(view: StoreView, task: Task) -> bool:
    """Whether the node on which a task's slot last ran is down."""
    before = last_placed(view, task) if view.down_nodes() else None
    return before is not None and before.node_id in view.down_nodes()


def measured_room(view: StoreView) -> MeasuredRoom:
    """The room for the tasks of the down nodes."""
    return MeasuredRoom(filter(None, map(view.node, view.down_nodes())))


def ended_predecessor(view: StoreView, task: Task) -> Task | None:
    """The task before this one, if its node has ended it. A new version starts afresh."""
    before = last_placed(view, task)
    if before and before.status.ended_for and before.spec_version == task.spec_version:
        return before
    return None


def reason_to_wait(view: StoreView, task: Task, bound_to: str) -> str:
    """Why a task must wait after its node has ended its predecessor; "" if it need not.

    A disk stays full when its writer ends. The successor would take what was kept for the others,
    unless it is ``bound_to`` another node, to which its volume or its main task has moved.
    """
    ended = ended_predecessor(view, task)
    if ended is None or bound_to not in {"", ended.node_id}:
        return ""
    supply = ended.status.ended_for
    node = view.node(ended.node_id)
    if node is None or not node.schedulable or supply is None:
        return ""
    if not (supply.is_on_disk and supply in short_of(node)):
        return ""
    return f"it was ended for filling the disk of {node.display_name}, and waits for room there"


def has_other_replica(view: StoreView, task: Task) -> bool:
    """Whether another slot of a task's service has a task on a node that is up."""
    down = view.down_nodes()
    return any(
        other.is_placed and other.slot != task.slot and other.node_id not in down
        for other in view.active_tasks(task.service_id)
    )
