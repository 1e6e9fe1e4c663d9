"""Which tasks of a lower priority must stop so that a pending task fits.

The pending task is nominated for their node. That keeps the room for it while they stop; otherwise
their own successors would take it.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

from swarmlet.control.filters import TaskRequirements
from swarmlet.control.nodeset import NodeInfo
from swarmlet.control.policies import PolicyIndex
from swarmlet.model.objects import Task, TaskState
from swarmlet.model.volume_labels import has_local_data
from swarmlet.state.store import StoreView

#: One decision tries so many nodes for a service, and compares so many that work for each task.
MAX_TRIALS: Final = 64
_COMPARED: Final = 8


class Preemption(NamedTuple):
    """A node that has room once these tasks, and those that already stop, have ended."""

    load: NodeInfo
    victims: list[Task]


class Preemptor:
    """Finds room for the tasks of one service and version.

    ``evicted`` are the victims of this decision so far, by identifier.
    """

    def __init__(
        self, view: StoreView, policies: PolicyIndex, needs: TaskRequirements, evicted: set[str]
    ) -> None:
        self._view = view
        self._policies = policies
        self._needs = needs
        self._evicted = evicted
        self._trials = MAX_TRIALS
        self._gain = cache(self._gain_from)

    def candidates(self, loads: Iterable[NodeInfo]) -> list[NodeInfo]:
        """The nodes that are worth a trial, by an estimate; the most promising first."""
        ranked, asked = [], self._needs.reservations
        for load in loads if self._trials else ():
            if not load.node.schedulable or self._needs.mismatch(load.node) is not None:
                continue
            cpus = load.capacity.nano_cpus - load.cpus
            memory = load.capacity.memory_bytes - load.memory
            priorities = []
            for service_id, count in load.services.items():
                if gain := self._gain(service_id):
                    priorities.append(gain[0])
                    cpus += count * gain[1]
                    memory += count * gain[2]
            is_enough = cpus >= asked.nano_cpus and memory >= asked.memory_bytes
            if load.stopping or (priorities and is_enough):
                order = (not load.stopping, min(priorities, default=0), self._replicas(load))
                ranked.append((order, load.node.id, load))
        return [load for _, _, load in sorted(ranked)]

    def choose(self, candidates: list[NodeInfo]) -> Preemption | None:
        """The cheapest way to place one more task. Nodes that have none leave ``candidates``."""
        return min(islice(self._options(candidates), _COMPARED), key=self._cost, default=None)

    def _options(self, candidates: list[NodeInfo]) -> Iterator[Preemption]:
        for load in candidates[: self._trials]:
            self._trials -= 1
            victims = self._victims(load)
            if victims is None:
                candidates.remove(load)
            else:
                yield Preemption(load, victims)

    def _cost(self, option: Preemption) -> tuple[int, ...]:
        highest = max((self._priority(task.service_id) for task in option.victims), default=0)
        return bool(option.victims), highest, self._replicas(option.load), len(option.victims)

    def _victims(self, load: NodeInfo) -> list[Task] | None:
        """Remove all that may go, then put back what fits: by priority, then by age."""
        trial = after_stops(self._view, load, self._evicted)
        lower = []
        for task in self._view.tasks_on_node(load.node.id):
            stays = task.is_active and task.id not in self._evicted
            if stays and _holds_room(task) and self._gain(task.service_id):
                trial.add_task(task, -1)
                lower.append(task)
        if self._needs.failed_filter(trial) is not None:
            return None
        victims = []
        for task in sorted(
            lower, key=lambda t: (-self._priority(t.service_id), t.created_at, t.id)
        ):
            trial.add_task(task)
            if self._needs.failed_capacity_filter(trial) is not None:
                trial.add_task(task, -1)
                victims.append(task)
        return victims

    def _gain_from(self, service_id: str) -> tuple[int, int, int] | None:
        """The priority, processors and memory of a service's tasks, if they may be victims."""
        service, priority = self._view.service(service_id), self._priority(service_id)
        if (
            service is None
            or priority >= self._priority(self._needs.service_id)
            or service.spec.is_global
            or self._is_protected(service_id)
            or has_local_data(service.spec.task_template, service.spec.labels)
        ):
            return None
        reserved = service.spec.task_template.reservations
        return priority, reserved.nano_cpus, reserved.memory_bytes

    def _is_protected(self, service_id: str) -> bool:
        """A service inherits the priority of those that must run beside it."""
        dependents = self._policies.affinities(self._view, service_id).required_by
        own = self._priority(self._needs.service_id)
        return any(self._priority(other) >= own for other in dependents)

    def _priority(self, service_id: str) -> int:
        return self._policies.policy(service_id).priority

    def _replicas(self, load: NodeInfo) -> int:
        return load.services.get(self._needs.service_id, 0)


def after_stops(view: StoreView, load: NodeInfo, evicted: set[str]) -> NodeInfo:
    """A copy of a node's load without the tasks that are stopping, or were just evicted."""
    later = load.copy()
    for task in view.tasks_on_node(load.node.id) if load.stopping or evicted else ():
        if task.id in evicted:
            later.add_task(task, -1)
        elif not task.is_active and _holds_room(task):
            later.reserve(task, -1)
    return later


def _holds_room(task: Task) -> bool:
    return TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING
