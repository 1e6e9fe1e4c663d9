"""Which node runs which task, and why a task finds none.

Tasks of one service and version ask the same of a node, so they are placed as a group: each node is
checked once, those that fit go into a heap, and each placement costs one step in it. Ranking is
swarmkit's: nodes where this version failed often lately come last, then the fewest tasks of the
service, then the fewest tasks in all. Placement preferences make a tree with a heap at each leaf.
A service with placement labels is ranked by :mod:`.ranking`, and may preempt other tasks
(:mod:`.placement.preemption`).
"""

import heapq
import zlib
from collections.abc import Container, Iterable, Sequence
from functools import cached_property, partial
from itertools import islice
from typing import Final, Protocol

from msgspec.structs import replace

from swarmlet.control import connectivity, evictions, kept_containers, pressure, replacement, swaps
from swarmlet.control.access.client_rights import FOREIGN_SERVICE, is_hidden_from
from swarmlet.control.autoscaling import sleepers
from swarmlet.control.budgets import RECHECK, Gate, preemption_note
from swarmlet.control.decision import Decision, change_commands, earlier
from swarmlet.control.filters import (
    ROOM_FILTERS,
    FilterReason,
    TaskRequirements,
    explain,
    explain_briefly,
)
from swarmlet.control.forwarding import cluster_encryption
from swarmlet.control.lost_nodes import is_down
from swarmlet.control.network_policies.records import is_guarded
from swarmlet.control.nodeset import NodeInfo, NodeSet
from swarmlet.control.placement import preemption as control_preemption
from swarmlet.control.placement.measured_room import MeasuredRoom
from swarmlet.control.placement.measured_use import expected_usage
from swarmlet.control.placement.preemption import Preemption, Preemptor
from swarmlet.control.placement.preferences import NO_AFFINITIES, PolicyIndex
from swarmlet.control.ranking import NodeRank, rank_node, spread_levels
from swarmlet.control.sidecars import room
from swarmlet.control.updater import is_unschedulable, scheduling_priority
from swarmlet.control.volumes import handover, left_data
from swarmlet.model import capabilities
from swarmlet.model.constraints import node_attribute
from swarmlet.model.defaults import update_policy
from swarmlet.model.encryption import Encryption
from swarmlet.model.generic_resources import named_resources
from swarmlet.model.objects import (
    Eviction,
    EvictionReason,
    EvictionState,
    Service,
    Task,
    TaskCause,
    TaskState,
    TaskStatus,
)
from swarmlet.model.placement import DEFAULT_POLICY, PlacementPolicy
from swarmlet.model.reboots import held_slots
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import ingress, volumes
from swarmlet.state.allocator import network_full_message
from swarmlet.state.commands import TaskAnnotation, TaskChange
from swarmlet.state.ipam import REST
from swarmlet.state.lookup import node_name
from swarmlet.state.sidecars import as_unplaced
from swarmlet.state.store import StoreView

#: A node on which a version of a service failed this often within the period comes last
#: (swarmkit's maxFailures and monitorFailures).
MAX_FAILURES: Final = 5
FAILURE_PERIOD: Final = 5 * 60 * SECOND

#: The errors of this many pending tasks of a group count the nodes that reject them. The others
#: give the reasons without counts, or each node that joins would cause all of them to be rewritten.
DETAILED_TASKS: Final = 50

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
    """Place these tasks, or all pending ones. ``nodes`` must be up to date, and is left as is."""
    nodes = NodeSet.from_view(view) if nodes is None else nodes
    scheduling = _SchedulingPass(view, nodes, now)
    waiting = _pending_tasks(view, tasks)
    scheduling.discount(_tasks_being_replaced(view, waiting))
    for group in _groups_by_version(waiting, nodes.policies):
        scheduling.resolve(group)
    scheduling.stop_for_swaps()
    scheduling.undo()
    # A released address is reusable only after a delay, whose end changes no state.
    wake_at = Instant(now + REST) if scheduling.full_networks else None
    wake_at = earlier(wake_at, Instant(now + RECHECK) if scheduling.awaits_budget else None)
    commands = evictions.annotation_commands(scheduling.annotations) + change_commands(
        scheduling.changes
    )
    return Decision(commands, wake_at)


