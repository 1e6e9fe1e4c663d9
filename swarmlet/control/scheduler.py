"""Which node runs which task, and why a task finds none.

Tasks of one service and version ask the same of a node, so they are placed as a group: each node is
checked once, those that fit go into a heap, and each placement costs one step in it. Ranking is
swarmkit's: nodes where this version failed often lately come last, then the fewest tasks of the
service, then the fewest tasks in all. Placement preferences make a tree with a heap at each leaf.
"""

import heapq
import zlib
from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from swarmlet.clock import SECOND, Instant
from swarmlet.control.decision import Decision, change_commands
from swarmlet.control.filters import FilterReason, TaskRequirements, explain
from swarmlet.control.lost_nodes import is_down
from swarmlet.control.nodeset import NodeInfo, NodeSet
from swarmlet.control.updater import scheduling_priority
from swarmlet.model.constraints import node_attribute
from swarmlet.model.generic_resources import named_resources
from swarmlet.model.objects import Task, TaskState, TaskStatus
from swarmlet.state import ingress, volumes
from swarmlet.state.allocator import network_full_message
from swarmlet.state.commands import TaskChange
from swarmlet.state.ipam import REST
from swarmlet.state.store import StoreView

#: A node on which a version of a service failed this often within the period comes last
#: (swarmkit's maxFailures and monitorFailures).
MAX_FAILURES: Final = 5
FAILURE_PERIOD: Final = 5 * 60 * SECOND

#: Knuth's multiplicative hash. A CRC alone is linear: the same few nodes would win most ties.
_MIX: Final = 2_654_435_761
_MASK: Final = 0xFFFF_FFFF

ASSIGNED_MESSAGE: Final = "scheduler assigned task to node"
PENDING_MESSAGE: Final = "pending task scheduling"

#: The last item is the identifier of the task.
Priority = tuple[bool, int, Instant, str, int, str]


def decide(
    view: StoreView,
    now: Instant,
    *,
    tasks: Iterable[str] | None = None,
    nodes: NodeSet | None = None,
) -> Decision:
    """Place these tasks, or all that wait. ``nodes`` must be up to date; it is left as it was."""
    round_ = _SchedulingPass(view, NodeSet.from_view(view) if nodes is None else nodes, now)
    waiting = _pending_tasks(view, tasks)
    round_.discount(_tasks_being_replaced(view, waiting))
    for group in _groups(waiting):
        round_.resolve(group)
    round_.undo()
    # An address that was given back rests before it is given again: nothing else tells its end.
    wake_at = Instant(now + REST) if round_.full else None
    return Decision(change_commands(round_.changes), wake_at)


def _pending_tasks(view: StoreView, tasks: Iterable[str] | None) -> list[Task]:
    """Tasks to place, the oldest first; the order does not depend on that of the tables.

    But before all others those that replace a task which an update stops (:mod:`.updater`).
    """
    if tasks is None:
        pending = list(view.unassigned())
    else:
        requested = (view.task(task_id) for task_id in set(tasks))
        pending = [
            t for t in requested if t and t.is_active and t.status.state <= TaskState.PENDING
        ]
    return sorted(pending, key=lambda task: priority(view, task))


def priority(view: StoreView, task: Task) -> Priority:
    """The lower, the sooner a task is placed."""
    return (*scheduling_priority(view, task), task.created_at, task.service_id, task.slot, task.id)


def _tasks_being_replaced(view: StoreView, waiting: Iterable[Task]) -> list[Task]:
    """Tasks that run until one of those that wait takes their slot (a start-first update)."""
    return [
        other
        for task in waiting
        for other in view.tasks_in_slot(task.slot_key)
        if other.is_active and other.node_id and other.status.state >= TaskState.ASSIGNED
    ]


def _groups(tasks: Iterable[Task]) -> Iterable[list[Task]]:
    """Tasks of one service and version; groups in the order of their first tasks.

    But first those that ask for resources by name: others can do with what is left.
    """
    groups: dict[tuple[str, int], list[Task]] = {}
    for task in tasks:
        groups.setdefault((task.service_id, task.spec_version), []).append(task)
    return sorted(
        groups.values(),
        key=lambda group: not named_resources(group[0].spec.reservations.generic_resources),
    )


