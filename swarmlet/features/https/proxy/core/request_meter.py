"""Computes the request figures of routes and tasks from HAProxy's counters and its log.

Times are monotonic seconds.
"""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from operator import itemgetter, sub
from typing import Final, NamedTuple, TypeVar

from swarmlet.agent.core.traffic import RATE_WINDOW
from swarmlet.model.https.requests import NO_REQUESTS, RequestCounts, RouteLoad, latency_bucket
from swarmlet.rpc.core.messages import RequestReport

#: Seconds over which a route's errors and latency are added up.
COUNTS_WINDOW: Final = 60.0
#: A report is incomplete if the last reading is older than this, or covers less than MIN_MEASURED.
MAX_AGE: Final = 5.0
MIN_MEASURED: Final = 1.0

#: A request without an answer is timed if it took this many milliseconds. Quick failures would
#: make a version seem fast.
MIN_WAITED: Final = 1000

# The milliseconds until the response's headers (-1 without any), and until the request ended.
_LOG_LINE: Final = re.compile(
    r"(?P<pid>\d+) (?P<backend>\S+) (?P<server>\S+) (?:-1|(?P<headers>\d+)) \+?(?P<total>\d+)"
)

#: HAProxy's name for the row of a whole backend.
BACKEND: Final = "BACKEND"
# A row with the requests of a backend, and only the answers that came from its servers.
_ALL_SERVERS: Final = "*"

# The positions of these columns of ``show stat`` are fixed in all versions: scur, stot, wretr,
# wredis, cli_abrt, hrsp_5xx, and then the other hrsp_*.
_COLUMNS: Final = itemgetter(4, 7, 15, 16, 49, 43, 39, 40, 41, 42, 44)
_LAST_COLUMN: Final = 49

_Key = TypeVar("_Key")

#: A service's ID and the name of one of its routes.
RouteKey = tuple[str, str]
#: The names of a backend and of one of its servers, or BACKEND.
RowKey = tuple[str, str]


class ProxyNames(NamedTuple):
    """Maps the backend and server names of one HAProxy process to routes and tasks.

    ``tasks`` covers only services in a release; a server slot that never had a task maps to "".
    """

    pid: int
    routes: Mapping[str, RouteKey]
    tasks: Mapping[RowKey, str]
    #: The main backends of the routes that log all requests.
    logged: frozenset[str] = frozenset()
    #: The routes in maintenance, whose 503 is no error.
    closed: frozenset[RouteKey] = frozenset()


class _Counters(NamedTuple):
    """A row of ``show stat``. ``answers`` are counted by their status, ``errors`` included.

    A server's row counts each attempt as ``started``. ``retries`` counts some attempts twice.
    """

    active: int = 0
    started: int = 0
    retries: int = 0
    abandoned: int = 0
    answers: int = 0
    errors: int = 0
    #: A backend's answers with 4xx. HAProxy counts one for each client that gave up waiting.
    rejected: int = 0


class _Row:
    """Turns the counters of one backend or server into requests since the last reading.

    No counter has all requests that a task closed or let time out: a client that reuses its
    connection gets no 502, and ``eresp`` counts some twice. So they are the remainder: requests
    that have ended, neither with an answer nor because the client gave up.
    """

    def __init__(self, counters: _Counters, task_id: str) -> None:
        self.counters = counters
        self.task_id = task_id
        # Negative while requests that have an answer are still active, such as WebSockets.
        self._remainder = -counters.active
        #: The failures of the last reading that no row of the same backend had as well.
        self.unmatched = 0

    def advance(self, counters: _Counters) -> tuple[RequestCounts, int]:
        """The new requests and answers, and the number that has ended without an answer."""
        if counters == self.counters and self._remainder <= 0:
            return NO_REQUESTS, 0
        new = _Counters(*map(sub, counters, self.counters))
        ended = new.started - new.active - new.answers - new.abandoned
        remainder = max(self._remainder + ended, -counters.active)
        # HAProxy's threads go on counting while it writes a row, so two readings must agree.
        lost = max(0, min(remainder, self._remainder))
        self.counters = counters
        self._remainder = remainder - lost
        answered = new.answers - max(0, min(new.abandoned, new.rejected))
        started, finished, errors = (
            max(0, count) for count in (new.started - new.retries, answered, new.errors)
        )
        return RequestCounts(started=started, finished=finished, errors=errors), lost


