"""Decides whether a canary step passes, by its time, failed connections and a metrics query.

Times are seconds of a monotonic clock, so a jump of the wall clock shortens no step. A step's
elapsed time is stored periodically; a new leader continues from there and measures all else anew.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import release, updater
from swarmlet.control.forwarding import is_serving
from swarmlet.model.objects import Release, Service, Task
from swarmlet.model.release import (
    DEFAULT_MAX_ERRORS,
    HEALTH_CHECK_ADVICE,
    MAX_ERRORS,
    NEW_TASKS,
    OLD_TASKS,
    QUERY,
    QUERY_MAX,
    ReleaseStep,
    has_health_check,
)
from swarmlet.model.traffic import TaskTraffic
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import StoreView

#: Seconds between two observations, and between two queries.
INTERVAL: Final = 1.0
QUERY_INTERVAL: Final = 5.0
#: A longer gap between observations counts only as this many seconds: the leader was stalled.
MAX_GAP: Final = 10.0
#: Seconds between two records of a step's progress: a tenth of its time so far, within these.
MIN_CHECKPOINT: Final = 10.0
MAX_CHECKPOINT: Final = 60.0

#: A version's connections are counted over this many observations in which it had any.
WINDOW: Final = 60
#: Fewer failed connections than this, beyond the old version's rate, may be chance.
MIN_ERRORS: Final = 5
#: This many query results in a row above the maximum fail a release.
FAILURE_LIMIT: Final = 3
#: The limit of tasks of each version that are measured, and that a query names.
MAX_TASKS: Final = 500

_TOO_FEW: Final = "the new version refused or reset connections, but has had too few to be sure"
_UNTESTED: Final = (
    "clients use the old version, and none has connected to the new one; "
    "let them open new connections, or test it yourself and promote it"
)
_UNKNOWN_USE: Final = (
    "the new version has had no client, and it is not known whether the old one has"
)

#: The old version counts as in use this long after its last connection, or for a step's duration.
MIN_IN_USE: Final = 60.0
#: A new leader watches this long, or for a step's duration, before the old version counts as
#: unused.
MIN_WATCH: Final = 10.0


class _Connections(NamedTuple):
    opened: int
    failed: int

    @property
    def error_rate(self) -> float:
        return min(1.0, self.failed / max(1, self.opened))


def _total(parts: Iterable[_Connections]) -> _Connections:
    return _Connections(*map(sum, zip((0, 0), *parts, strict=True)))


class _ConnectionWindow:
    """The latest connections of one version."""

    def __init__(self) -> None:
        self.samples: deque[_Connections] = deque(maxlen=WINDOW)
        #: When it last had a new or an open connection.
        self.used_at = float("-inf")
        self._last: dict[str, TaskTraffic] = {}

    def add(self, totals: dict[str, TaskTraffic], now: float) -> None:
        """Add a sample from the tasks' counters. A new or reset counter counts from now on."""
        growth = _total(
            _Connections(total.opened - last.opened, total.failed - last.failed)
            for ident, total in totals.items()
            if (last := self._last.get(ident))
            and total.opened >= last.opened
            and total.failed >= last.failed
        )
        self._last = totals
        if any(growth):
            self.samples.append(growth)
        if growth.opened or any(total.open for total in totals.values()):
            self.used_at = now