def requirements(view: StoreView, policies: PolicyIndex, task: Task) -> TaskRequirements:
    """A task's requirements for its node, including encryption and affinities."""
    networks = (view.network(attachment.network_id) for attachment in task.attachments)
    encrypts_all = cluster_encryption(view) >= Encryption.SEND
    service = view.service(task.service_id)
    needs = TaskRequirements.from_task(
        task,
        encrypted=any(n is not None and (encrypts_all or n.spec.encrypted) for n in networks),
        affinities=policies.affinities(view, task.service_id),
    ).with_sidecars(view, task)
    if service and is_guarded(view, service):
        return replace(needs, has_network_policy=True)
    return needs


def may_fit(view: StoreView, policies: PolicyIndex, task: Task, loads: Iterable[NodeInfo]) -> bool:
    """False if it is certain that none of these nodes takes the task, even by preemption."""
    needs = requirements(view, policies, task)
    preempts = may_preempt(view, policies, task.service_id)
    inherits_room = replacement.predecessor_of(view, task) is not None
    return any(
        load.node.schedulable
        and (preempts or inherits_room or needs.has_capacity(load))
        and needs.mismatch(load.node) is None
        for load in loads
    )


def may_preempt(view: StoreView, policies: PolicyIndex, service_id: str) -> bool:
    """Whether any service has a lower priority than this one, or this one is waking."""
    is_higher = policies.policy(service_id).priority > policies.lowest_priority
    has_precedence = is_higher or sleepers.is_waking(view, service_id)
    return has_precedence and view.supports(capabilities.EVICTIONS)


def assigned_status(now: Instant) -> TaskStatus:
    return TaskStatus(state=TaskState.ASSIGNED, at=now, message=ASSIGNED_MESSAGE)


