"""Decides whether a canary step passes, by its time, its connections and requests, and a query.

Times are seconds of a monotonic clock, so a jump of the wall clock shortens no step. A step's
elapsed time is stored periodically; a new leader continues from there and measures all else anew.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import updater
from swarmlet.control.https.requests import RequestTable
from swarmlet.control.releases import status as release
from swarmlet.control.releases.request_analysis import (
    MIN_ERRORS,
    WINDOW,
    RequestAnalysis,
    judges_requests,
)
from swarmlet.model.objects import Release, Service, Task
from swarmlet.model.releases import (
    HEALTH_CHECK_ADVICE,
    NEW_TASKS,
    OLD_TASKS,
    QUERY,
    QUERY_MAX,
    ReleaseStep,
    has_health_check,
    max_errors,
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

#: This many query results in a row above the maximum fail a release.
FAILURE_LIMIT: Final = 3
#: The limit of tasks of each version that are measured, and that a query names.
MAX_TASKS: Final = 500

_TOO_FEW: Final = "the new version refused or reset connections, but has had too few to be sure"
_UNTESTED: Final = (
    "clients use the old version, and none has connected to the new one; "
    "let them open new connections, or test it yourself and promote it"
)
_UNANSWERED: Final = (
    "the service has clients, and the new version has answered no request; "
    "wait for more requests, or test it yourself and promote it"
)
_NOT_LISTENING: Final = "a task of the new version has not accepted a connection yet"
_UNKNOWN_USE: Final = (
    "the new version has had no client, and it is not known whether the old one has"
)

#: The old version counts as in use this long after its last connection, or for a step's duration.
MIN_IN_USE: Final = 60.0
#: A new leader watches this long, or for a step's duration, before the old version counts as
#: unused.
MIN_WATCH: Final = 10.0

#: Seconds in which a canary with a route may refuse all connections. The proxies try its port, and
#: send it no request until it listens.
LISTEN_GRACE: Final = 30.0
#: Seconds after which the reports of requests have caught up with those of connections.
REPORT_LAG: Final = 6.0
#: The most connections that a proxy tries for one request.
MAX_ATTEMPTS: Final = 5


class _Unmeasured(NamedTuple):
    """Why the canaries cannot be measured. With ``stops_time``, the step's clock is paused."""

    reason: str
    stops_time: bool = False


class _Connections(NamedTuple):
    opened: int
    failed: int

    @property
    def error_rate(self) -> float:
        return min(1.0, self.failed / max(1, self.opened))


def _sum_connections(parts: Iterable[_Connections]) -> _Connections:
    return _Connections(*map(sum, zip((0, 0), *parts, strict=True)))


class _ConnectionWindow:
    def __init__(self) -> None:
        self.samples: deque[_Connections] = deque(maxlen=WINDOW)
        #: When it last had a new or an open connection.
        self.used_at = float("-inf")
        #: All connections that it accepted.
        self.accepted = 0
        self._last: dict[str, TaskTraffic] = {}

    def add(self, totals: dict[str, TaskTraffic], now: float) -> None:
        """Add a sample from the tasks' counters. A new or reset counter counts from now on."""
        growth = _sum_connections(
            _Connections(total.opened - last.opened, total.failed - last.failed)
            for ident, total in totals.items()
            if (last := self._last.get(ident))
            and total.opened >= last.opened
            and total.failed >= last.failed
        )
        self._last = totals
        if any(growth):
            self.samples.append(growth)
            self.accepted += growth.opened - growth.failed
        if growth.opened or any(total.open for total in totals.values()):
            self.used_at = now


class _DirectClients:
    """Detects the canaries' clients that bypass the proxies, within one step of a routed service.

    The kernel also counts the proxies' connections: at most one for each request, and one from each
    node to test the port of a new task.
    """

    def __init__(self, connections: _ConnectionWindow, requests: RequestAnalysis) -> None:
        self.are_seen = False
        self._connections = connections
        self._requests = requests
        self._surplus_before = self._connections_beyond_requests()
        self._new_tasks: set[str] = set()
        self._since: float | None = None

    def _connections_beyond_requests(self) -> int:
        return self._connections.accepted - self._requests.new.started

    def add(self, new_tasks: Iterable[str], nodes: int, now: float) -> None:
        """Check the latest counts, with the canaries whose port may still be tested."""
        self._new_tasks.update(new_tasks)
        surplus = self._connections_beyond_requests() - self._surplus_before
        if surplus <= nodes * len(self._new_tasks):
            self._since = None
        elif self._since is None:
            self._since = now
        elif now - self._since >= REPORT_LAG:
            self.are_seen = True


