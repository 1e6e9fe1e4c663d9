"""The leader's placement loop: the scheduler, the migrator and automatic rebalancing.

They share one loop and take turns in it, so no two of them give away the same room.
"""

from collections.abc import Callable, Iterator
from collections.abc import Set as AbstractSet
from itertools import count, islice
from typing import Final

from swarmlet.control import evictions
from swarmlet.control.decision import Decision
from swarmlet.control.migrator import Migrator
from swarmlet.control.placement import rebalancer
from swarmlet.control.placement.rebalancer import RebalancePlan
from swarmlet.control.task_queue import TaskQueue
from swarmlet.model import capabilities, placement
from swarmlet.model.specs import Labels
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import ChangeSet, StoreView

#: The dirty keys besides the IDs of services that have moves.
_PENDING: Final = "*pending"
_REBALANCE: Final = "*rebalance"

#: The interval at which postponed automatic rebalancing is retried.
_RECHECK: Final = 10 * SECOND


class Placer:
    """Decides for the placement loop. ``limit`` is the number of tasks in one step."""

    def __init__(self, new_id: Callable[[], str], limit: int) -> None:
        self._new_id = new_id
        self._limit = limit
        self._queue = TaskQueue()
        self.policies = self._queue.nodes.policies
        self._auto = _AutoRebalancer()
        self._turns = count(1)
        self._last_turn: dict[str, int] = {}
        #: Services whose moves have lacked room since any move last made progress.
        self._stalled: set[str] = set()

    def retry(self) -> None:
        """Schedule the last placement decision again, because its commands were not committed."""
        self._queue.retry()
        self._auto.retry()

    def update(self, view: StoreView, change: ChangeSet) -> set[str]:
        """Take in the changes of a log entry. Returns the keys that need a decision."""
        version = self.policies.version
        self._queue.update(view, change)
        dirty = {_PENDING} if self._queue.has_work else set[str]()
        if self._auto.update(view, change, new_policy=version != self.policies.version):
            dirty.add(_REBALANCE)
        if moving := view.open_evictions().keys():
            touched = change.services.union(task.service_id for task in change.tasks.values())
            dirty.update(moving if change.nodes else moving & touched)
        return dirty

    def decide(self, view: StoreView, dirty: AbstractSet[str], now: Instant) -> Decision:
        """Decide on one of the dirty keys, and defer the others."""
        if not dirty:
            return Decision()
        # Pending tasks get every other turn, however many services have moves.
        turn = next(self._turns)
        key = min(dirty, key=lambda key: (self._last_turn.get(key, 0), key))
        key = _PENDING if turn % 2 and _PENDING in dirty else key
        self._last_turn[key] = turn
        if key == _PENDING:
            decision = self._queue.decide(view, now, self._limit)
        elif key == _REBALANCE:
            decision = self._auto.decide(view, now)
        else:
            decision = self._migrate(view, key, now)
        deferred = decision.deferred.union(
            dirty - {key}, [_PENDING] if self._queue.has_work else []
        )
        if not deferred and not view.open_evictions():
            self._last_turn.clear()
        wake_at = decision.wake_at
        return Decision(decision.commands, wake_at, {key: wake_at} if wake_at else {}, deferred)

    def _migrate(self, view: StoreView, service_id: str, now: Instant) -> Decision:
        service = view.service(service_id)
        if service is None:
            return Decision()
        migrator = Migrator(view, service, self._queue.nodes, now, self._new_id)
        migrator.decide()
        if migrator.blocked:
            self._stalled.add(service_id)
            if all(task.service_id in self._stalled for task in evictions.rebalancing_tasks(view)):
                for task, reason in migrator.blocked:
                    migrator.cancel(task, reason)
        if commands := migrator.commands():
            self._stalled.clear()
        return Decision(commands, migrator.wake_at)


class _AutoRebalancer:
    """Plans a rebalance some time after a node became available, or a placement label changed.

    To a new leader all nodes are new, so it plans once. A balanced cluster gives an empty plan.
    """

    def __init__(self) -> None:
        self._delay: int | None = None
        self._available: dict[str, Labels] = {}
        self._due: Instant | None = None
        #: What is left to plan: all services, or those that were not settled the last time.
        self._plans_all = False
        self._postponed: set[str] = set()
        self._planning: tuple[RebalancePlan, Iterator[None]] | None = None
        self._has_proposed = False

    def update(self, view: StoreView, change: ChangeSet, *, new_policy: bool) -> bool:
        """Take in the changes of a log entry. Returns whether they restart the delay."""
        self._has_proposed = False
        node_ids = change.nodes
        if change.cluster and new_policy and view.cluster is not None:
            self._delay = placement.REBALANCE_AFTER.read(view.cluster.spec.labels)
            node_ids = {node.id for node in view.nodes()}
        if self._delay is None:
            return False
        is_triggered = new_policy
        for node_id in node_ids:
            node = view.node(node_id)
            if node is not None and node.schedulable:
                is_triggered |= self._available.get(node_id) != node.spec.labels
                self._available[node_id] = node.spec.labels
            else:
                self._available.pop(node_id, None)
        if is_triggered:
            self._plans_all = True
            self._due = None
            self._planning = None
        return is_triggered

    def retry(self) -> None:
        """After a failed commit, compute the rebalance plan again if one was proposed."""
        self._plans_all |= self._has_proposed

    def decide(self, view: StoreView, now: Instant) -> Decision:
        """Advance the automatic rebalance: wait for its delay, plan, then queue the moves."""
        if self._delay is None or not (self._plans_all or self._postponed):
            return Decision()
        latest = Instant(now + self._delay)
        self._due = min(self._due or latest, latest)  # the clock may have been set back
        if now < self._due:
            return Decision(wake_at=self._due)
        self._planning = self._planning or self._begin(view)
        recheck_at = Instant(now + _RECHECK)
        if self._planning is None or any(evictions.rebalancing_tasks(view)):
            self._planning = None
            return Decision(wake_at=recheck_at)
        plan, steps = self._planning
        if list(islice(steps, 2)):
            return Decision(deferred=frozenset({_REBALANCE}))
        self._planning = None
        self._has_proposed = True
        self._plans_all = plan.is_partial
        self._postponed = plan.postponed
        return Decision(plan.commands(), recheck_at if plan.is_partial or self._postponed else None)

    def _begin(self, view: StoreView) -> tuple[RebalancePlan, Iterator[None]] | None:
        services = list(
            view.services() if self._plans_all else filter(None, map(view.service, self._postponed))
        )
        must_wait = (
            services
            and not self._plans_all
            and all(rebalancer.is_unsettled(view, s) for s in services)
        )
        if must_wait or not view.supports(capabilities.EVICTIONS):
            return None
        plan = rebalancer.RebalancePlan(view, services)
        return plan, plan.compute()
