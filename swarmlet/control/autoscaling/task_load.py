"""The load of a service, added up from the figures of the tasks that serve it."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmlet.control import lost_nodes, restart
from swarmlet.model.autoscaling import ScalingPolicy
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import StoreView

#: The metrics that only clients cause. A task may use CPU and memory without any client.
TRAFFIC_METRICS: Final = frozenset({"connections", "rate", "requests"})

#: The metrics that are measured for a whole service instead of for each task.
_SERVICE_METRICS: Final = frozenset({"query", "requests"})

#: The limit of busy tasks that a decision to shrink names.
MAX_BUSY: Final = 100


class MetricReading(NamedTuple):
    """The ``total`` of a metric over a number of ``tasks``.

    ``starting`` tasks take load, but do not count yet. ``error`` says which figures are missing.
    """

    total: float = 0
    tasks: int = 0
    starting: int = 0
    error: str = ""

    def add(self, task: Task, value: float | None, warmup: float, now: Instant) -> "MetricReading":
        """The reading with one more task, and its figure if there is one."""
        total, tasks, starting, error = self
        if task.status.state is not TaskState.RUNNING:
            return self
        if abs(now - task.running_at) < warmup * SECOND:  # the clock may have jumped back
            return MetricReading(total, tasks, starting + 1, error)
        if value is None:
            return MetricReading(total, tasks, starting, "some tasks have no figures")
        return MetricReading(total + value, tasks + 1, starting, error)


class LoadCounter:
    """Adds up the load of a service, one task at a time."""

    def __init__(
        self, view: StoreView, service: Service, policy: ScalingPolicy, now: Instant
    ) -> None:
        #: Tasks that serve, and those of them that are above a target.
        self.serving = 0
        self.busy: list[str] = []
        #: Whether a task has stopped serving because its host shuts down.
        self.is_interrupted = False
        self._view = view
        self._service = service
        self._warmup = policy.warmup
        self._targets = {
            t.metric: t.value for t in policy.targets if t.metric not in _SERVICE_METRICS
        }
        self._now = now
        #: By metric, and whether the tasks are canaries.
        self._readings = defaultdict[tuple[str, bool], MetricReading](MetricReading)

    def add(self, task: Task, figures: Mapping[str, float]) -> None:
        """Count a task, unless it has no process or its node is down."""
        if lost_nodes.is_withdrawn(self._view, task):
            # Its work goes on after the reboot or in its successor, so the service must not sleep.
            self.is_interrupted = True
        if not task.serves or task.node_id in self._view.down_nodes():
            return
        self.serving += 1
        is_busy = False
        for metric, target in self._targets.items():
            key = (metric, self._service.is_canary(task))
            value = figures.get(metric)
            # A start costs CPU and memory, but it causes no connections.
            warmup = 0 if metric in TRAFFIC_METRICS and value is not None else self._warmup
            before = self._readings[key]
            self._readings[key] = after = before.add(task, value, warmup, self._now)
            is_busy |= metric != "memory" and after.total - before.total > target
        if is_busy and len(self.busy) < MAX_BUSY:
            self.busy.append(task.id)

    def readings(self) -> dict[str, MetricReading]:
        """The service's reading for each metric that has a target."""
        return {metric: self._combined_reading(metric) for metric in self._targets}

    def _combined_reading(self, metric: str) -> MetricReading:
        """One metric for stable and canary tasks together, by the canaries' traffic share."""
        old = self._readings[metric, False]
        new = self._readings[metric, True]
        share = self._service.release.share if self._service.release else 0
        total = new.total
        if metric not in TRAFFIC_METRICS:
            if share == 100:
                return new
            if metric == "memory" or not share:
                return old
            total = min(total, old.total * share / (100 - share))
        return MetricReading(
            old.total + total,
            old.tasks + new.tasks,
            old.starting + new.starting,
            old.error or new.error,
        )


def failing_slots(view: StoreView, service: Service) -> int:
    """How many replicas are down because a paused update has left them on a failing version."""
    old = service.fallback if service.is_paused else None
    if old is None:
        return 0
    count = 0
    for key in view.unsteady_slots(service.id):
        tasks = [task for task in view.tasks_in_slot(key) if task.desired < TaskState.REMOVE]
        if not any(
            t.is_active and (t.running_at or t.spec_version <= old.spec_version) for t in tasks
        ):
            count += any(
                t.spec_version > old.spec_version and restart.ended_by_itself(t) for t in tasks
            )
    return count