class ReleaseAnalysis:
    """Measures one canary release on this leader, and decides whether its steps pass or fail."""

    def __init__(
        self, traffic: Callable[[Task], TaskTraffic | None], requests: RequestTable
    ) -> None:
        self._traffic = traffic
        self._request_table = requests
        self._old = _ConnectionWindow()
        self._new = _ConnectionWindow()
        self._is_routed = False
        self._requests = RequestAnalysis(requests.of_task)
        self._direct_clients = _DirectClients(self._new, self._requests)
        #: When each canary of a routed service was first measured.
        self._measured_since: dict[str, float] = {}
        self._connections_fail_since: float | None = None
        #: Whether the canaries of a routed service have any; they may carry requests that hang.
        self._has_open_connections = False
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
        query = query.replace(NEW_TASKS, _pattern_for_tasks(new))
        return query.replace(OLD_TASKS, _pattern_for_tasks(old))

    def observe(
        self, view: StoreView, service: Service, now: float, result: float | str | None
    ) -> AnyCommand | None:
        """Check a canary step; returns any command. ``result``: the query's value or error."""
        state = service.release
        step = release.current_step(service)
        if state is None or step is None:
            return None
        self._count_time(service, state, now)
        self._is_routed = bool(view.routes.of(service.id))
        uncounted_requests = self._count_requests(view, service, now)
        uncounted_connections = self._count_connections(view, service, now)
        unmeasured = uncounted_connections or uncounted_requests

        # Failures count also while a step waits: the canaries of the step before still have
        # clients.
        failure = (
            self._requests.failure(service)
            or self._connection_failure(service, now)
            or self._query_failure(service, result)
        )
        if failure:
            return updater.abort_release(view, service, failure)
        if state.waiting:
            return None

        elapsed = min(int(self._elapsed * SECOND), step.duration or 0)
        inconclusive = ""
        if unmeasured and unmeasured.stops_time:
            # A canary that does not listen gets no requests, and would use up its step untested.
            inconclusive = unmeasured.reason
            self._observed_at = None
        if elapsed == step.duration:  # a manual step has none, and never passes here
            # Time alone passes no step: without measurements, a broken version looks faultless.
            if unmeasured:
                inconclusive = unmeasured.reason
            else:
                inconclusive = self._missing_evidence(service, step, now)
            # Only a good result of this moment counts. An older one may be from the step before,
            # and a bad one may be the first of those that fail the release.
            has_good_result = isinstance(result, float) and not self._failures
            if not inconclusive and (has_good_result or not _query_of(service)):
                is_tested = (
                    has_good_result or self._has_had_clients or _is_tested_later(service, step)
                )
                return release.pass_step(service, state, is_tested=is_tested)
        return self._record_progress(service, state, elapsed, inconclusive)

    def _record_progress(
        self, service: Service, state: Release, elapsed: int, inconclusive: str
    ) -> AnyCommand | None:
        """The command that saves a canary step's elapsed time and metrics, if a save is due."""
        # A write for each observation would fill the log. With none, each new leader would begin
        # the step again.
        pause = min(max(self._elapsed / 10, MIN_CHECKPOINT), MAX_CHECKPOINT)
        if inconclusive == state.inconclusive and self._elapsed < self._recorded + pause:
            return None
        self._recorded = self._elapsed
        figures = self._all_figures(service)
        return release.status_command(
            service, replace(state, elapsed=elapsed, inconclusive=inconclusive, figures=figures)
        )

    @property
    def _has_had_clients(self) -> bool:
        if self._is_routed:
            has_answered = self._requests.new.finished_at >= self._step_began_at
            return has_answered or self._direct_clients.are_seen
        return self._new.used_at >= self._step_began_at

    def _missing_evidence(self, service: Service, step: ReleaseStep, now: float) -> str:
        """Why a canary step cannot pass although its duration is over, or ""."""
        query_error = self._result if isinstance(self._result, str) else ""
        if _query_of(service) and query_error:
            return query_error
        if self._exceeds_max_errors(service):
            # Too few for a rollback. But a version that fails its only clients must not get more.
            return _TOO_FEW
        doubt = self._requests.doubt(service) if self._is_routed else ""
        if doubt:
            return doubt
        if self._has_had_clients:
            return ""
        can_have_clients = step.share and service.attachments
        if not can_have_clients or max_errors(service.spec) >= 1:
            return ""  # no client can come, or none would be judged: the step would wait for ever
        return self._why_clients_are_needed(step, now)

    def _why_clients_are_needed(self, step: ReleaseStep, now: float) -> str:
        """Why a step whose canaries have had no client must wait for one, or "".

        A service in use would go on to a version that nobody has tried. But the release of an
        unused one would never end.
        """
        seconds = (step.duration or 0) / SECOND
        in_use_since = now - max(seconds, MIN_IN_USE)
        requested_at = max(self._requests.old.started_at, self._requests.new.started_at)
        # An open connection may carry a request that hangs since before this leader began to count.
        if self._has_open_connections or requested_at >= in_use_since:
            return _UNANSWERED
        if self._old.used_at >= in_use_since:
            return _UNTESTED
        # A new leader has seen no client yet, and would take every service for unused.
        is_watched = now - self._step_began_at >= min(seconds, MIN_WATCH)
        if not is_watched or not self._is_old_measured:
            return _UNKNOWN_USE
        return ""

    def _count_time(self, service: Service, state: Release, now: float) -> None:
        step = (state.step, release.steps_of(service.spec))
        if step != self._step:
            self._step = step
            self._step_began_at = now
            self._elapsed = self._recorded = state.elapsed / SECOND
            self._direct_clients = _DirectClients(self._new, self._requests)
        elif self._observed_at is not None and not state.waiting:
            self._elapsed += min(now - self._observed_at, MAX_GAP)
        self._observed_at = None if state.waiting else now

    def _count_requests(self, view: StoreView, service: Service, now: float) -> _Unmeasured | None:
        """Sample the requests of a routed service. Returns what keeps them from being judged."""
        if not self._is_routed:
            return None
        had_share = self._requests.has_share
        self._requests.sample(view, service, now)
        if self._requests.has_share and not had_share:
            self._new.samples.clear()
        problem = self._request_table.problem(view) if judges_requests(service) else ""
        return _Unmeasured(problem) if problem else None

    def _count_connections(
        self, view: StoreView, service: Service, now: float
    ) -> _Unmeasured | None:
        """Sample the connections of both versions. Returns what keeps them from being judged."""
        stable_tasks, canaries = _serving_tasks(view, service)
        old = self._traffic_by_task(stable_tasks)
        new = self._traffic_by_task(canaries)
        # A down node reports nothing, and must not hold the step until it returns.
        down = view.down_nodes()
        self._is_old_measured = all(task.id in old or task.node_id in down for task in stable_tasks)
        self._old.add(old, now)
        if self._is_routed:
            self._add_routed_canaries(new, len(view.nodes()), now)
        else:
            self._new.add(new, now)
        are_connections_judged = service.attachments and max_errors(service.spec) < 1
        if not are_connections_judged:
            return None
        if self._is_routed and self._has_closed_canary(new):
            return _Unmeasured(_NOT_LISTENING, stops_time=True)
        if not new:
            return _Unmeasured("no node reports the connections of the new tasks")
        return None

    def _traffic_by_task(self, tasks: Iterable[Task]) -> dict[str, TaskTraffic]:
        """The counters of those tasks whose nodes report any, by task ID."""
        return {task.id: totals for task in tasks if (totals := self._traffic(task))}

    def _has_closed_canary(self, totals: dict[str, TaskTraffic]) -> bool:
        """Whether a canary has refused every connection so far, and has had no request."""
        return any(
            0 < total.failed >= total.opened
            for task_id, total in totals.items()
            if not self._requests.new.last.get(task_id)
        )

    def _add_routed_canaries(self, totals: dict[str, TaskTraffic], nodes: int, now: float) -> None:
        """Sample the connections of canaries, without those that may still begin to listen."""
        self._measured_since = {ident: self._measured_since.get(ident, now) for ident in totals}
        young = {ident for ident, at in self._measured_since.items() if now - at < LISTEN_GRACE}
        self._new.add(
            {i: t for i, t in totals.items() if t.opened > t.failed or i not in young}, now
        )
        self._direct_clients.add(young, nodes, now)
        self._has_open_connections = any(total.open for total in totals.values())

    def _judged_connections(self) -> tuple[_Connections, _Connections]:
        """The connections of both versions, without those that failed requests can explain."""
        old = _sum_connections(self._old.samples)
        new = _sum_connections(self._new.samples)
        explained = min(new.failed, new.opened, MAX_ATTEMPTS * self._requests.new.total.errors)
        return old, _Connections(new.opened - explained, new.failed - explained)

    def _connection_failure(self, service: Service, now: float) -> str:
        old, new = self._judged_connections()
        excess = new.failed - old.error_rate * new.opened
        if excess < MIN_ERRORS or not self._exceeds_max_errors(service):
            self._connections_fail_since = None
            return ""
        if self._connections_fail_since is None:
            self._connections_fail_since = now
        if self._is_routed and now - self._connections_fail_since < REPORT_LAG:
            return ""
        advice = "" if has_health_check(service.spec) else f"; {HEALTH_CHECK_ADVICE}"
        if self._is_routed and not self._new.accepted:
            advice = f"; check that it listens at the route's port{advice}"
        return self._connection_figures() + advice

    def _exceeds_max_errors(self, service: Service) -> bool:
        old, new = self._judged_connections()
        return new.error_rate - old.error_rate > max_errors(service.spec)

    def _query_failure(self, service: Service, result: float | str | None) -> str:
        if result is None:
            return ""
        self._result = result
        limit = QUERY_MAX.get(service.spec.labels, 0.0)
        if isinstance(result, str):
            return ""
        self._failures = self._failures + 1 if result > limit else 0
        if self._failures < FAILURE_LIMIT:
            return ""
        return f"the query returned {result:.4g}, above the maximum of {limit:g}"

    def _connection_figures(self) -> str:
        old = _sum_connections(self._old.samples)
        new = _sum_connections(self._new.samples)
        return (
            f"the new version refused or reset {new.failed} of {new.opened} connections, "
            f"the old one {old.failed} of {old.opened}"
        )

    def _all_figures(self, service: Service) -> str:
        parts = [self._requests.figures()] if self._is_routed else []
        shows_connections = not self._is_routed or _sum_connections(self._new.samples).failed
        if service.attachments and shows_connections:
            parts.append(self._connection_figures())
        if _query_of(service):
            result = self._result
            parts.append(result if isinstance(result, str) else f"the query returned {result:.4g}")
        return "; ".join(filter(None, parts))


