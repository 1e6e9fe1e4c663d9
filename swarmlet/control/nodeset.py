"""The load of each node, by which the scheduler ranks nodes, updated incrementally.

A :class:`NodeSet` depends only on the store: built from a view or updated by changes, it is the
same (tests/property). So it can be thrown away at any time, and a new leader builds its own.
"""

import copy
from collections.abc import Container
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.model.generic_resources import count_by_kind, named_resources
from swarmlet.model.objects import Node, Task, TaskState
from swarmlet.model.specs import NamedResource, PortConfig, Resources
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import ChangeSet, StoreView

_K = TypeVar("_K")

HostPort = tuple[str, int]

_NO_RESOURCES: Final = Resources()
_FAILED: Final = frozenset({TaskState.FAILED, TaskState.REJECTED})

FailureTimes = dict[tuple[str, int], dict[str, Instant]]


class NodeInfo(msgspec.Struct):
    """One node and the load of its tasks.

    ``tasks`` and ``services`` count the active tasks; resources and ports are held until a task has
    ended, active or not. ``failures`` are by service and version, then by task; ``rejections`` are
    those of them that the node could not prepare. ``stopping`` counts the tasks that are no longer
    active and have not ended. The excess is what tasks use beyond their reservations. A pending
    task counts on the node that it is nominated for.
    """

    node: Node
    tasks: int = 0
    services: dict[str, int] = {}
    cpus: int = 0
    memory: int = 0
    excess_cpus: int = 0
    excess_memory: int = 0
    stopping: int = 0
    generic: dict[str, int] = {}
    named: dict[NamedResource, int] = {}
    ports: dict[HostPort, int] = {}
    failures: FailureTimes = {}
    rejections: FailureTimes = {}

    def copy(self) -> "NodeInfo":
        """A copy on which tasks can be added and removed without changing this load."""
        other = copy.copy(self)
        other.services = dict(self.services)
        other.ports = dict(self.ports)
        other.generic = dict(self.generic)
        other.named = dict(self.named)
        return other

    @property
    def capacity(self) -> Resources:
        return self.node.description.resources if self.node.description else _NO_RESOURCES

    def utilization(self, task: Task) -> float:
        """The share of the scarcer resource that is reserved or used, with one more task."""
        reserved = task.reservations
        used = task.usage or _NO_RESOURCES
        cpus = self.cpus + self.excess_cpus + max(reserved.nano_cpus, used.nano_cpus)
        memory = self.memory + self.excess_memory + max(reserved.memory_bytes, used.memory_bytes)
        capacity = self.capacity
        return max(cpus / (capacity.nano_cpus or 1), memory / (capacity.memory_bytes or 1))

    def free_memory(self, *, spares_machine: bool) -> int:
        """The memory that is not reserved; see :attr:`Service.spares_machines`."""
        description = self.node.description
        kept = description.kept_memory if description and spares_machine else 0
        return self.capacity.memory_bytes - kept - self.memory

    def has_capacity(self, reservations: Resources, *, spares_machine: bool = False) -> bool:
        """Whether these reservations fit beside the current ones. Empty reservations always fit."""
        description = self.node.description
        capacity = description.resources if description else _NO_RESOURCES
        if reservations.nano_cpus and reservations.nano_cpus > capacity.nano_cpus - self.cpus:
            return False
        memory = reservations.memory_bytes
        if memory and memory > self.free_memory(spares_machine=spares_machine):
            return False
        if not reservations.generic_resources:
            return True
        owned = count_by_kind(capacity.generic_resources)
        if requested_names := named_resources(reservations.generic_resources):
            free = named_resources(capacity.generic_resources) - self.named.keys()
            if not requested_names <= free:
                return False
        return all(
            count <= owned.get(kind, 0) - self.generic.get(kind, 0)
            for kind, count in count_by_kind(reservations.generic_resources).items()
        )

    def add_task(self, task: Task, sign: int = 1) -> None:
        """Add an active task and its reservations to the load; ``sign`` -1 subtracts them."""
        self.count_task(task, sign)
        self.reserve(task, sign)

    def count_task(self, task: Task, sign: int) -> None:
        """Add ``sign`` to the task counts of the node and of the task's service."""
        if task.main_task:  # a group counts as its main task
            return
        self.tasks += sign
        _add(self.services, task.service_id, sign)

    def reserve(self, task: Task, sign: int) -> None:
        """Add a task's resources and host ports to the load; ``sign`` -1 subtracts them."""
        reservations = task.reservations
        self.cpus += sign * reservations.nano_cpus
        self.memory += sign * reservations.memory_bytes
        if task.usage is not None:
            self.excess_cpus += sign * max(0, task.usage.nano_cpus - reservations.nano_cpus)
            self.excess_memory += sign * max(0, task.usage.memory_bytes - reservations.memory_bytes)
        if reservations.generic_resources:
            for kind, amount in count_by_kind(reservations.generic_resources).items():
                _add(self.generic, kind, sign * amount)
            for name in named_resources(task.generic_resources or reservations.generic_resources):
                _add(self.named, name, sign)
        if task.ports:
            for port in host_ports(task.ports):
                _add(self.ports, port, sign)

    def recent_failures(self, service: str, spec_version: int, since: Instant) -> int:
        """How many tasks of a service and version have failed on this node since a time."""
        times = self.failures.get((service, spec_version))
        return sum(failed_at >= since for failed_at in times.values()) if times else 0

    def has_rejected(self, service: str, spec_version: int, since: Instant) -> bool:
        """Whether this node has failed to prepare a task of a service and version since a time."""
        times = self.rejections.get((service, spec_version))
        return bool(times and max(times.values()) >= since)