def _pending_tasks(view: StoreView, tasks: Iterable[str] | None) -> list[Task]:
    """The tasks to place, oldest first, regardless of the order of the store's tables.

    Successors of tasks that an update stops come before all others (:mod:`.updater`).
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
    """The sort key of a pending task: lower is placed sooner."""
    return (*scheduling_priority(view, task), task.created_at, task.service_id, task.slot, task.id)


def _tasks_being_replaced(view: StoreView, waiting: Iterable[Task]) -> list[Task]:
    """The tasks that run until one of these pending tasks replaces them."""
    return [
        other
        for task in waiting
        for other in view.tasks_in_slot(task.slot_key)
        if other.node_id and other.is_active and other.status.state >= TaskState.ASSIGNED
    ]


def _groups_by_version(tasks: Iterable[Task], policies: PolicyIndex) -> Iterable[list[Task]]:
    """Group tasks by service and version, in the order of each group's first task.

    Groups of a higher priority come first, then those that ask for resources by name.
    """
    groups: dict[tuple[str, int], list[Task]] = {}
    for task in tasks:
        groups.setdefault((task.service_id, task.spec_version), []).append(task)
    return sorted(
        groups.values(),
        key=lambda group: (
            -policies.policy(group[0].service_id).priority,
            not named_resources(group[0].spec.reservations.generic_resources),
        ),
    )


class _SchedulingPass:
    """The placements of one call of :func:`decide`, which later placements must respect."""

    def __init__(self, view: StoreView, nodes: NodeSet, now: Instant) -> None:
        self.changes: list[TaskChange] = []
        self.annotations: list[TaskAnnotation] = []
        self.full_networks: set[str] = set()  # without a free address for a task
        self.awaits_budget = False  # a task could get room, were it not for a budget
        self._view = view
        self._nodes = nodes
        self._free_addresses: dict[str, int] = {}  # addresses left, by network
        self._now = now
        self._reservations: list[tuple[NodeInfo, Task]] = []
        self._discounted: list[tuple[NodeInfo, Task]] = []
        self._assigned = assigned_status(now)
        self._placed: set[str] = set()
        self._served: set[str] = set()  # the services of those tasks
        self._held_without_room: set[str] = set()
        self._evicted: set[str] = set()
        self._preemptor: Preemptor | None = None  # of the present group

    def discount(self, replaced: Iterable[Task]) -> None:
        """Leave tasks that are being replaced out of the nodes' task counts.

        Their resources and ports stay reserved until they have ended.
        """
        for task in replaced:
            load = self._nodes.loads.get(task.node_id)
            if load is not None:
                load.count_task(task, -1)
                self._discounted.append((load, task))

    def resolve(self, group: list[Task]) -> None:
        """Place the tasks of one service and version."""
        if group[0].main_task:
            for task in group:
                self._schedule_sidecar(task)
            return
        needs = requirements(self._view, self._nodes.policies, group[0])
        self._preemptor = None
        for batch in self._batches(self._with_expected_usage(group), needs):
            staying = self._still_counted(batch, needs)
            for load, task in staying:
                load.count_task(task, 1)
            self._place(batch, group, needs)
            for load, task in staying:
                load.count_task(task, -1)

    def _batches(self, group: list[Task], needs: TaskRequirements) -> list[list[Task]]:
        """The tasks to place together. With a limit for each node, each successor goes alone."""
        if not needs.limits_replicas:
            return [group]
        replacing = {task.slot_key for _, task in self._discounted}
        successors = [[task] for task in group if task.slot_key in replacing]
        others = [task for task in group if task.slot_key not in replacing]
        return [*successors, others] if others else successors

    def _still_counted(
        self, batch: list[Task], needs: TaskRequirements
    ) -> list[tuple[NodeInfo, Task]]:
        """The tasks that are being replaced, but keep their places against these new ones."""
        counted = []
        # To affinities and preemption, the replaced tasks of other services are still there.
        if needs.affinities is not NO_AFFINITIES or self._may_preempt(needs):
            counted += [d for d in self._discounted if d[1].service_id != needs.service_id]
        if needs.limits_replicas:
            # A task leaves its place only to its own successor. Another would run beside it above
            # the limit, and cost a replica if either successor failed.
            slots = {task.slot_key for task in batch}
            own = (d for d in self._discounted if d[1].service_id == needs.service_id)
            counted += [d for d in own if d[1].slot_key not in slots]
        return counted

    def _with_expected_usage(self, group: list[Task]) -> list[Task]:
        service_id = group[0].service_id
        is_measured = self._nodes.policies.policy(service_id).measured
        usage = expected_usage(self._view, service_id) if is_measured else None
        if usage is None:
            return group
        return [t if t.usage or t.nominated_node else replace(t, usage=usage) for t in group]

    def _place(self, batch: list[Task], group: list[Task], needs: TaskRequirements) -> None:
        unpinned = []
        replacing_lost = []
        has_mounts = group[0].has_mounts
        # A plugin may refuse its volume to a second node.
        stays = any(map(replacement.is_plugin_volume, group[0].spec.container.mounts))
        service = self._view.service(group[0].service_id)
        may_sleep = has_mounts and service is not None and sleepers.may_sleep(service.spec)
        for task in batch:
            data_node, wait = volumes.affinity(self._view, task) if has_mounts else ("", "")
            if has_mounts and not wait:
                wait = handover.reason_to_wait(self._view, task, sleeps=may_sleep)
            data_node = data_node or sleepers.data_node(self._view, task)
            data_node = data_node or self._held_slots.get((task.service_id, task.slot), "")
            ended = pressure.ended_predecessor(self._view, task)
            if ended and not wait:
                wait = pressure.reason_to_wait(self._view, task, task.node_id or data_node)
            if task.nominated_node:
                is_allowed = not wait and (task.node_id or data_node) in {"", task.nominated_node}
                with replacement.room_of_predecessor(self._view, self._nodes.loads, task):
                    self._schedule_nominated(task, needs, is_allowed=is_allowed)
            elif wait:
                self._refuse(task, wait)
            elif task.node_id or data_node:
                with replacement.room_of_predecessor(self._view, self._nodes.loads, task):
                    self._schedule_preassigned(task, needs, task.node_id or data_node)
            elif preferred := self._node_with_data(task, needs):
                with replacement.room_of_predecessor(self._view, self._nodes.loads, task):
                    self._schedule_preassigned(task, needs, preferred)
            elif ended and self._can_take(ended.node_id, needs):
                # On each node that it tried, it would bring other tasks into danger.
                self._schedule_preassigned(task, needs, ended.node_id)
            elif not (stays and self._stays_on_node(task, needs)):
                if pressure.replaces_lost_task(self._view, task):
                    replacing_lost.append(task)
                else:
                    unpinned.append(task)
        # These come first, or a replacement would take the room that an update has freed for one.
        if unpinned:
            self._schedule_unpinned(unpinned, group, needs)
        if replacing_lost:
            by_use = replace(needs, measured_room=self._measured_room)
            self._schedule_unpinned(replacing_lost, group, by_use)

    def _can_take(self, node_id: str, needs: TaskRequirements) -> bool:
        load = self._nodes.loads.get(node_id)
        return load is not None and needs.failed_filter(load) is None

    def _node_with_data(self, task: Task, needs: TaskRequirements) -> str:
        """The best node that has a task's data or container, and can take the task; else "".

        Failures there do not count. A database that cannot read its files would run well on an
        empty volume.
        """
        with_volumes = left_data.preferred_nodes(self._view, task) if task.has_mounts else []
        for node_id in [*with_volumes, kept_containers.preferred_node(self._view, task)]:
            load = self._nodes.loads.get(node_id)
            if load and needs.failed_filter(self._after_predecessor(load, task)) is None:
                return node_id
        return ""

    def _after_predecessor(self, load: NodeInfo, task: Task) -> NodeInfo:
        """A node's load without the ports and resources that a task's predecessor gives up."""
        service = self._view.service(task.service_id)
        starts_first = service is not None and update_policy(service.spec.update_config).start_first
        later = load.copy()
        for other in self._view.tasks_in_slot(task.slot_key):
            if other.node_id != load.node.id or not other.is_placed:
                continue
            if other.is_active and starts_first:
                continue  # it stops only when this task runs, so each would wait for the other
            later.reserve(other, -1)
        return later

    def _stays_on_node(self, task: Task, needs: TaskRequirements) -> bool:
        """Try to place a waiting replacement on the node of the task that it replaces."""
        if replacement.predecessor_of(self._view, task) is None:
            return False
        return self._has_addresses(task) and self._take_room_of_predecessor(task, needs)

    def _has_addresses(self, task: Task) -> bool:
        """Whether each network of a task has a free address. If not, records the task's error."""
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
                self.full_networks.add(network_id)
                self._refuse(task, network_full_message(self._view, network))
                return False
        return True

    def _schedule_preassigned(self, task: Task, needs: TaskRequirements, node_id: str) -> None:
        """Place a task that only one node can take: of a global service, or with local volumes."""
        if not self._has_addresses(task):
            return
        load = self._nodes.loads.get(node_id)
        reason = FilterReason.NOT_READY if load is None else needs.failed_filter(load)
        if load is not None and reason is not None and self._preempt([task], needs, [load]):
            return
        if load is None or reason is not None:
            text = explain([] if reason is None else [reason], needs.affinities)
            cause = TaskCause.NO_NODE
            if not task.node_id:
                cause = TaskCause.PINNED
                text += f": its volumes are on node {node_name(self._view, node_id)}"
            self._refuse(
                task, text, cause, lacks_room=reason in ROOM_FILTERS, spared=self._spared_service
            )
            return
        load.add_task(task)
        self._assign(task, load)

    def _schedule_sidecar(self, task: Task) -> None:
        """Place a sidecar's task beside its main task, or move the group to a node with room."""
        main = self._view.task(task.main_task)
        load = self._nodes.loads.get(task.node_id)
        if main is None or load is None:
            return
        wait = room.wait_reason(self._view, main, task)
        if wait := wait or pressure.reason_to_wait(self._view, task, task.node_id):
            self._refuse(task, wait)
        elif (reason := room.failed_filter(load, main, task)) is None:
            growth = room.growth(main, task)
            load.add_task(growth)
            self._assign(growth, load)
        else:
            outcome = room.stay_reason(self._view, main, task)
            outcome = f"cannot move: {outcome}" if outcome else self._move_group(main, task)
            text = f"{explain([reason])}: {evictions.slot_name(main)} {outcome}"
            self._refuse(task, text, TaskCause.PINNED, lacks_room=reason in ROOM_FILTERS)

    def _move_group(self, main: Task, task: Task) -> str:
        """Queue the move of a group to a node that fits all members. Returns the outcome."""
        if main.id not in self._evicted and not (main.eviction and main.eviction.is_open):
            successor = as_unplaced(self._view, main)
            needs = requirements(self._view, self._nodes.policies, successor)
            target = self._spread_tree(successor, needs, []).resolve(successor)
            if target is None:
                return "fits on no node with its sidecars"
            gate = Gate(self._view, self._now, self._evicted)
            # A movable task is left to the migrator, which asks the budget itself.
            reason = "" if evictions.is_movable(main) else gate.obstacle(main)
            if reason:
                self.awaits_budget = True
                return f"waits for {reason}"
            self._reservations.append((target, successor))
            self._evicted.add(main.id)
            if evictions.is_movable(main):
                message = f"{evictions.slot_name(main)} needs another node for {task.service_name}"
                eviction = Eviction(
                    reason=EvictionReason.REBALANCE, target=target.node.id, message=message
                )
                self.annotations.append(evictions.record(main, eviction))
            else:
                self.changes += filter(None, [gate.stop(main)])
        return "moves to another node"

    def _schedule_unpinned(
        self, tasks: list[Task], group: list[Task], needs: TaskRequirements
    ) -> None:
        reasons: list[FilterReason] = []
        tree = self._spread_tree(tasks[0], needs, reasons)
        unplaced: list[Task] = []
        for task in tasks:
            if task.attachments and not self._has_addresses(task):
                continue
            load = None if unplaced else tree.resolve(task)
            if load is not None:
                self._assign(task, load)
            elif self._take_room_of_predecessor(task, needs):
                continue
            elif load := self._short_node_for(task, needs, reasons):
                load.add_task(task)
                self._assign(task, load)
            else:
                unplaced.append(task)
        if unplaced:
            text = explain(reasons, needs.affinities)
            brief = explain_briefly(reasons, needs.affinities)
            first = set(islice((t.id for t in group if t.id not in self._placed), DETAILED_TASKS))
            lacks_room = not ROOM_FILTERS.isdisjoint(reasons)
            loads = self._nodes.loads.values()
            with_room = (load for load in loads if _has_measured_room(load, needs))
            given_room = self._preempt(unplaced, needs, with_room)
            spared = self._spared_service
            for task in unplaced[given_room:]:
                err = text if task.id in first else brief
                self._refuse(task, err, TaskCause.NO_NODE, lacks_room=lacks_room, spared=spared)

    def _short_node_for(
        self, task: Task, needs: TaskRequirements, reasons: list[FilterReason]
    ) -> NodeInfo | None:
        """A node that takes a task although it is short or would be, since no other node does.

        Its slot's own node gets no more load by it, and else no update could mend a leak there.
        Any node is better than a service without a replica.
        """
        if FilterReason.SHORTAGE not in reasons and FilterReason.MEASURED_USE not in reasons:
            return None
        needs = replace(needs, measured_room=None)
        before = pressure.last_placed(self._view, task)
        if before and self._can_take(before.node_id, needs):
            return self._nodes.loads[before.node_id]
        if task.service_id in self._served or pressure.has_other_replica(self._view, task):
            return None
        fitting = (load for load in self._nodes.loads.values() if needs.failed_filter(load) is None)
        return min(fitting, key=lambda load: (load.tasks, load.node.id), default=None)

    def _take_room_of_predecessor(self, task: Task, needs: TaskRequirements) -> bool:
        """Place a waiting replacement on its predecessor's node; return whether it got room."""
        with replacement.room_of_predecessor(self._view, self._nodes.loads, task) as load:
            if load is None:
                return False
            if needs.failed_filter(load) is not None:
                return bool(self._preempt([task], needs, [load]))
            load.add_task(task)
            self._assign(task, load)
            return True

    @property
    def _spared_service(self) -> Service | None:
        """A service whose disruption budget has blocked preemption for the current tasks."""
        return self._view.service(self._preemptor.spared) if self._preemptor else None

    def _may_preempt(self, needs: TaskRequirements) -> bool:
        return may_preempt(self._view, self._nodes.policies, needs.service_id)

    def _preempt(
        self, tasks: list[Task], needs: TaskRequirements, loads: Iterable[NodeInfo]
    ) -> int:
        """Preempt other tasks so that these fit, in order. Returns how many were given room."""
        if not self._may_preempt(needs):
            return 0
        preemptor = self._preemptor or control_preemption.Preemptor(
            self._view, self._nodes.policies, needs, self._evicted, self._now
        )
        self._preemptor = preemptor
        is_first = not any(needs.service_id in load.services for load in self._nodes.loads.values())
        preemptor.take_spares(allowed=is_first and sleepers.is_waking(self._view, needs.service_id))
        candidates = preemptor.candidates(loads)
        for count, task in enumerate(tasks):
            preemption = preemptor.choose(candidates)
            if preemption is None:
                self.awaits_budget |= bool(preemptor.spared)
                return count
            self._nominate(task, preemption)
            preemptor.take_spares(allowed=False)
        return len(tasks)

    def _nominate(self, task: Task, preemption: "Preemption") -> None:
        load, victims = preemption
        host = load.node.hostname
        policy = self._nodes.policies.policy

        def name(subject: Task) -> str:
            level = policy(subject.service_id).priority
            return f"{evictions.slot_name(subject)} (priority {level})"

        for victim in victims:
            services = self._view.service(victim.service_id), self._view.service(task.service_id)
            preemptor = FOREIGN_SERVICE if is_hidden_from(self._view, *services) else name(task)
            message = f"{name(victim)} is preempted on {host} by {preemptor}"
            if policy(victim.service_id).priority == policy(task.service_id).priority:
                message += ", which wakes"
            eviction = Eviction(
                reason=EvictionReason.PREEMPTION, state=EvictionState.DONE, message=message
            )
            self.annotations.append(evictions.record(victim, eviction))
            self.changes += filter(None, [Gate(self._view, self._now, self._evicted).stop(victim)])
            self._evicted.add(victim.id)
        load.add_task(task)
        self._reservations.append((load, task))
        self.annotations.append(TaskAnnotation(id=task.id, nominated_node=load.node.id))
        self._refuse(task, f"waiting for other tasks to stop on {host}")

    def _schedule_nominated(self, task: Task, needs: TaskRequirements, *, is_allowed: bool) -> None:
        """Assign a nominated task to its node, keep it waiting, or withdraw the nomination."""
        load = self._nodes.loads.get(task.nominated_node)
        fits = will_fit = False
        if load is not None and is_allowed:
            load.add_task(task, -1)
            fits = needs.failed_filter(load) is None
            will_fit = (
                fits
                or needs.failed_filter(
                    control_preemption.after_stops(self._view, load, self._evicted)
                )
                is None
            )
            load.add_task(task)
        if not will_fit:
            self.annotations.append(TaskAnnotation(id=task.id, nominated_node=""))
        elif load is not None and fits and self._has_addresses(task):
            self._assign(task, load)
            self._reservations.pop()

    def _spread_tree(
        self, task: Task, needs: TaskRequirements, reasons: list[FilterReason]
    ) -> "_SpreadNode":
        since = Instant(self._now - FAILURE_PERIOD)
        leaf = _LeafFactory(
            task, needs, self._nodes.policies.policy(task.service_id), reasons, since
        )
        if task.attachments:
            leaf.last_choices = self._isolated_nodes
        loads = list(self._nodes.loads.values())
        leaf.avoid_rejections(loads)
        return _build_spread_tree(loads, spread_levels(task), leaf)

    @cached_property
    def _held_slots(self) -> dict[tuple[str, int], str]:
        return held_slots(self._view.nodes())

    @cached_property
    def _measured_room(self) -> MeasuredRoom:
        return pressure.measured_room(self._view)

    @cached_property
    def _isolated_nodes(self) -> set[str]:
        return connectivity.isolated_nodes(self._view)

    def _assign(self, task: Task, load: NodeInfo) -> None:
        self._reservations.append((load, task))
        self._placed.add(task.id)
        self._served.add(task.service_id)
        for attachment in task.attachments:
            self._free_addresses[attachment.network_id] -= not attachment.address
        if task.usage is not None:
            self.annotations.append(TaskAnnotation(id=task.id, usage=task.usage))
        self.changes.append(TaskChange(id=task.id, node_id=load.node.id, status=self._assigned))

    def _refuse(
        self,
        task: Task,
        text: str,
        cause: TaskCause = TaskCause.WAITING,
        *,
        lacks_room: bool = False,
        spared: Service | None = None,
    ) -> None:
        """Record why a task stays pending, unless its status says so already."""
        if lacks_room and task.desired is TaskState.READY:
            self._held_without_room.add(task.id)
        if spared:
            text += preemption_note(self._view, spared, task)
        status = TaskStatus(
            state=TaskState.PENDING, at=task.status.at, message=PENDING_MESSAGE, err=text
        )
        # An older format drops the cause, so the stored status would never be the same as this one.
        if self._view.supports(capabilities.CAUSES):
            spared_id = spared.id if spared else ""
            status = replace(status, cause=cause, lacks_room=lacks_room, spared_service=spared_id)
        if status != task.status:
            self.changes.append(TaskChange(id=task.id, status=replace(status, at=self._now)))

    def stop_for_swaps(self) -> None:
        """Stop the old tasks whose successors need each other's room (:mod:`.swaps`)."""
        # The room that a preemption frees may end the wait by itself.
        if not self._held_without_room or self._evicted:
            return
        unplaced = [
            task
            for task in _pending_tasks(self._view, None)
            if task.id in self._held_without_room or is_unschedulable(task)
            if task.id not in self._placed
        ]
        needs_of = partial(requirements, self._view, self._nodes.policies)
        old_tasks = swaps.tasks_to_stop(self._view, self._nodes.loads, unplaced, needs_of)
        gate = Gate(self._view, self._now)
        if gate.obstacle(*old_tasks):
            self.awaits_budget = True  # to stop only some would leave them down for nothing
            return
        self.changes += filter(None, map(gate.stop, old_tasks))

    def undo(self) -> None:
        """Restore the nodes' loads. Committed placements return to them as changes."""
        for load, task in self._reservations:
            load.add_task(task, -1)
        for load, task in self._discounted:
            load.count_task(task, 1)


