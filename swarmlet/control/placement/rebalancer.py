"""Plans the moves that bring running tasks to where a new deployment would put them.

The planner moves tasks on a copy of the nodes' loads until no single move is an improvement. So a
second plan is empty. The search ends because each move lowers a sum over the whole cluster, and
raises no sum of a higher priority (docs/design/control.md).
"""

from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import evictions, running_jobs, scheduler
from swarmlet.control.autoscaling import sleepers
from swarmlet.control.filters import TaskRequirements
from swarmlet.control.lost_nodes import is_down
from swarmlet.control.nodeset import NodeInfo
from swarmlet.control.placement.pinning import pin_reason
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.control.ranking import FULL, NodeRank, pack_order, rank_node, spread_levels
from swarmlet.model.autoscaling import is_asleep
from swarmlet.model.constraints import node_attribute
from swarmlet.model.objects import Eviction, EvictionReason, Service, Task, TaskState
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import Resources
from swarmlet.state import volumes
from swarmlet.state.commands import AnyCommand
from swarmlet.state.sidecars import as_unplaced
from swarmlet.state.store import StoreView

#: The limit of moves in a plan, so that it fits into one proposal.
MAX_MOVES: Final = 1_000

_NODES_PER_STEP: Final = 100

#: The values that a node has for the spread preferences of a service.
_Zone = tuple[str, ...]


class PlannedMove(NamedTuple):
    task: Task
    target: str


def is_unsettled(view: StoreView, service: Service) -> bool:
    """Whether a service is being updated, or has tasks that move or do not serve."""
    moving = view.open_evictions().get(service.id, {}).values()
    if service.has_open_update or any(task.is_active for task in moving):
        return True
    tasks = view.active_tasks(service.id) if view.unsteady_slots(service.id) else ()
    return any(task.is_placed and not task.serves for task in tasks)


class RebalancePlan:
    """The moves that rebalance some services; complete when :meth:`compute` is exhausted.

    The state may change between its steps. The migrator checks each move again when it starts.
    """

    def __init__(self, view: StoreView, services: Iterable[Service]) -> None:
        self.moves: list[PlannedMove] = []
        #: Skipped services with the reason, by name; and the IDs of those to plan again later.
        self.skipped: dict[str, str] = {}
        self.postponed: set[str] = set()
        #: Whether another plan has to follow this one.
        self.is_partial = False
        self._view = view
        self._jobs = running_jobs.jobs_by_needed_service(view)
        self._services = [s for s in services if s.spec.replicas and not is_sidecar(s.spec)]

    def compute(self) -> Iterator[None]:
        """Compute the moves, yielding between short steps."""
        cluster = _ClusterModel(self._view)
        yield from cluster.build()
        searches = []
        policy = cluster.policies.policy
        for service in sorted(self._services, key=lambda s: (-policy(s.id).priority, s.spec.name)):
            if tasks := self._movable_tasks(service, cluster):
                searches.append(_ServiceSearch(self._view, cluster, service, tasks))
            yield None
        steps = list[PlannedMove]()
        before = -1
        while before < len(steps) < MAX_MOVES:
            before = len(steps)
            for search in searches:
                while len(steps) < MAX_MOVES and (step := (yield from search.improve())):
                    steps.append(step)
        self.is_partial = len(steps) == MAX_MOVES
        self.moves = [move for search in searches for move in search.net_moves()]
        needs = {search.needs.service_id: search.needs for search in searches}
        cluster.undo(steps)
        if not (yield from cluster.replay(self.moves, needs)):
            # Two tasks need each other's place, so one must go by way of a third node.
            self.moves = list(_until_second_move(steps))
            self.is_partial = True

    def _movable_tasks(self, service: Service, cluster: "_ClusterModel") -> list[Task]:
        reason = pin_reason(self._view, service)
        if is_unsettled(self._view, service):
            self.postponed.add(service.id)
            reason = reason or "some of its tasks are starting"
        if not reason and (job := self._jobs.get(service.spec.name)):
            # A migration would lose its connection halfway.
            self.postponed.add(service.id)
            reason = f"the running job {job} needs it"
        if reason:
            self.skipped[service.spec.name] = reason
            return []
        return cluster.running[service.id]

    def commands(self) -> tuple[AnyCommand, ...]:
        reason = EvictionReason.REBALANCE
        return evictions.annotation_commands(
            [
                evictions.record(task, Eviction(reason=reason, target=target))
                for task, target in self.moves
            ]
        )


