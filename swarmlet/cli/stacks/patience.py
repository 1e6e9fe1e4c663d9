"""A shorter wait for a deployment: services must start, but need not become healthy.

An application may be unhealthy, or crash, until its user runs the next command of its guide.
"""

import datetime as dt
from collections.abc import Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common import ago
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import print_failure_log

#: Seconds for which new tasks must keep running.
_STEADY: Final = 2.0


class Patience:
    """Says whether the wait for a service may end: it has converged, or started long enough ago."""

    def __init__(self, app: App, seconds: float) -> None:
        self._app = app
        self._seconds = seconds
        self._started_at: dict[str, float] = {}
        self._converged_at: dict[str, float] = {}

    def has_settled(self, status: ServiceProgress) -> bool:
        """Whether a service has converged, and stayed so: one that keeps crashing runs at times."""
        now = self._app.monotonic()
        if not status.converged:
            self._converged_at.pop(status.name, None)
            return False
        if status.job or not status.running:
            return True
        since = ago.parse_timestamp(status.health.since)
        if since is not None and (dt.datetime.now(dt.UTC) - since).total_seconds() >= _STEADY:
            return True
        return now - self._converged_at.setdefault(status.name, now) >= _STEADY

    def __call__(self, status: ServiceProgress) -> bool:
        if self.has_settled(status):
            return True
        now = self._app.monotonic()
        if status.has_had_processes:
            self._started_at.setdefault(status.name, now)
        return now - self._started_at.get(status.name, now) >= self._seconds


def warn_of_unfinished(app: App, statuses: Sequence[ServiceProgress]) -> None:
    for status in statuses:
        print_failure_log(app, (problem.task_id for problem in status.problems))
        state = "has not completed" if status.job else "does not serve"
        reason = f" ({status.troubles[0]})" if status.troubles else ""
        app.warn(
            f"{status.name} was started, but {state} yet{reason}; "
            f"see swarmlet service why {status.name}"
        )