def _has_measured_room(load: NodeInfo, needs: TaskRequirements) -> bool:
    """Preemption frees reservations, and cannot tell whether it would free enough else."""
    room = needs.measured_room
    return not pressure.short_of(load.node) and (room is None or room.fits(needs.service_id, load))


class _SpreadNode(Protocol):
    """A branch or leaf of the tree that spreads tasks over the values of node labels."""

    def resolve(self, task: Task) -> NodeInfo | None:
        """Put one task on the best node of this subtree; None when all its nodes are full."""


class _LeafFactory:
    """Builds the leaves of the spread tree for one service and version, and ranks their nodes."""

    def __init__(
        self,
        task: Task,
        needs: TaskRequirements,
        policy: PlacementPolicy,
        reasons: list[FilterReason],
        since: Instant,
    ) -> None:
        self.service = task.service_id
        self.needs = needs
        self.reasons = reasons
        #: Nodes that rank like those on which the service keeps failing.
        self.last_choices: Container[str] = ()
        self._spec_version = task.spec_version
        self._since = since
        self._task = task
        self._policy = policy
        self._seed = zlib.crc32(task.service_id.encode())
        self._rejecting: set[str] = set()

    def avoid_rejections(self, loads: Sequence[NodeInfo]) -> None:
        """If several nodes have rejected this version, try the others, however busy they are.

        Perhaps only one node has its image or its bind source. A slot's history is too short to
        mark all others as failing, so the emptiest nodes would take turns for ever.
        """
        version = (self.service, self._spec_version, self._since)
        rejecting = {load.node.id for load in loads if load.has_rejected(*version)}
        if len(rejecting) > 1:
            self._rejecting = rejecting
            self._seed = zlib.crc32(self._task.id.encode())  # another order for each attempt

    def __call__(self, loads: Sequence[NodeInfo]) -> _SpreadNode:
        fitting = []
        for load in loads:
            reason = self.needs.failed_filter(load)
            if reason is None and pressure.short_of(load.node):
                reason = FilterReason.SHORTAGE
            if reason is None:
                fitting.append(load)
            else:
                self.reasons.append(reason)
        if self._policy != DEFAULT_POLICY or self.needs.affinities is not NO_AFFINITIES:
            return _PolicyLeaf(fitting, self)
        heap = [(*self.rank(load), load) for load in fitting]
        heapq.heapify(heap)
        return _Leaf(heap, self)

    def policy_entry(self, load: NodeInfo) -> tuple[bool, NodeRank, int, str, NodeInfo]:
        """A node's heap entry for a service with placement labels: its sort key, then the node."""
        failing, _, _, tie, node_id = self.rank(load)
        rank = rank_node(load, self._task, self._policy, self.needs.affinities)
        return failing, rank, tie, node_id, load

    def rank(self, load: NodeInfo) -> tuple[bool, int, int, int, str]:
        """A node's sort key, lower first. A stable hash that varies by service breaks ties."""
        node_id = load.node.id
        failures = load.recent_failures(self.service, self._spec_version, self._since)
        tie = ((zlib.crc32(node_id.encode()) ^ self._seed) * _MIX) & _MASK
        fewest = load.services.get(self.service, 0)
        return (
            failures >= MAX_FAILURES or node_id in self.last_choices or node_id in self._rejecting,
            fewest,
            0 if self._rejecting else load.tasks,
            tie,
            node_id,
        )