class _ClusterModel:
    """The nodes as they will be after the moves so far, and after all stops."""

    def __init__(self, view: StoreView) -> None:
        self.policies = PolicyIndex()
        self.loads = {node.id: NodeInfo(node) for node in view.nodes() if not is_down(node)}
        #: Tasks that run on active nodes, by service.
        self.running = defaultdict[str, list[Task]](list)
        #: By node: tasks that are spread, and tasks that are placed by measured use.
        self.spread = Counter[str]()
        self.measured = Counter[str]()
        self._view = view
        #: The requirements of each sleeping service's first task, and the node of its data or "".
        self._sleepers: list[tuple[TaskRequirements, str]] = []

    def build(self) -> Iterator[None]:
        """Load the nodes' tasks from the state, yielding between short steps."""
        self.policies.update(self._view, (s.id for s in self._view.services()), cluster=True)
        for load in self.loads.values():
            yield None
            for task in self._view.tasks_on_node(load.node.id):
                if (
                    task.is_active
                    and task.status.state >= TaskState.ASSIGNED
                    and not task.main_task
                ):
                    self.add(load, task, 1)
                    if load.node.schedulable and evictions.is_movable(task):
                        self.running[task.service_id].append(task)
        for service in list(self._view.services()):
            if is_asleep(service.spec):
                yield None
                task = as_unplaced(self._view, sleepers.first_task(service))
                home = volumes.affinity(self._view, task)[0] or sleepers.data_node(self._view, task)
                self._sleepers.append(
                    (scheduler.requirements(self._view, self.policies, task), home)
                )

    def last_rooms(self) -> dict[str, list[TaskRequirements]]:
        """By node, the requirements of the sleeping services that fit on no other node."""
        rooms = defaultdict[str, list[TaskRequirements]](list)
        for needs, home in self._sleepers:
            fitting = (
                node_id
                for node_id, load in self.loads.items()
                if home in {"", node_id} and needs.failed_filter(load) is None
            )
            if len(nodes := list(islice(fitting, 2))) == 1:
                rooms[nodes[0]].append(needs)
        return rooms

    def add(self, load: NodeInfo, task: Task, sign: int) -> None:
        """Add a task to a node's load, or subtract it if ``sign`` is -1."""
        policy = self.policies.policy(task.service_id)
        load.add_task(task, sign)
        if not policy.pack:
            self.spread[load.node.id] += sign
        if policy.measured:
            self.measured[load.node.id] += sign

    def move(self, task: Task, source: str, target: str) -> None:
        self.add(self.loads[source], task, -1)
        self.add(self.loads[target], task, 1)

    def undo(self, steps: list[PlannedMove]) -> None:
        for task, last in {step.task.id: step for step in steps}.values():
            self.move(task, last, task.node_id)

    def replay(
        self, moves: list[PlannedMove], needs: dict[str, TaskRequirements]
    ) -> Generator[None, None, bool]:
        """Apply each move as soon as its target has room. Returns whether all moves succeeded."""
        while moves:
            yield None
            blocked = []
            for task, target in moves:
                if needs[task.service_id].failed_filter(self.loads[target]) is None:
                    self.move(task, task.node_id, target)
                else:
                    blocked.append(PlannedMove(task, target))
            if len(blocked) == len(moves):
                return False
            moves = blocked
        return True


class _Position(NamedTuple):
    """A sort key for how well a node suits a task; lower is better."""

    violates_affinity: bool
    zone_counts: tuple[int, ...]
    rank: NodeRank
    node_id: str


