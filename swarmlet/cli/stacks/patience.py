"""A shorter wait for a deployment: services must start, but need not become healthy.

An application may be unhealthy, or crash, until its user runs the next command of its guide.
"""

from collections.abc import Sequence

from swarmlet.cli.app import App
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import print_failure_log


class Patience:
    """Says whether the wait for a service may end: it has converged, or started long enough ago."""

    def __init__(self, app: App, seconds: float) -> None:
        self._app = app
        self._seconds = seconds
        self._started_at: dict[str, float] = {}

    def __call__(self, status: ServiceProgress) -> bool:
        if status.converged:
            return True
        now = self._app.monotonic()
        if _has_started(status):
            self._started_at.setdefault(status.name, now)
        return now - self._started_at.get(status.name, now) >= self._seconds


def _has_started(status: ServiceProgress) -> bool:
    """Whether each task has had a process, and no old one is left for the next command to enter."""
    if status.updating and status.running > status.health.updated_tasks:
        return False
    crashed = sum(bool(problem.task_id) for problem in status.problems)
    active = sum(status.others.get(state, 0) for state in ("starting", "unready", "running"))
    return status.running + len(status.endings) + active + crashed >= max(1, status.desired)


def warn_of_unfinished(app: App, statuses: Sequence[ServiceProgress]) -> None:
    for status in statuses:
        print_failure_log(app, (problem.task_id for problem in status.problems))
        state = "has not completed" if status.job else "does not serve"
        reason = f" ({status.troubles[0]})" if status.troubles else ""
        app.warn(
            f"{status.name} was started, but {state} yet{reason}; "
            f"see swarmlet service why {status.name}"
        )