class NodeSet:
    """The load of every node, and the placement policy of every service."""

    def __init__(self) -> None:
        self.loads: dict[str, NodeInfo] = {}
        self.policies = PolicyIndex()
        self._counted_tasks: dict[str, Task] = {}
        self._nominees: dict[str, Task] = {}

    @classmethod
    def from_view(cls, view: StoreView) -> "NodeSet":
        nodes = cls()
        nodes.loads = {node.id: NodeInfo(node) for node in view.nodes()}
        nodes.policies.update(view, (service.id for service in view.services()), cluster=True)
        for task in view.tasks():
            nodes._add(task)
        return nodes

    def update(self, view: StoreView, change: ChangeSet) -> None:
        """Update the loads with the changes of a log entry. The cost grows with the change."""
        self.policies.update(view, change.services, cluster=change.cluster)
        for task_id in change.tasks:
            self._remove(task_id)
        for node_id in change.nodes:
            self._refresh(view, node_id)
        for task_id in change.tasks:
            task = view.task(task_id)
            if task is not None:
                self._add(task)

    def _refresh(self, view: StoreView, node_id: str) -> None:
        node = view.node(node_id)
        load = self.loads.get(node_id)
        if node is None:
            self.loads.pop(node_id, None)
        elif load is not None:
            load.node = node
        else:
            self.loads[node_id] = NodeInfo(node)
            nominees = [task for task in self._nominees.values() if task.nominated_node == node_id]
            for task in (*view.tasks_on_node(node_id), *nominees):
                self._counted_tasks.pop(task.id, None)
                self._add(task)

    def _add(self, task: Task) -> None:
        self._remove(task.id)  # a new node and a change of its task come together
        if task.nominated_node and task.is_active and task.status.state <= TaskState.PENDING:
            self._nominees[task.id] = task
            if load := self.loads.get(task.nominated_node):
                self._counted_tasks[task.id] = replace(task, node_id=task.nominated_node)
                load.add_task(task)
        elif task.node_id in self.loads and _occupies_node(task):
            self._counted_tasks[task.id] = task
            _count_task(self.loads[task.node_id], task, 1)

    def _remove(self, task_id: str) -> None:
        self._nominees.pop(task_id, None)
        task = self._counted_tasks.pop(task_id, None)
        load = self.loads.get(task.node_id) if task is not None else None
        if task is not None and load is not None:
            _count_task(load, task, -1)


def load_of(view: StoreView, node: Node, *, without: Container[str] = ()) -> NodeInfo:
    """The load of one node; ``without`` has the IDs of tasks that do not count."""
    load = NodeInfo(node)
    for task in view.tasks_on_node(node.id):
        if task.id not in without and _occupies_node(task):
            _count_task(load, task, 1)
    return load


def host_ports(ports: tuple[PortConfig, ...]) -> tuple[HostPort, ...]:
    return tuple(port.key for port in ports if port.publish_mode == "host" and port.published_port)


def _occupies_node(task: Task) -> bool:
    """Whether a task affects its node's load or rank: it occupies the node, or failed there."""
    state = task.status.state
    return (state >= TaskState.ASSIGNED and not state.ended) or state in _FAILED


def _count_task(load: NodeInfo, task: Task, sign: int) -> None:
    if task.status.state in _FAILED:
        _count_failure(load.failures, task, sign)
        if task.status.state is TaskState.REJECTED:
            _count_failure(load.rejections, task, sign)
        return
    load.reserve(task, sign)
    if task.is_active:
        load.count_task(task, sign)
    else:
        load.stopping += sign


def _count_failure(failures: FailureTimes, task: Task, sign: int) -> None:
    key = (task.service_id, task.spec_version)
    if sign > 0:
        failures.setdefault(key, {})[task.id] = task.status.at
        return
    times = failures.get(key, {})
    times.pop(task.id, None)
    if not times:
        failures.pop(key, None)


def _add(counts: dict[_K, int], key: _K, amount: int) -> None:
    """Add to a counter. A key that reaches zero is deleted, so that equal loads compare equal."""
    total = counts.get(key, 0) + amount
    if total:
        counts[key] = total
    else:
        counts.pop(key, None)
