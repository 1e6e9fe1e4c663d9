"""Creates and stops tasks so that each slot of a service or job has one up-to-date task.

A replicated service has as many slots as replicas; a global one has a slot on each node that fits.
Jobs, whose tasks complete, have rules of their own (see below).
Everything is derived from the tasks in the view, so a new leader carries on wherever the old one
stopped. There are three main rules:

* A slot has one active task; while an earlier attempt may still run on a live node, its successor
  is held at READY. Only an update or a move has two: the old task and, until that may stop, its
  successor (:mod:`.replacement`).
* A slot without an active task gets one when its restart policy says so (:mod:`.restart`). A task
  on a down node fills no slot, but resumes if the node returns in time (:mod:`.lost_nodes`).
* An update (:mod:`.updater`) takes as many slots at a time as its parallelism allows. Every slot
  that is down counts against that limit, unless it was unschedulable before. A task that is not
  running is replaced at once, since that costs no availability.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, count, islice, takewhile

from msgspec.structs import replace

from swarmlet.control import dirty
from swarmlet.control.base_reconciler import BaseReconciler
from swarmlet.control.budgets import Gate
from swarmlet.control.decision import (
    ALWAYS_STEADY,
    Decision,
    DirtyKey,
    build_decision,
    change_commands,
    earlier,
    shut_down,
)
from swarmlet.control.ranking import preference_rank
from swarmlet.control.reconciler import ServiceReconciler
from swarmlet.control.schedules import timing as schedules
from swarmlet.control.sidecars import reconciler as sidecar_reconciler
from swarmlet.control.slot_index import SlotIndex, SlotPosition
from swarmlet.control.slot_status import SlotCondition, SlotRank
from swarmlet.model.objects import Service, TaskState
from swarmlet.model.placement import placement_policy
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import is_managed
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, CreateTasks
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import ChangeSet, SlotKey, StoreView
from swarmlet.state.task_claims import JobSlots
from swarmlet.state.volumes import is_beside_kept_data

# --- orchestrator -------------------------------------------------------------------------------


class Orchestrator:
    """Reconciles services incrementally, in steps of about ``limit`` slots."""

    def __init__(self, new_id: Callable[[], str], limit: int) -> None:
        self._new_id = new_id
        self._limit = limit
        self._indexes: dict[str, SlotIndex] = {}
        self._turns = count(1)
        self._last_turn: dict[str, int] = {}

    def update(self, view: StoreView, change: ChangeSet) -> set[str]:
        """Mark the slots that a log entry changed. Returns the services that need a decision."""
        keys = dirty.touched_slots(view, change)
        # The slot of a held task waits for the containers of its sidecars.
        owners = (view.task(task.main_task) for task in change.tasks.values() if task.main_task)
        keys.update(main.slot_key for main in owners if main and main.desired is TaskState.READY)
        keys.update((s.id, 0, node_id) for node_id in change.nodes for s in view.global_services())
        for key in keys:
            if key[0] in self._indexes:
                self._indexes[key[0]].stale.add(key)
        services = change.services | {key[0] for key in keys}
        mains = filter(None, map(view.service, services))
        return services | {s.id for main in mains for s in view.sidecars_naming(main.spec.name)}

    def decide(
        self,
        view: StoreView,
        services: Iterable[str],
        now: Instant,
        steady_since: Instant = ALWAYS_STEADY,
    ) -> Decision:
        """Bring the tasks of these services closer to their specs. The services take turns."""
        commands: list[AnyCommand] = []
        wakeups: dict[DirtyKey, Instant] = {}
        deferred: set[DirtyKey] = set()
        room = self._limit
        gate = Gate(view, now)  # one for all, or services that share a budget would each use it up
        for service_id in sorted(set(services), key=self._turn_order):
            if room <= 0:
                deferred.add(service_id)
                continue
            self._last_turn[service_id] = next(self._turns)
            service = view.service(service_id)
            if service is None:  # removed: its tasks are the reaper's
                room -= self._drop_index(service_id)
                if service_id in self._indexes:  # a large one is dropped in several steps
                    deferred.add(service_id)
                continue
            if is_stopped(view, service):
                self._indexes.pop(service_id, None)
                commands += self._wind_down(view, service, now)
                room -= 1 + len(view.active_tasks(service_id))
                continue
            is_bound = is_sidecar(service.spec)
            decide_sidecar = partial(
                sidecar_reconciler.decide, gate=gate, steady_since=steady_since
            )
            decide_tasks = decide_sidecar if is_bound else schedules.decide
            runs = decide_tasks(view, service, now, self._new_id, self._limit)
            commands += runs.commands
            if runs.wake_at is not None:
                wakeups[service_id] = runs.wake_at
            if is_bound or runs.commands or schedules.is_scheduled_job(view, service):
                self._indexes.pop(service_id, None)
                room -= 1 + len(view.tasks_of_service(service_id))
                room -= sum(len(c.tasks) for c in runs.commands if isinstance(c, CreateTasks))
                continue
            if service_id not in self._indexes:
                self._indexes[service_id] = SlotIndex(view, service)
            index = self._indexes[service_id]
            # Slots from all over a large index cost twice as much as those at its end.
            room -= index.refresh(view, service, now, max(1, self._limit // 2), steady_since)
            if index.stale:  # with outdated counts, it could create or stop too many tasks
                deferred.add(service_id)
                continue
            reconciler_type = _reconciler_for(service.spec)
            plan = reconciler_type(
                view, service, now, self._new_id, index=index, limit=self._limit, gate=gate
            )
            plan.reconcile()
            commands += plan.commands()
            room -= plan.size
            wake_at = earlier(plan.wake_at, runs.wake_at)
            if wake_at is not None:
                wakeups[service_id] = wake_at
        return replace(build_decision(commands, wakeups), deferred=frozenset(deferred))

    def _wind_down(self, view: StoreView, service: Service, now: Instant) -> list[AnyCommand]:
        """End the tasks and runs of a stopped service. Its update stands still until the start.

        No budget holds these stops: as when it is removed, the user has asked for all of them.
        """
        if is_sidecar(service.spec):
            return []  # its tasks stop with their main tasks
        runs = schedules.decide(view, service, now, self._new_id, self._limit)
        if runs.commands:
            return list(runs.commands)  # first, or a run would count its stopped tasks as failed
        tasks = islice(view.active_tasks(service.id), self._limit)
        return list(change_commands([shut_down(task.id) for task in tasks]))

    def _drop_index(self, service_id: str) -> int:
        """Free up to ``limit`` cached slots of a removed service. Returns how many it freed."""
        index = self._indexes.get(service_id)
        removed = index.shrink(self._limit) if index else 0
        if removed < self._limit:
            self._indexes.pop(service_id, None)
            del self._last_turn[service_id]
        return removed

    def _turn_order(self, service_id: str) -> tuple[int, str]:
        return self._last_turn.get(service_id, 0), service_id


def _reconciler_for(spec: ServiceSpec) -> type[BaseReconciler]:
    if spec.is_job:
        return GlobalJobReconciler if spec.is_global else ReplicatedJobReconciler
    return _GlobalReconciler if spec.is_global else _ReplicatedReconciler


class _ReplicatedReconciler(ServiceReconciler):
    """Reconciles a replicated service. Slots count from 1, and may have gaps after scaling down."""

    def scale(self) -> bool:
        """Add or remove slots to match the replicas. Returns whether one step was enough."""
        index = self.index
        occupied = index.count(SlotCondition.RUNNING) + index.count(SlotCondition.STARTING)
        missing = self.service.spec.replicas - occupied
        self.cutoff = (SlotRank.DISPLACED, 0, "")
        if missing > 0:
            self._fill_empty(missing)
        # Slots that do not run are removed first, then those that do not serve.
        serving = (
            position
            for position in self._running_surplus()
            if SlotCondition.UNREADY not in index.at(position).conditions
        )
        order: Iterator[SlotPosition] = chain(
            reversed(index.positions(SlotCondition.STARTING)),
            self._busy_last(chain(reversed(index.positions(SlotCondition.UNREADY)), serving)),
        )
        members = (self.service, *sidecars_of(self.view, self.service))
        if any(is_managed(m.spec) for m in members):  # a slot's number may name its volume: no gaps
            filled = map(index.positions, (SlotCondition.STARTING, SlotCondition.RUNNING))
            order = chain(heapq.merge(*(reversed(part) for part in filled), reverse=True))
        elif missing < 0 and self.view.volumes:
            order = self._kept_data_last(order)
        surplus = list(islice(order, max(0, min(-missing, self.limit))))
        # A lost slot beyond the cutoff would be one too many when its node is back.
        retained = index.count(SlotCondition.LOST, self.cutoff)
        surplus += index.positions(SlotCondition.LOST)[retained : retained + self.limit]
        for position in surplus:
            self.remove_slot(index.at(position).key)
        return -missing <= self.limit

    def _kept_data_last(self, order: Iterable[SlotPosition]) -> Iterator[SlotPosition]:
        """Put the slots on the node with the service's data last, so scaling down spares them."""
        spared = []
        for position in order:
            task = self.index.at(position).task
            if task and is_beside_kept_data(self.view, task):
                spared.append(position)
            else:
                yield position
        yield from spared

    def _busy_last(self, running: Iterable[SlotPosition]) -> Iterator[SlotPosition]:
        """Reorder slots so that those with tasks that the autoscaler found busy come last."""
        busy = set(self.service.scaling.busy if self.service.scaling else ())
        spared = []
        for position in running:
            task = self.index.at(position).task if busy else None
            if task and task.id in busy:
                spared.append(position)
            else:
                yield position
        yield from spared

    def _running_surplus(self) -> Iterator[SlotPosition]:
        """Running slots, in the reverse of the order in which the scheduler fills nodes."""
        policy = placement_policy(self.service.spec.labels, self.view.cluster_labels)
        tiers: dict[int, dict[str, list[SlotPosition]]] = {}
        for node_id, slots in self.index.running.items():
            tiers.setdefault(preference_rank(policy, self.view.node(node_id)), {})[node_id] = slots
        for _, running in sorted(tiers.items(), reverse=True):
            if policy.pack:
                for slots in sorted(running.values(), key=lambda s: (-len(s), s), reverse=True):
                    yield from reversed(slots)
            else:
                yield from _pick_from_busiest_nodes(running)

    def _fill_empty(self, missing: int) -> None:
        """Choose ``missing`` empty or new slots to reach the replica count, and create tasks."""
        index = self.index
        free = missing - index.count(SlotCondition.EMPTY, (SlotRank.FREE, 0, ""))
        if free < 0:
            self.cutoff = index.positions(SlotCondition.EMPTY)[missing]
        else:
            self.cutoff = (SlotRank.FREE, index.free_number(free), "")
        self.new_slots = missing - index.count(SlotCondition.EMPTY, self.cutoff)
        keys = chain(
            (slot.key for slot in index.slots(SlotCondition.STARTABLE, self.cutoff)),
            ((self.service.id, index.free_number(nth), "") for nth in range(free)),
        )
        for key in islice(keys, self.limit):
            self.fill_slot(key)