class _SchedulingPass:
    """One call of :func:`decide`: placements so far, which later ones must respect."""

    def __init__(self, view: StoreView, nodes: NodeSet, now: Instant) -> None:
        self.changes: list[TaskChange] = []
        self.full: set[str] = set()  # networks without a free address for a task
        self._view = view
        self._nodes = nodes
        self._free_addresses: dict[str, int] = {}  # addresses left, by network
        self._now = now
        self._reservations: list[tuple[NodeInfo, Task]] = []
        self._discounted: list[tuple[NodeInfo, Task]] = []
        self._assigned = TaskStatus(state=TaskState.ASSIGNED, at=now, message=ASSIGNED_MESSAGE)

    def discount(self, replaced: Iterable[Task]) -> None:
        """Rank, and limit the number of replicas on a node, as it will be without these tasks.

        What they hold (resources, ports) they hold until they have ended.
        """
        for task in replaced:
            load = self._nodes.loads.get(task.node_id)
            if load is not None:
                load.count_task(task, -1)
                self._discounted.append((load, task))

    def resolve(self, group: list[Task]) -> None:
        """Place the tasks of one service and version."""
        needs = TaskRequirements.from_task(group[0], encrypted=self._is_encrypted(group[0]))
        unpinned = []
        for task in group:
            data_node, wait = volumes.affinity(self._view, task)
            if wait:
                self._refuse(task, wait)
            elif task.node_id or data_node:
                self._schedule_preassigned(task, needs, task.node_id or data_node)
            else:
                unpinned.append(task)
        if unpinned:
            self._schedule_group(unpinned, needs)

    def _is_encrypted(self, task: Task) -> bool:
        networks = (self._view.network(a.network_id) for a in task.attachments)
        return any(network is not None and network.spec.encrypted for network in networks)

    def _has_addresses(self, task: Task) -> bool:
        """Whether each network of a task has an address left; else the task is told."""
        for attachment in task.attachments:
            network_id = attachment.network_id
            if network_id not in self._free_addresses:
                self._free_addresses[network_id] = ingress.free_capacity(
                    self._view, network_id, self._now
                )
            network = self._view.network(network_id)
            if (
                not attachment.address
                and not self._free_addresses[network_id]
                and network is not None
            ):
                self.full.add(network_id)
                self._refuse(task, network_full_message(self._view, network))
                return False
        return True

    def _schedule_preassigned(self, task: Task, needs: TaskRequirements, node_id: str) -> None:
        """A task of a global service, or with local volumes: only one node can take it."""
        if not self._has_addresses(task):
            return
        load = self._nodes.loads.get(node_id)
        reason = FilterReason.NOT_READY if load is None else needs.failed_filter(load)
        if load is None or reason is not None:
            text = explain([] if reason is None else [reason])
            if not task.node_id:
                text += f": its volumes are on node {volumes.node_name(self._view, node_id)}"
            self._refuse(task, text)
            return
        load.add_task(task)
        self._assign(task, load)

    def _schedule_group(self, tasks: list[Task], needs: TaskRequirements) -> None:
        reasons: list[FilterReason] = []
        tree = self._tree(tasks[0], needs, reasons)
        text = ""
        for task in tasks:
            if not self._has_addresses(task):
                continue
            load = None if text else tree.resolve(task)
            if load is not None:
                self._assign(task, load)
                continue
            text = text or explain(reasons)
            self._refuse(task, text)

    def _tree(
        self, task: Task, needs: TaskRequirements, reasons: list[FilterReason]
    ) -> "_SpreadNode":
        levels = [
            preference.spread.spread_descriptor
            for preference in task.spec.effective_placement.preferences
            if preference.spread is not None
        ]
        since = Instant(self._now - FAILURE_PERIOD)
        leaf = _LeafFactory(task, needs, reasons, since)
        return _grow(list(self._nodes.loads.values()), levels, leaf)

    def _assign(self, task: Task, load: NodeInfo) -> None:
        self._reservations.append((load, task))
        for attachment in task.attachments:
            self._free_addresses[attachment.network_id] -= not attachment.address
        self.changes.append(TaskChange(id=task.id, node_id=load.node.id, status=self._assigned))

    def _refuse(self, task: Task, text: str) -> None:
        """Say why, unless the task says so already: an unchanged reason is not written again."""
        if (task.status.err, task.status.message) == (text, PENDING_MESSAGE):
            return
        status = TaskStatus(
            state=TaskState.PENDING, at=self._now, message=PENDING_MESSAGE, err=text
        )
        self.changes.append(TaskChange(id=task.id, status=status))

    def undo(self) -> None:
        """Leave the node set as it was: what is committed comes back to it as a change."""
        for load, task in self._reservations:
            load.add_task(task, -1)
        for load, task in self._discounted:
            load.count_task(task, 1)