class _ServiceSearch:
    def __init__(
        self, view: StoreView, cluster: _ClusterModel, service: Service, tasks: list[Task]
    ) -> None:
        self._cluster = cluster
        self._policy = cluster.policies.policy(service.id)
        used = [task.usage for task in tasks if task.usage]
        peak = Resources(
            nano_cpus=max((usage.nano_cpus for usage in used), default=0),
            memory_bytes=max((usage.memory_bytes for usage in used), default=0),
        )
        #: A stand-in task with the peak usage, which a target node must have room for.
        self._probe = replace(tasks[0], spec=service.spec.template, usage=peak)
        self.needs = scheduler.requirements(view, cluster.policies, self._probe)
        self._levels = spread_levels(self._probe)
        self._tasks = defaultdict[str, list[Task]](list)
        for task in tasks:
            self._tasks[task.node_id].append(task)
        self._moved: dict[str, PlannedMove] = {}
        self._first_to_leave: dict[str, Task] = {}
        self._zone_counts = Counter[_Zone]()

    def improve(self) -> Generator[None, None, PlannedMove | None]:
        """Move the worst placed task that has a better node, if there is one."""
        yield None
        targets = self._best_targets()
        yield None
        sources = []
        for node_id, tasks in self._tasks.items():
            sources.append(self._best_to_move(node_id) if tasks else None)
            if not len(sources) % _NODES_PER_STEP:
                yield None
        for source, task in sorted(filter(None, sources), reverse=True):
            origin = self._zone_of(source.node_id)
            options = (
                _Position(
                    violates_affinity=False,
                    zone_counts=self._counts(zone, origin),
                    rank=rank,
                    node_id=node_id,
                )
                for zone, (rank, node_id) in targets.items()
            )
            if target := min((o for o in options if self._is_better(o, source)), default=None):
                self._move(task, source.node_id, target.node_id)
                return self._moved[task.id]
            if len(targets) > 1:
                yield None
        return None

    def _best_targets(self) -> dict[_Zone, tuple[NodeRank, str]]:
        """The best node with room in each zone. Also counts the tasks of the zones."""
        best: dict[_Zone, tuple[NodeRank, str]] = {}
        self._zone_counts.clear()
        last_rooms = self._cluster.last_rooms()
        for node_id, load in self._cluster.loads.items():
            zone = self._zone_of(node_id)
            for depth in range(len(zone)):
                self._zone_counts[zone[: depth + 1]] += load.services.get(self._probe.service_id, 0)
            is_measured = self._policy.measured or self._cluster.measured[node_id]
            if is_measured and load.utilization(self._probe) > FULL:
                continue
            if node_id in last_rooms and self._blocks_sleeper(load, last_rooms[node_id]):
                continue
            if self.needs.failed_filter(load) is None:
                option = rank_node(load, self._probe, self._policy, self.needs.affinities), node_id
                best[zone] = min(option, best.get(zone, option))
        return best

    def _blocks_sleeper(self, load: NodeInfo, sleeping: list[TaskRequirements]) -> bool:
        """Whether one more task on a node would leave no room for a sleeping service to wake."""
        later = load.copy()
        later.add_task(self._probe)
        return any(needs.failed_filter(later) is not None for needs in sleeping)

    def _best_to_move(self, node_id: str) -> tuple[_Position, Task] | None:
        """A node's best task to move away, and its rank; None if affinities keep it there."""
        load = self._cluster.loads[node_id]
        zone = self._zone_of(node_id)
        task = self._first_to_leave.get(node_id)
        if task is None:
            task = max(
                self._tasks[node_id], key=lambda t: (_measured_size(t), t.id in self._moved, t.slot)
            )
            self._first_to_leave[node_id] = task
        load.add_task(task, -1)
        violates = self.needs.failed_affinity_filter(load) is not None
        rank = rank_node(load, task, self._policy, self.needs.affinities)
        load.add_task(task)
        if rank.affinity[0] < 0:
            return None
        if self._policy.pack:  # a move to a node that is emptier now frees nothing
            rank = rank._replace(load=pack_order(load))
        return _Position(violates, self._counts(zone, zone), rank, node_id), task

    def _is_better(self, target: _Position, source: _Position) -> bool:
        if target.node_id == source.node_id or target[:-1] >= source[:-1]:
            return False
        if self._policy.pack or (target[:2], target.rank[:-1]) != (source[:2], source.rank[:-1]):
            return True
        # Only the load differs. If packed tasks counted here, they would chase this one for ever.
        return self._cluster.spread[target.node_id] < self._cluster.spread[source.node_id] - 1

    def _zone_of(self, node_id: str) -> _Zone:
        if not self._levels:
            return ()
        return tuple(node_attribute(key, self._cluster.loads[node_id].node) for key in self._levels)

    def _counts(self, zone: _Zone, origin: _Zone) -> tuple[int, ...]:
        """The task count of a zone at each spread level, if one task moves out of ``origin``."""
        depths = range(1, len(zone) + 1)
        return tuple(self._zone_counts[zone[:n]] - (zone[:n] == origin[:n]) for n in depths)

    def _move(self, task: Task, source: str, target: str) -> None:
        self._cluster.move(task, source, target)
        self._tasks[source].remove(task)
        self._tasks[target].append(task)
        for node_id in (source, target):
            self._first_to_leave.pop(node_id, None)
        self._moved[task.id] = PlannedMove(task, target)

    def net_moves(self) -> Iterator[PlannedMove]:
        """The planned moves, with chains shortened: A to B and B to C become one move, A to C."""
        by_size = defaultdict[tuple[int, int], list[PlannedMove]](list)
        for move in self._moved.values():
            by_size[_measured_size(move.task)].append(move)
        for moves in by_size.values():
            targets = [move.target for move in moves]
            leaving = list[Task]()
            for task, _ in moves:
                if task.node_id in targets:
                    targets.remove(task.node_id)
                else:
                    leaving.append(task)
            yield from map(PlannedMove, leaving, targets)


def _until_second_move(steps: list[PlannedMove]) -> Iterator[PlannedMove]:
    moved: set[str] = set()
    for step in steps:
        if step.task.id in moved:
            return
        moved.add(step.task.id)
        yield step


def _measured_size(task: Task) -> tuple[int, int]:
    return (task.usage.nano_cpus, task.usage.memory_bytes) if task.usage else (0, 0)