class _GlobalReconciler(ServiceReconciler):
    """Reconciles a global service: one slot on each suitable node. Paused nodes get no new task."""

    def scale(self) -> bool:
        """Create a task on each suitable node that lacks one."""
        for slot in self.first_slots(SlotCondition.STARTABLE):
            self.fill_slot(slot.key)
        return True


def _pick_from_busiest_nodes(running: Mapping[str, list[SlotPosition]]) -> Iterator[SlotPosition]:
    """Yield the nodes' slots, each time the highest slot of the node that has most left."""
    heap = [(-len(slots), -slots[-1][1], node_id) for node_id, slots in running.items() if slots]
    heapq.heapify(heap)
    while heap:
        negated, _, node_id = heapq.heappop(heap)
        slots = running[node_id]
        remaining = -negated - 1
        yield slots[remaining]
        if remaining:
            heapq.heappush(heap, (-remaining, -slots[remaining - 1][1], node_id))


# --- jobs ---------------------------------------------------------------------------------------
# Jobs to tasks: each slot is filled until one of its tasks has completed.
#
# A replicated job has as many slots as completions are wanted, and fills so many at a time; a
# global one has a slot on each node that fits, at any time. What is done and what is taken is read
# off the tasks (:mod:`swarmlet.state.task_claims`), so a new leader carries on wherever the old one
# stopped. Unlike those of services (:mod:`.reconciler`), a job's tasks are made when they may run,
# never held before: a slot that waits for its restart delay leaves its room to others.