class ReleaseAnalysis:
    """Measures one canary release on this leader, and decides whether its steps pass or fail."""

    def __init__(self, traffic: Callable[[Task], TaskTraffic | None]) -> None:
        self._traffic = traffic
        self._old, self._new = _ConnectionWindow(), _ConnectionWindow()
        self._step: object = None
        self._elapsed = self._recorded = self._step_began_at = 0.0
        self._observed_at: float | None = None
        self._queried_at = float("-inf")
        self._result: float | str = ""
        self._failures = 0
        self._is_old_measured = False

    def due_query(self, view: StoreView, service: Service, now: float) -> str:
        """The canary release's metrics query, with its tasks filled in, if it is due; or ""."""
        query = _query_of(service)
        if not query or now < self._queried_at + QUERY_INTERVAL:
            return ""
        self._queried_at = now
        old, new = _serving_tasks(view, service)
        return query.replace(NEW_TASKS, _pattern(new)).replace(OLD_TASKS, _pattern(old))

    def observe(
        self, view: StoreView, service: Service, now: float, result: float | str | None
    ) -> AnyCommand | None:
        """Check a canary step; returns any command. ``result``: the query's value or error."""
        state, step = service.release, release.current_step(service)
        if state is None or step is None:
            return None
        self._count_time(service, state, now)
        unmeasured = self._count_connections(view, service, now)
        if failure := self._connection_failure(service) or self._query_failure(service, result):
            return updater.abort_release(view, service, failure)
        if state.waiting:
            return None
        elapsed, inconclusive = min(int(self._elapsed * SECOND), step.duration or 0), ""
        if elapsed == step.duration:
            inconclusive = unmeasured or self._missing_evidence(service, step, now)
            is_good = isinstance(result, float) and not self._failures
            if not inconclusive and (is_good or not _query_of(service)):
                has_later_test = any(s.share for s in release.steps_of(service.spec))
                is_tested = is_good or self._has_had_clients or (not step.share and has_later_test)
                return release.pass_step(service, state, is_tested=is_tested)
        pause = min(max(self._elapsed / 10, MIN_CHECKPOINT), MAX_CHECKPOINT)
        if inconclusive == state.inconclusive and self._elapsed < self._recorded + pause:
            return None
        self._recorded = self._elapsed
        figures = self._figures(service)
        return release.status_command(
            service, replace(state, elapsed=elapsed, inconclusive=inconclusive, figures=figures)
        )

    @property
    def _has_had_clients(self) -> bool:
        return self._new.used_at >= self._step_began_at

    def _missing_evidence(self, service: Service, step: ReleaseStep, now: float) -> str:
        """Why a canary step cannot pass although its duration is over, or ""."""
        if _query_of(service) and isinstance(self._result, str) and self._result:
            return self._result
        if self._exceeds_max_errors(service):
            return _TOO_FEW
        if (
            self._has_had_clients
            or not (step.share and service.attachments)
            or _max_errors(service) >= 1
        ):
            return ""
        seconds = (step.duration or 0) / SECOND
        if now - self._old.used_at <= max(seconds, MIN_IN_USE):
            return _UNTESTED
        is_watched = now - self._step_began_at >= min(seconds, MIN_WATCH)
        return "" if is_watched and self._is_old_measured else _UNKNOWN_USE

    def _count_time(self, service: Service, state: Release, now: float) -> None:
        step = (state.step, release.steps_of(service.spec))
        if step != self._step:
            self._step, self._step_began_at = step, now
            self._elapsed = self._recorded = state.elapsed / SECOND
        elif self._observed_at is not None and not state.waiting:
            self._elapsed += min(now - self._observed_at, MAX_GAP)
        self._observed_at = None if state.waiting else now

    def _count_connections(self, view: StoreView, service: Service, now: float) -> str:
        """Sample the connections of stable and canary tasks. Returns an error text, or ""."""
        serving = _serving_tasks(view, service)
        old, new = (
            {task.id: totals for task in tasks if (totals := self._traffic(task))}
            for tasks in serving
        )
        down = view.down_nodes()
        self._is_old_measured = all(t.id in old or t.node_id in down for t in serving[0])
        self._old.add(old, now)
        self._new.add(new, now)
        if new or not service.attachments or _max_errors(service) >= 1:
            return ""
        return "no node reports the connections of the new tasks"

    def _connection_failure(self, service: Service) -> str:
        old, new = _total(self._old.samples), _total(self._new.samples)
        excess = new.failed - old.error_rate * new.opened
        if excess >= MIN_ERRORS and self._exceeds_max_errors(service):
            advice = "" if has_health_check(service.spec) else f"; {HEALTH_CHECK_ADVICE}"
            return self._connection_figures() + advice
        return ""

    def _exceeds_max_errors(self, service: Service) -> bool:
        old, new = _total(self._old.samples), _total(self._new.samples)
        return new.error_rate - old.error_rate > _max_errors(service)

    def _query_failure(self, service: Service, result: float | str | None) -> str:
        if result is None:
            return ""
        self._result, limit = result, QUERY_MAX.get(service.spec.labels, 0.0)
        if isinstance(result, str):
            return ""
        self._failures = self._failures + 1 if result > limit else 0
        if self._failures < FAILURE_LIMIT:
            return ""
        return f"the query returned {result:.4g}, above the maximum of {limit:g}"

    def _connection_figures(self) -> str:
        old, new = _total(self._old.samples), _total(self._new.samples)
        return (
            f"the new version refused or reset {new.failed} of {new.opened} connections, "
            f"the old one {old.failed} of {old.opened}"
        )

    def _figures(self, service: Service) -> str:
        parts = [self._connection_figures()] if service.attachments else []
        if _query_of(service):
            result = self._result
            parts.append(result if isinstance(result, str) else f"the query returned {result:.4g}")
        return "; ".join(filter(None, parts))


def _max_errors(service: Service) -> float:
    return MAX_ERRORS.get(service.spec.labels, DEFAULT_MAX_ERRORS)


def _query_of(service: Service) -> str:
    """The metrics query of a canary release; "" while the canaries get no traffic."""
    return QUERY.get(service.spec.labels, "") if service.release and service.release.share else ""


def _serving_tasks(view: StoreView, service: Service) -> tuple[list[Task], list[Task]]:
    """The serving tasks of a service: the stable ones, and the canaries."""
    first = service.release.canary_version if service.release else 0
    groups: tuple[list[Task], list[Task]] = ([], [])
    for task in view.active_tasks(service.id):
        group = groups[task.spec_version >= first]
        if len(group) < MAX_TASKS and is_serving(task):
            group.append(task)
    return groups


def _pattern(tasks: list[Task]) -> str:
    """A regular expression for these tasks: an identifier, a name, or an address with any port."""
    idents = "|".join(task.id for task in tasks) or "none"
    addresses = "|".join(a.address for task in tasks for a in task.attachments if a.address)
    return f"(.*[.])?({idents})|({addresses.replace('.', '[.]') or 'none'})(:[0-9]+)?"