class _Leaf:
    """A leaf of the spread tree: a heap of the nodes that can take one more task."""

    def __init__(
        self, heap: list[tuple[bool, int, int, int, str, NodeInfo]], common: _LeafFactory
    ) -> None:
        self._heap = heap
        self._common = common

    def resolve(self, task: Task) -> NodeInfo | None:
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


class _PolicyLeaf:
    """Like :class:`_Leaf`, but it ranks a node anew after each task, which is slower."""

    def __init__(self, loads: Iterable[NodeInfo], common: _LeafFactory) -> None:
        self._heap = sorted(map(common.policy_entry, loads))
        self._common = common

    def resolve(self, task: Task) -> NodeInfo | None:
        if not self._heap:
            return None
        load = heapq.heappop(self._heap)[-1]
        load.add_task(task)
        full = self._common.needs.failed_capacity_filter(load)
        if full is None:
            heapq.heappush(self._heap, self._common.policy_entry(load))
        else:
            self._common.reasons.append(full)
        return load


class _Branch:
    """A branch of the spread tree: the label value with the fewest tasks gets the next one."""

    def __init__(self, children: list[tuple[int, str, _SpreadNode]]) -> None:
        self._heap = children
        heapq.heapify(self._heap)

    def resolve(self, task: Task) -> NodeInfo | None:
        while self._heap:
            count, value, child = self._heap[0]
            load = child.resolve(task)
            if load is not None:
                heapq.heapreplace(self._heap, (count + 1, value, child))
                return load
            heapq.heappop(self._heap)
        return None


def _build_spread_tree(
    loads: Sequence[NodeInfo], levels: Sequence[str], leaf: _LeafFactory
) -> _SpreadNode:
    """Build the spread tree for these nodes. A missing label counts as one more value.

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
                _build_spread_tree(members, levels[1:], leaf),
            )
            for value, members in values.items()
        ]
    )