class _JobReconciler(BaseReconciler):
    def slots(self) -> Iterable[SlotKey]:
        """The job's slots that may get a task now, in the order in which to start them."""
        raise NotImplementedError

    def reconcile(self) -> None:
        """Stop the job's unwanted tasks, and create as many as its concurrency allows."""
        for slot in self.first_slots(SlotCondition.ACTIONABLE):
            self._changes += slot.stops
        if self.service.is_stopped:
            for task in islice(self.view.active_tasks(self.service.id), self.limit):
                if task.status.state < TaskState.STARTING:
                    self.stop(task)
            return
        capacity = JobSlots(self.view, self.service).capacity
        for key in islice(self.slots(), max(0, min(capacity, self.limit))):
            self.add(key)


class ReplicatedJobReconciler(_JobReconciler):
    def slots(self) -> Iterable[SlotKey]:
        """The free slots up to the job's total completions, in ascending order."""
        job = self.service.spec.mode.replicated_job
        total = job.total_completions or 0 if job else 0
        numbers = takewhile(lambda number: number <= total, map(self.index.free_number, count()))
        return ((self.service.id, number, "") for number in numbers)


class GlobalJobReconciler(_JobReconciler):
    """Reconciles a global job: one completion on each suitable node, including later ones."""

    def slots(self) -> Iterable[SlotKey]:
        """The slots of the suitable nodes on which a task may start now."""
        return (slot.key for slot in self.index.slots(SlotCondition.STARTABLE))
