"""Records the resource usage of tasks, for services that are placed by measured usage."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.evictions import annotation_commands
from swarmlet.control.placement.measured_use import usage_change
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.manager.loops import STEP_ITEMS
from swarmlet.model import capabilities
from swarmlet.model.dashboard import TaskUsage
from swarmlet.model.specs import Resources
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime.pacing import run_steps
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import TaskAnnotation
from swarmlet.state.store import ChangeSet, StoreView

#: Seconds between two measurements.
MEASURE_EVERY: Final = 30.0

TASKS_MOVING: Final = Metric(
    "swarmlet_tasks_moving", "Tasks that a drain or a rebalance has yet to move (leader only)."
)
TASKS_PREEMPTING: Final = Metric(
    "swarmlet_tasks_preempting", "Tasks that wait for preempted tasks to stop (leader only)."
)


class UsageRecorder(LeaderTask):
    """Records task usage for placement. It has no timer while no service needs measurements."""

    def __init__(self, leader: LeaderContext, _node: FeatureContext) -> None:
        self._replica = leader.replica
        self._proposer = leader.proposer
        self._poller = leader.usage
        self._policies = PolicyIndex()
        self._needs_usage = Wakeup()

    def metrics(self) -> Iterator[MetricSample]:
        """How many tasks wait for a move, or for preempted tasks to stop."""
        view = self._replica.view
        yield MetricSample(TASKS_MOVING, sum(map(len, view.open_evictions().values())))
        yield MetricSample(TASKS_PREEMPTING, sum(bool(t.nominated_node) for t in view.unassigned()))

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        self._policies.update(view, change.services, cluster=change.cluster)
        if self._policies.uses_measurements:
            self._needs_usage.notify()

    async def run(self) -> None:
        policies, previous = self._policies, set[str]()
        while True:
            if not policies.uses_measurements and not previous:
                await self._needs_usage.wait()
            view = self._replica.view
            if view.supports(capabilities.PLACEMENT_POLICIES):
                current = {s.id for s in view.services() if policies.policy(s.id).measured}
                changes = self._changes(current, previous, await self._poller.tasks(current))
                with suppress(SwarmletError):  # the next round repeats it
                    await self._write(await run_steps(changes))
                    previous = current
            await trio.sleep(MEASURE_EVERY)

    def _changes(
        self, current: set[str], previous: set[str], measured: Mapping[str, TaskUsage]
    ) -> Iterator[TaskAnnotation | None]:
        """Yield new usage annotations, and clear those of services that are no longer measured."""
        for service_id in current | previous:
            for task in list(self._replica.view.active_tasks(service_id)):
                if service_id in current:
                    yield usage_change(self._replica.view, task, measured)
                elif task.usage is not None:
                    yield TaskAnnotation(id=task.id, usage=Resources())

    async def _write(self, annotations: list[TaskAnnotation]) -> None:
        for i in range(0, len(annotations), STEP_ITEMS):
            await self._proposer.propose(*annotation_commands(annotations[i : i + STEP_ITEMS]))
