"""Finds updates that wait for each other, because their services swap ports, devices or nodes.

An old task stops only when its successor has a place (:mod:`.replacement`). If each successor needs
the room of another's old task, none would ever get one. These old tasks stop first.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from swarmlet.control import replacement
from swarmlet.control.filters import TaskRequirements
from swarmlet.control.nodeset import NodeInfo
from swarmlet.model.objects import Task
from swarmlet.state import volumes
from swarmlet.state.store import StoreView


class _Wait(NamedTuple):
    """A successor that has no node yet, and the old task that runs until it gets one."""

    successor: Task
    needs: TaskRequirements
    old: Task


def tasks_to_stop(
    view: StoreView,
    loads: Mapping[str, NodeInfo],
    unplaced: Iterable[Task],
    needs_of: Callable[[Task], TaskRequirements],
) -> list[Task]:
    """The old tasks whose ``unplaced`` successors all get a node once all of them have ended."""
    waits = []
    for successor in unplaced:
        if old := replacement.predecessor_of(view, successor):
            waits.append(_Wait(successor, needs_of(successor), old))
    # Within one service, a successor may have the room of its own predecessor.
    while len({wait.old.service_id for wait in waits}) > 1:
        fitting = _fitting(view, loads, waits)
        if len(fitting) == len(waits):
            return [wait.old for wait in waits]
        # The old tasks of the others stay, and their room may be what these have counted on.
        waits = fitting
    return []


def _fitting(view: StoreView, loads: Mapping[str, NodeInfo], waits: list[_Wait]) -> list[_Wait]:
    """The pending replacements that would each find a node if all old tasks had ended."""
    later = {node_id: load.copy() for node_id, load in loads.items()}
    for wait in waits:
        if load := later.get(wait.old.node_id):
            load.reserve(wait.old, -1)
    fitting = []
    for wait in waits:
        data_node, obstacle = volumes.affinity(view, wait.successor)
        if obstacle:
            continue
        required_node = wait.successor.node_id or data_node
        for node_id, load in sorted(later.items()):
            if required_node in {"", node_id} and wait.needs.failed_filter(load) is None:
                load.reserve(wait.successor, 1)
                fitting.append(wait)
                break
    return fitting