class _SpreadNode(Protocol):
    """A part of the spread tree."""

    def resolve(self, task: Task) -> NodeInfo | None:
        """Put one task of the group on the best node in here; None when all are full."""
        ...


class _LeafFactory:
    """What all leaves of one group have in common."""

    def __init__(
        self, task: Task, needs: TaskRequirements, reasons: list[FilterReason], since: Instant
    ) -> None:
        self.service = task.service_id
        self.needs = needs
        self.reasons = reasons
        self._spec_version = task.spec_version
        self._since = since
        self._seed = zlib.crc32(task.service_id.encode())

    def __call__(self, loads: Sequence[NodeInfo]) -> "_Leaf":
        heap = []
        for load in loads:
            reason = self.needs.failed_filter(load)
            if reason is None:
                heap.append((*self.rank(load), load))
            else:
                self.reasons.append(reason)
        heapq.heapify(heap)
        return _Leaf(heap, self)

    def rank(self, load: NodeInfo) -> tuple[bool, int, int, int, str]:
        """The lower the better. Ties fall differently for each service, the same every time."""
        node_id = load.node.id
        failures = load.recent_failures(self.service, self._spec_version, self._since)
        tie = ((zlib.crc32(node_id.encode()) ^ self._seed) * _MIX) & _MASK
        fewest = load.services.get(self.service, 0)
        return (failures >= MAX_FAILURES, fewest, load.tasks, tie, node_id)


class _Leaf:
    """Nodes that take one more task, the best first."""

    def __init__(
        self, heap: list[tuple[bool, int, int, int, str, NodeInfo]], common: _LeafFactory
    ) -> None:
        self._heap = heap
        self._common = common

    def resolve(self, task: Task) -> NodeInfo | None:
        """See :class:`_SpreadNode`."""
        if not self._heap:
            return None
        failing, fewest, total, tie, node_id, load = self._heap[0]
        load.add_task(task)
        full = self._common.needs.failed_capacity_filter(load)
        if full is None:
            next_entry = (failing, fewest + 1, total + 1, tie, node_id, load)
            heapq.heapreplace(self._heap, next_entry)
        else:
            self._common.reasons.append(full)
            heapq.heappop(self._heap)
        return load


class _Branch:
    """The values of one label; each gets the next task when it has the fewest of the service."""

    def __init__(self, children: list[tuple[int, str, _SpreadNode]]) -> None:
        self._heap = children
        heapq.heapify(self._heap)

    def resolve(self, task: Task) -> NodeInfo | None:
        """See :class:`_SpreadNode`."""
        while self._heap:
            count, value, child = self._heap[0]
            load = child.resolve(task)
            if load is not None:
                heapq.heapreplace(self._heap, (count + 1, value, child))
                return load
            heapq.heappop(self._heap)
        return None


def _grow(loads: Sequence[NodeInfo], levels: Sequence[str], leaf: _LeafFactory) -> _SpreadNode:
    """The tree below one set of nodes. Nodes without the label are one value of it, as any other.

    A branch counts the tasks on all of its nodes, also on those that take no more: what matters is
    how many tasks are lost with the zone. (swarmkit counts those on suitable nodes only.) Those on
    nodes that are down are lost already.
    """
    if not levels:
        return leaf(loads)
    values: dict[str, list[NodeInfo]] = {}
    for load in loads:
        values.setdefault(node_attribute(levels[0], load.node), []).append(load)
    return _Branch(
        [
            (
                sum(
                    load.services.get(leaf.service, 0) for load in members if not is_down(load.node)
                ),
                value,
                _grow(members, levels[1:], leaf),
            )
            for value, members in values.items()
        ]
    )
