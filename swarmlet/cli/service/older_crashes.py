"""Counts the tasks of a service that end again and again, while a command waits for it.

Only managers up to swarmlet 0.6 need this. Later ones report it as the service's outcome.
"""

from collections import defaultdict
from collections.abc import Sequence

from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.service_health import CRASH_LOOP, RESTART_CAUSES, SlotProblemCause
from swarmlet.model.specs import ServiceSpec


class RepeatedCrashes:
    """Counts the crashes of one service's replicas."""

    def __init__(self) -> None:
        self._ended_tasks: defaultdict[str, set[str]] = defaultdict(set)

    def has_another(self, status: ServiceProgress) -> bool:
        """Count new crashes, and return whether one of them continues a crash loop."""
        looping = False
        for reason in status.health.reasons:
            ended_ids = self._ended_tasks[reason.task]
            if reason.cause in RESTART_CAUSES and reason.task_id not in ended_ids:
                ended_ids.add(reason.task_id)
                looping |= len(ended_ids) >= CRASH_LOOP
        return looping


class RepeatedRuns:
    """Counts the successful exits of services whose files do not ask for restarts."""

    def __init__(self) -> None:
        self._runs: defaultdict[tuple[str, str], set[str]] = defaultdict(set)

    def endless(self, services: Sequence[tuple[ServiceSpec, ServiceProgress]]) -> str:
        """Count successful exits, and return the name of a service that keeps exiting, or ""."""
        exits = {
            (status.name, reason.task): reason.task_id
            for spec, status in services
            if STACK_LABEL in spec.labels and spec.task_template.restart_policy is None
            for reason in status.health.reasons
            if reason.cause == SlotProblemCause.RESTARTING
        }
        repeating = {name for name, _ in (*exits, *self._runs)}
        # While another service still starts, this one may only be waiting for it.
        if any(not status.converged and status.name not in repeating for _, status in services):
            return ""
        for slot, task_id in exits.items():
            self._runs[slot].add(task_id)
        return next((name for (name, _), ids in self._runs.items() if len(ids) >= CRASH_LOOP), "")