def _with_lost(counts: RequestCounts, lost: int) -> RequestCounts:
    return counts + RequestCounts(finished=lost, errors=lost) if lost else counts


def _parse_row(line: str) -> tuple[RowKey, _Counters] | None:
    fields = line.split(",", _LAST_COLUMN + 1)
    if len(fields) <= _LAST_COLUMN + 1 or line.startswith("#"):
        return None
    key = fields[0], fields[1]
    if fields[7] == "0":
        return key, _Counters()
    active, started, retries, moves, abandoned, errors, *others = (
        int(text or 0) for text in _COLUMNS(fields)
    )
    retries, rejected = (0, others[3]) if key[1] == BACKEND else (retries + moves, 0)
    answers = errors + sum(others)
    return key, _Counters(active, started, retries, abandoned, answers, errors, rejected)


def _take_latency(samples: dict[_Key, Counter[int]]) -> dict[_Key, RequestCounts]:
    """Empty a table of latency samples, and return them as request counts."""
    counts = {key: RequestCounts(latency=dict(buckets)) for key, buckets in samples.items()}
    samples.clear()
    return counts


class RequestMeter:
    """The request figures of one node. They continue over reloads and restarts of HAProxy."""

    def __init__(self) -> None:
        #: The totals of each route since the daemon started, and the sum of its timed milliseconds.
        self.totals: dict[RouteKey, RequestCounts] = {}
        self.milliseconds = Counter[RouteKey]()
        self._rows: dict[RowKey, _Row] = {}
        #: None for the first reading of a process, whose counters began at 0.
        self._previous_rows: dict[RowKey, _Row] | None = None
        #: When the present process began to accept clients.
        self.process_started_at = 0.0
        self._pid = 0
        self._read_at = 0.0
        self._task_totals: dict[str, RequestCounts] = {}
        self._route_latency = defaultdict[RouteKey, Counter[int]](Counter)
        self._task_latency = defaultdict[str, Counter[int]](Counter)
        #: Each reading of the last minute: its time, the seconds that it covers, and its requests.
        self._readings = deque[tuple[float, float, dict[RouteKey, RequestCounts]]]()
        self._recent: dict[RouteKey, RequestCounts] = {}

    def add_log_line(self, line: str, names: ProxyNames) -> None:
        """Add the latency of a request in the log.

        The lines of replaced processes are ignored: their names stood for other things.
        """
        match = _LOG_LINE.match(line)
        if match is None or int(match["pid"]) != names.pid:
            return
        milliseconds = int(match["headers"] or match["total"])
        if not match["headers"] and milliseconds < MIN_WAITED:
            return
        bucket = latency_bucket(milliseconds)
        if route := names.routes.get(match["backend"]):
            self._route_latency[route][bucket] += 1
            self.milliseconds[route] += milliseconds
        if task_id := names.tasks.get((match["backend"], match["server"])):
            self._task_latency[task_id][bucket] += 1

    def add_reading(self, table: str, names: ProxyNames, now: float) -> Iterator[None]:
        """Add the answer to ``show stat``, in short steps."""
        routes = _take_latency(self._route_latency)
        tasks = _take_latency(self._task_latency)
        backends = defaultdict[str, dict[str, _Counters]](dict)
        for (backend, server), counters in filter(None, map(_parse_row, table.splitlines())):
            backends[backend][server] = counters
            yield None
        self._previous_rows = self._rows if names.pid == self._pid else None
        self._rows = {}
        for backend, servers in backends.items():
            route = names.routes.get(backend)
            whole = servers.pop(BACKEND, None) if route else None
            if route and whole:
                counted = whole._replace(errors=0) if route in names.closed else whole
                if counts := _with_lost(*self._advance((backend, BACKEND), counted)):
                    routes[route] = routes.get(route, NO_REQUESTS) + counts
                for task_id, counts in self._task_requests(backend, whole, servers, names):
                    tasks[task_id] = tasks.get(task_id, NO_REQUESTS) + counts
            yield None
        self._task_totals = {
            ident: total
            for ident in set(names.tasks.values()) - {""}
            if (total := self._task_totals.get(ident, NO_REQUESTS) + tasks.get(ident, NO_REQUESTS))
        }
        self._readings.append((now, now - max(self._read_at, self.process_started_at), routes))
        self._pid = names.pid
        self._read_at = now
        yield from self._add_to_routes(routes, set(names.routes.values()))

    def _task_requests(
        self, backend: str, whole: _Counters, servers: Mapping[str, _Counters], names: ProxyNames
    ) -> Iterator[tuple[str, RequestCounts]]:
        """The new requests of each task in a backend. A retried attempt is not an error.

        So an error counts only if it is in both the server's and the backend's statistics. HAProxy
        updates these one after the other, so one may show it a reading later.
        """
        if not servers:
            return
        answers = sum(counters.answers for counters in servers.values())
        _, lost = self._advance((backend, _ALL_SERVERS), whole._replace(answers=answers))
        unmatched = lost + self._rows[backend, _ALL_SERVERS].unmatched
        for server, counters in servers.items():
            task_id = names.tasks.get((backend, server), "")
            counts, failed = self._advance((backend, server), counters, task_id)
            row = self._rows[backend, server]
            errors = min(unmatched, failed + row.unmatched)
            row.unmatched = min(failed, failed + row.unmatched - errors)
            unmatched -= errors
            yield task_id, _with_lost(counts, errors)
        self._rows[backend, _ALL_SERVERS].unmatched = min(lost, unmatched)

    def _advance(
        self, key: RowKey, counters: _Counters, task_id: str = ""
    ) -> tuple[RequestCounts, int]:
        """A row's counts since the last reading, or zero if they may belong to another task."""
        row = (
            _Row(_Counters(), task_id)
            if self._previous_rows is None
            else self._previous_rows.get(key)
        )
        if row is None or row.task_id not in {"", task_id}:
            row = _Row(counters, task_id)
        self._rows[key] = row
        row.task_id = task_id
        return row.advance(counters)

    def _add_to_routes(
        self, growth: Mapping[RouteKey, RequestCounts], current: set[RouteKey]
    ) -> Iterator[None]:
        for route, counts in growth.items():
            self.totals[route] = self.totals.get(route, NO_REQUESTS) + counts
            self._recent[route] = self._recent.get(route, NO_REQUESTS) + counts
            yield None
        if current != self.totals.keys():
            self.totals = {route: self.totals.get(route, NO_REQUESTS) for route in current}
            self.milliseconds = Counter({route: self.milliseconds[route] for route in current})

    def reset_tasks(self) -> None:
        """Drop the totals of tasks. The leader counts from 0 again after a report without them."""
        self._task_totals = {}

    def expire(self, now: float) -> Iterator[None]:
        """Drop the readings that are older than a minute, in short steps."""
        while self._readings and self._readings[0][0] <= now - COUNTS_WINDOW:
            for route, counts in self._readings.popleft()[2].items():
                if remaining := self._recent.pop(route, NO_REQUESTS) - counts:
                    self._recent[route] = remaining
                yield None

    def report(self, now: float) -> RequestReport:
        """The node's report. Rates leave out the time in which nothing was measured."""
        started = Counter[RouteKey]()
        seconds = 0.0
        for read_at, covered, routes in self._readings:
            if read_at > now - RATE_WINDOW:
                seconds += covered
                for route, counts in routes.items():
                    started[route] += counts.started
        loads = defaultdict[str, dict[str, RouteLoad]](dict)
        for route, counts in self._recent.items():
            rate = round(started[route] / max(seconds, MIN_MEASURED), 3)
            loads[route[0]][route[1]] = RouteLoad(rate, counts)
        is_fresh = bool(self._readings) and now - self._readings[-1][0] <= MAX_AGE
        return RequestReport(
            routes=dict(loads),
            tasks=self._task_totals,
            incomplete=not is_fresh or seconds < MIN_MEASURED,
        )
