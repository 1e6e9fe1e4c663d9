"""Which tasks of a lower priority must stop so that a pending task fits.

The pending task is nominated for their node. That keeps the room for it while they stop; otherwise
their own successors would take it. The first task of a service that wakes may also take the room of
canaries, and of tasks that the autoscaler has added, if their priority is the same.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

from swarmlet.control.autoscaling.sleepers import spare_replicas
from swarmlet.control.budgets import Gate
from swarmlet.control.filters import TaskRequirements
from swarmlet.control.nodeset import NodeInfo
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.control.restart import runs_once
from swarmlet.model.objects import Service, Task
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.runtime.clock import Instant
from swarmlet.state.sidecars import group_spec
from swarmlet.state.store import StoreView

#: One decision tries this many nodes for a service, and compares this many options for each task.
MAX_TRIALS: Final = 64
_COMPARED: Final = 8


class Preemption(NamedTuple):
    """A node that has room once these tasks, and those that already stop, have ended."""

    load: NodeInfo
    victims: list[Task]


class Preemptor:
    """Finds tasks to preempt for the pending tasks of one service and version.

    ``evicted`` are the victims of this decision so far, by identifier.
    """

    def __init__(
        self,
        view: StoreView,
        policies: PolicyIndex,
        needs: TaskRequirements,
        evicted: set[str],
        now: Instant,
    ) -> None:
        #: The ID of a service whose budget has kept a task from being preempted.
        self.spared = ""
        self._now = now
        self._view = view
        self._policies = policies
        self._needs = needs
        self._evicted = evicted
        self._trials = MAX_TRIALS
        self._gain = cache(self._gain_from)
        self._takes_spares = False

    def take_spares(self, *, allowed: bool) -> None:
        """Allow taking canaries and autoscaled replicas, for the first task of a waking service."""
        if allowed != self._takes_spares:
            self._takes_spares = allowed
            self._gain.cache_clear()

    def candidates(self, loads: Iterable[NodeInfo]) -> list[NodeInfo]:
        """The nodes on which preemption may free enough resources, the most promising first."""
        ranked = []
        reservations = self._needs.reservations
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
            is_enough = cpus >= reservations.nano_cpus and memory >= reservations.memory_bytes
            if load.stopping or (priorities and is_enough):
                order = (not load.stopping, min(priorities, default=0), self._own_replicas_on(load))
                ranked.append((order, load.node.id, load))
        return [load for _, _, load in sorted(ranked)]

    def choose(self, candidates: list[NodeInfo]) -> Preemption | None:
        """The cheapest preemption for one more task. Removes hopeless nodes from ``candidates``."""
        compared = islice(self._possible_preemptions(candidates), _COMPARED)
        return min(compared, key=self._preemption_cost, default=None)

    def _possible_preemptions(self, candidates: list[NodeInfo]) -> Iterator[Preemption]:
        for load in candidates[: self._trials]:
            self._trials -= 1
            victims = self._victims_on(load)
            if victims is None:
                candidates.remove(load)
            else:
                yield Preemption(load, victims)

    def _preemption_cost(self, option: Preemption) -> tuple[int, ...]:
        highest = max((self._priority_of(task.service_id) for task in option.victims), default=0)
        return (
            bool(option.victims),
            highest,
            self._own_replicas_on(option.load),
            len(option.victims),
        )

    def _victims_on(self, load: NodeInfo) -> list[Task] | None:
        """The tasks to preempt on a node, low priority and young first; None if none would do."""
        trial = after_stops(self._view, load, self._evicted)
        gate = Gate(self._view, self._now, self._evicted)
        lower = []
        for task in self._possible_victims(load):
            if gate.stop(task):
                trial.add_task(task, -1)
                lower.append(task)
            else:
                self.spared = self.spared or task.service_id
        if self._needs.failed_filter(trial) is not None:
            return None
        victims = []
        for task in sorted(
            lower, key=lambda t: (-self._priority_of(t.service_id), t.created_at, t.id)
        ):
            trial.add_task(task)
            if self._needs.failed_capacity_filter(trial) is not None:
                trial.add_task(task, -1)
                victims.append(task)
        return victims

    def _possible_victims(self, load: NodeInfo) -> Iterator[Task]:
        """The tasks on a node that may be preempted, highest slot first."""
        taken = Counter[str]()  # the replicas that each service has lost in this decision
        if self._takes_spares:
            evicted = filter(None, map(self._view.task, self._evicted))
            taken.update(task.service_id for task in evicted)
        own_priority = self._priority_of(self._needs.service_id)
        for task in sorted(self._view.tasks_on_node(load.node.id), key=lambda t: (-t.slot, t.id)):
            if not task.is_active or task.id in self._evicted or not task.is_placed:
                continue  # its room counts as free already, and would count twice
            if task.job_iteration is not None:
                continue  # it would do its work a second time
            if not self._gain(task.service_id):
                continue
            service = self._view.service(task.service_id)
            if (
                service is None
                or self._priority_of(service.id) < own_priority
                or service.is_canary(task)
            ):
                yield task
            elif taken[service.id] < spare_replicas(self._view, service):
                # Of a service with the same priority, only what the autoscaler has added may go.
                # Otherwise a waking service could take it below its minimum.
                taken[service.id] += 1
                yield task

    def _may_give_way(self, service: Service) -> bool:
        priority = self._priority_of(service.id)
        own_priority = self._priority_of(self._needs.service_id)
        if self._takes_spares and priority == own_priority and service.id != self._needs.service_id:
            return bool(service.release or spare_replicas(self._view, service))
        return priority < own_priority

    def _gain_from(self, service_id: str) -> tuple[int, int, int] | None:
        """A service's priority, and CPU and memory reservation; None if not preemptible."""
        service = self._view.service(service_id)
        if service is None or not self._may_give_way(service):
            return None
        if service.spec.is_global:
            return None  # its task could go to no other node
        if is_sidecar(service.spec):
            return None  # its main task holds its room, so its stop would free nothing
        if runs_once(service.spec):
            return None  # its successor would do the work a second time
        if self._is_protected(service_id):
            return None
        template = group_spec(self._view, service).task_template
        if has_local_data(template, service.spec.labels):
            return None  # its successor would wait for this node, or start without its data
        reserved = template.reservations
        return self._priority_of(service_id), reserved.nano_cpus, reserved.memory_bytes

    def _is_protected(self, service_id: str) -> bool:
        """Whether a service of equal or higher priority needs this one on its node (affinity)."""
        dependents = self._policies.affinities(self._view, service_id).required_by
        own_priority = self._priority_of(self._needs.service_id)
        return any(self._priority_of(other) >= own_priority for other in dependents)

    def _priority_of(self, service_id: str) -> int:
        return self._policies.policy(service_id).priority

    def _own_replicas_on(self, load: NodeInfo) -> int:
        return load.services.get(self._needs.service_id, 0)


def after_stops(view: StoreView, load: NodeInfo, evicted: set[str]) -> NodeInfo:
    """A copy of a node's load without the tasks that are stopping, or were just evicted."""
    later = load.copy()
    for task in view.tasks_on_node(load.node.id) if load.stopping or evicted else ():
        if task.id in evicted:
            later.add_task(task, -1)
        elif not task.is_active and task.is_placed:
            later.reserve(task, -1)
    return later
