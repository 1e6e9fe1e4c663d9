"""A shorter wait for a deployment: services must start, but need not become healthy.

An application may be unhealthy, or crash, until its user runs the next command of its guide.
"""

from collections.abc import Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import has_run_for, print_failure_log
from swarmlet.cli.stacks.reruns import has_final_exit
from swarmlet.cli.stacks.rollout import Rollout
from swarmlet.runtime.clock import utc_now

#: Seconds for which new tasks must keep running.
_STEADY: Final = 2.0


class Patience:
    """Waits for each service until it has settled, has exited, or has started ``seconds`` ago."""

    def __init__(self, app: App, seconds: float) -> None:
        self._app = app
        self._seconds = seconds
        self._started_at: dict[str, float] = {}
        self._converged_at: dict[str, float] = {}

    def wait(self, rollout: Rollout, ids: Sequence[str], *, follow: str) -> list[ServiceProgress]:
        """Raises DidNotConverge if a service cannot start, or was rolled back."""
        latest: dict[str, ServiceProgress] = {}
        awaited = list(ids)
        # A wait fails with its first service that has exited, so another begins without that one.
        while awaited:
            statuses = rollout.wait(
                awaited, follow=follow, until=lambda _: False, ends_with=self._may_end
            )
            latest.update(zip(awaited, statuses, strict=True))
            if not any(map(_has_exited, statuses)):
                break
            awaited = [ident for ident in awaited if not _has_exited(latest[ident])]
        return list(latest.values())

    def has_settled(self, status: ServiceProgress) -> bool:
        """Whether a service has converged, and stayed so: one that keeps crashing runs at times."""
        now = self._app.monotonic()
        if not status.converged or status.rolled_back:
            self._converged_at.pop(status.name, None)
            return False
        if status.job or not status.running:
            return True
        if has_run_for(status, _STEADY, utc_now()):
            return True
        return now - self._converged_at.setdefault(status.name, now) >= _STEADY

    def _may_end(self, statuses: Sequence[ServiceProgress]) -> bool:
        awaited = [status for status in statuses if self._is_awaited(status)]
        return not awaited or any(map(_has_exited, statuses))

    def _is_awaited(self, status: ServiceProgress) -> bool:
        if status.failed or status.rolled_back:
            return True  # the wait reports it
        if self.has_settled(status):
            return False
        now = self._app.monotonic()
        if status.has_had_processes:
            self._started_at.setdefault(status.name, now)
        elif any(reason.never_started for reason in status.health.reasons):
            self._started_at.pop(status.name, None)  # each attempt counts as starting for a moment
        return now - self._started_at.get(status.name, now) < self._seconds


def _has_exited(status: ServiceProgress) -> bool:
    """Whether a service has started, and then failed in a way that no restart follows."""
    has_failed = bool(status.failed) and not status.rolled_back
    return has_failed and has_final_exit(status) and status.has_had_processes


def warn_of_unfinished(app: App, statuses: Sequence[ServiceProgress]) -> None:
    for status in statuses:
        print_failure_log(app, (problem.task_id for problem in status.problems))
        state = "has not completed yet" if status.job else "does not serve yet"
        if status.failed:
            state = "has failed"
        reason = f" ({status.troubles[0]})" if status.troubles else ""
        advice = f"swarmlet service why {status.name}"
        app.warn(f"{status.name} was started, but {state}{reason}; see {advice}")
