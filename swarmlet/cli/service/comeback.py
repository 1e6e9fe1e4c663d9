"""Waits for unchanged services to run again, after their data was moved or restored."""

from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import poll
from swarmlet.cli.service import wait
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.display.cells import HALTED
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.volumes.writers import Writer, forbidden_volume

#: Seconds for which a service's tasks may fail or find no node, in each of two rounds.
_PATIENCE: Final = 30.0

#: Seconds for the tasks of a service whose update is paused to run.
_PAUSED_WITHIN: Final = 300.0


def should_serve(service: ApiService) -> bool:
    """Whether a service should have tasks for clients. A job has none, and may take hours."""
    wants_tasks = service.spec.is_global or bool(service.spec.replicas)
    return wants_tasks and not (service.stopped or service.spec.is_job)


def is_paused(service: ApiService) -> bool:
    """Whether a service's update is paused. It may serve, but it never converges."""
    return service.update_status.state in HALTED


def wait_until_back(
    app: App, services: Sequence[ApiService], deadline: float = inf
) -> dict[str, str]:
    """Wait until each service runs or keeps failing; return why, by name, for each that fails.

    ``deadline`` is a time of ``app.monotonic``.
    """
    ids = {service.spec.name: service.id for service in services if not is_paused(service)}
    # Of two services that must not write one volume together, only one can come back.
    writers = [Writer.of(service.spec) for service in services]
    rivals = {
        own.name: {each.name for each in writers if each is not own and forbidden_volume(own, each)}
        for own in writers
    }
    failing = _find_failing(app, ids, _Troubles(app, deadline, rivals))
    if 0 < len(failing) < len(ids):
        # They may have failed only for lack of a database that took long to start.
        troubles = _Troubles(app, deadline, rivals, back=ids.keys() - failing.keys())
        failing = _find_failing(app, {name: ids[name] for name in failing}, troubles)
    paused = [service.id for service in services if is_paused(service)]
    return failing | _find_incomplete(app, paused, deadline)


class _Troubles:
    """Tracks which services have failed for so long that the wait for them is given up.

    Each is judged by itself, so that one that fails does not hide the others.
    """

    def __init__(
        self, app: App, deadline: float, rivals: Mapping[str, set[str]], back: Iterable[str] = ()
    ) -> None:
        self._rivals = rivals
        self._back = set(back)
        self._app = app
        self._deadline = deadline
        self._since: dict[str, float] = {}
        #: Why, by the name of the service.
        self.given_up: dict[str, str] = {}

    def has_hopeless(self, statuses: Sequence[ServiceProgress]) -> bool:
        now = self._app.monotonic()
        is_late = now > self._deadline
        self._back.update(status.name for status in statuses if status.converged)
        for status in statuses:
            if status.failed:
                self.given_up[status.name] = status.failed
            elif status.problems and not status.converged:
                # A task that keeps crashing also runs for a moment, which resets no clock.
                waited = now - self._since.setdefault(status.name, now)
                has_lost_volume = not self._back.isdisjoint(self._rivals[status.name])
                if waited > _PATIENCE or is_late or has_lost_volume:
                    self.given_up[status.name] = str(status.problems[0])
            elif is_late and not status.converged:
                self.given_up[status.name] = status.summary
        return is_late or any(status.name in self.given_up for status in statuses)


def _find_failing(app: App, services: Mapping[str, str], troubles: _Troubles) -> dict[str, str]:
    """Wait for services, given as IDs by name, and return the reason of each that fails."""
    while ids := [ident for name, ident in services.items() if name not in troubles.given_up]:
        before = len(troubles.given_up)
        try:
            wait.wait_for_convergence(
                app,
                ids,
                timeout=None,
                follow="",
                ends_with=troubles.has_hopeless,
                unchanged=ids,
                outlasts_crashes=True,
            )
        except wait.ServiceDidNotConverge as error:
            if error.service not in services:
                raise
            troubles.given_up[error.service] = error.why or error.message
        if len(troubles.given_up) == before:
            break
    return troubles.given_up


def _find_incomplete(app: App, ids: Sequence[str], deadline: float) -> dict[str, str]:
    """Wait until services have all their tasks, and return the counts of each that has not."""

    def read() -> dict[str, str]:
        statuses = (fetch_progress(app.client, ident)[1] for ident in ids)
        return {each.name: each.summary for each in statuses if each.running < each.desired}

    incomplete: dict[str, str] = {}
    for incomplete in poll(app, read, min(_PAUSED_WITHIN, deadline - app.monotonic())):
        if not incomplete:
            break
    return incomplete