def _is_tested_later(service: Service, step: ReleaseStep) -> bool:
    """Whether this step sends the canaries no traffic while another step does.

    It is then expected that they have no clients.
    """
    return not step.share and any(other.share for other in release.steps_of(service.spec))


def _query_of(service: Service) -> str:
    """The metrics query of a canary release; "" while the canaries get no traffic."""
    return QUERY.get(service.spec.labels, "") if service.release and service.release.share else ""


def _serving_tasks(view: StoreView, service: Service) -> tuple[list[Task], list[Task]]:
    """The serving tasks of a service: the stable ones, and the canaries."""
    first = service.release.canary_version if service.release else 0
    stable_tasks: list[Task] = []
    canaries: list[Task] = []
    for task in view.active_tasks(service.id):
        if not task.serves:
            # It may have no figures. A step without clients would wait for them for ever.
            continue
        group = canaries if task.spec_version >= first else stable_tasks
        if len(group) < MAX_TASKS:  # or the query, which names each task, would have no bound
            group.append(task)
    return stable_tasks, canaries


def _pattern_for_tasks(tasks: list[Task]) -> str:
    """A regular expression for these tasks: an identifier, a name, or an address with any port."""
    idents = "|".join(task.id for task in tasks) or "none"
    addresses = "|".join(a.address for task in tasks for a in task.attachments if a.address)
    return f"(.*[.])?({idents})|({addresses.replace('.', '[.]') or 'none'})(:[0-9]+)?"
