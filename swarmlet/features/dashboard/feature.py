"""``GET /swarmlet/board``: streams the dashboard's data, then its changes.

Each line is built after the previous one was sent, from all changes up to then. So a slow client
gets fewer lines, and only the IDs of changed objects are buffered for it.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from operator import attrgetter
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.backend import Backend
from swarmlet.api.core import dashboard
from swarmlet.api.core.dashboard import NO_FACTS, BoardTables, RouteFacts
from swarmlet.api.core.json_stream import Fragments, json_array, json_object
from swarmlet.api.handler import (
    ApiCall,
    ApiResponse,
    check_staleness,
    fresh_view,
    require_cluster,
    stale_reason,
)
from swarmlet.api.routing import routes, typed_route
from swarmlet.control.problems.risks import find_risks
from swarmlet.features.base import Feature
from swarmlet.features.dashboard import usage_routes
from swarmlet.features.dashboard.disk_meter import DiskMeter
from swarmlet.features.dashboard.node import UsageMonitor, UsageSubscription
from swarmlet.features.dashboard.peak_recorder import PeakRecorder
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.manager.event_log import EventPage
from swarmlet.model.api import usage
from swarmlet.model.api.dashboard import STREAM_BOARD, BoardQuery
from swarmlet.model.cluster_name import name_on_board
from swarmlet.model.dashboard import (
    LIVE_STEP,
    Board,
    BoardEvent,
    ProblemList,
    RaftStatus,
    UsageSample,
)
from swarmlet.model.https.reports import NameReport
from swarmlet.model.objects import Task
from swarmlet.model.risks import Risk, RiskKind
from swarmlet.model.since import FORMATS, knows
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.store import ChangeSet, StoreView, full_change_set

#: Longest interval between two lines, in seconds: the period of usage samples.
TICK: Final = LIVE_STEP / SECOND

#: Shortest interval between two lines, in seconds. It batches bursts of changes.
PACE: Final = 0.2

#: Limit of events per line. The newest are kept.
MAX_EVENTS: Final = 200

#: Waits for a change; see :meth:`swarmlet.api.backend.Backend.changes`.
ChangeWaiter = Callable[[], Awaitable[tuple[ChangeSet, bool]]]


# --- route facts ----------------------------------------------------------------------------------


#: Seconds between lookups of the names, and the least if there is a new name.
LOOKUP_EVERY: Final = 60.0
MIN_LOOKUP_PAUSE: Final = 5.0
#: Seconds for which a dashboard's first line waits for the lookups.
FIRST_LOOKUP_TIMEOUT: Final = 1.0


class RouteFactCollector:
    def __init__(self, backend: Backend, nursery: trio.Nursery) -> None:
        self._backend = backend
        self._nursery = nursery
        self._names: dict[str, NameReport] = {}
        self._looked_up_at: float | None = None
        self._has_names = trio.Event()

    async def collect(self) -> RouteFacts:
        """The load and DNS results of routes. Sends no request if the cluster has no routes."""
        hosts = frozenset(self._backend.view().routes.hosts())
        if not hosts:
            return RouteFacts()
        now, last = trio.current_time(), self._looked_up_at
        pause = LOOKUP_EVERY if hosts <= self._names.keys() else MIN_LOOKUP_PAUSE
        if last is None or now >= last + pause:
            self._looked_up_at = now
            self._nursery.start_soon(self._look_up, hosts)
        loads = await self._backend.part(RouteStatistics).fetch()
        if last is None:
            with trio.move_on_at(now + FIRST_LOOKUP_TIMEOUT):
                await self._has_names.wait()
        return RouteFacts(loads, self._names)

    async def _look_up(self, hosts: frozenset[str]) -> None:
        survey = await self._backend.part(RouteChecker).survey(self._backend.view(), hosts)
        self._names = dict(await run_steps((host, survey.name_report(host)) for host in hosts))
        self._has_names.set()


# --- routes ---------------------------------------------------------------------------------------


async def stream_board(call: ApiCall, query: BoardQuery) -> ApiResponse:
    """``GET /swarmlet/board``: stream the rows of the dashboard. Managers only."""
    await fresh_view(call)
    headers = [(b"Content-Type", b"application/json")]
    return ApiResponse(headers=headers, stream=_BoardStream(call, query).run)


def _format_of_client(query: BoardQuery) -> int:
    if query.format.isdecimal():
        return int(query.format)
    return FORMATS["0.4" if query.problems == "2" else "0.3"]


class _BoardStream:
    def __init__(self, call: ApiCall, query: BoardQuery) -> None:
        self._call = call
        self._query = query
        self._backend = call.backend
        self._stale_reason = next(iter(call.stale_reasons), None)
        self._tables = BoardTables()
        self._event_position = 0
        self._raft: RaftStatus | None = None
        self._route_facts = NO_FACTS
        self._lacks_history = True
        self._problems = ProblemWatch(call) if call.flag("problems") else None
        self._sent_problems: ProblemList | None = None

    async def run(self) -> None:
        """Send lines until the client disconnects, or this node is no longer a manager."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._call.exchange.watch_client)
            if self._problems:
                nursery.start_soon(self._problems.refresh_forever)
            with self._backend.changes() as next_change:
                if self._query.eager:
                    await next_change()  # the first is a reset, which would send all rows again
                    await self._send_line(ChangeSet(), None, full=True)
                with self._backend.part(UsageMonitor).subscribe() as usage:
                    await usage.wait_ready()
                    collector = RouteFactCollector(self._backend, nursery)
                    await self._stream_changes(next_change, usage, collector)

    async def _stream_changes(
        self, next_change: ChangeWaiter, usage: UsageSubscription, collector: RouteFactCollector
    ) -> None:
        tick = trio.current_time() if self._query.eager else math.inf
        while True:
            change, was_reset = ChangeSet(), False
            with trio.move_on_at(tick) as timeout_scope:
                change, was_reset = await next_change()
            if timeout_scope.cancelled_caught:
                self._stale_reason = await check_staleness(self._backend)
            if was_reset:
                self._tables, self._event_position, self._raft = BoardTables(), 0, None
            sampled = was_reset or timeout_scope.cancelled_caught
            if sampled:
                tick = trio.current_time() + TICK
                self._route_facts = await collector.collect()
            if change or sampled:
                await self._send_line(change, usage if sampled else None, full=was_reset)
            await trio.sleep(PACE)

    async def _send_line(
        self, change: ChangeSet, usage: UsageSubscription | None, *, full: bool
    ) -> None:
        problems = await self._problems.current() if self._problems else None
        if problems:
            level = _format_of_client(self._query)
            known = (problem for problem in problems.found if knows(level, problem.kind))
            problems = replace(problems, found=tuple(known))
        is_new = full or problems != self._sent_problems
        self._sent_problems = problems
        line = self._line(change, usage, problems if is_new else None, full=full)
        await streaming.send_fragments(self._call, line)

    def _line(
        self,
        change: ChangeSet,
        usage: UsageSubscription | None,
        problems: ProblemList | None,
        *,
        full: bool,
    ) -> Fragments:
        """Encode the changes since the last line as a :class:`Board`."""
        view, raft = self._backend.view(), self._backend.raft_status()
        change = full_change_set(view) if full else change
        delta = self._tables.apply_change(
            view, change, self._backend.manager_health(), self._route_facts
        )
        if full:
            self._lacks_history = True
        previous_raft, self._raft = self._raft, raft
        doubt = stale_reason(self._backend) or self._stale_reason
        head = Board(
            at=self._backend.now(),
            whole=full,
            cluster=name_on_board(require_cluster(self._backend)),
            doubt=doubt.message if doubt else "",
            role=self._call.caller.role,
            raft=None if raft == previous_raft else raft,
            problems=problems,
        )
        body = {
            "rows": json_object({table: json_array(rows) for table, rows in delta.rows.items()}),
            "gone": delta.gone,
            "samples": json_array(self._samples(usage) if usage else ()),
            "events": json_array(self._events(view, delta.troubled)),
        }
        yield from json_object(msgspec.to_builtins(head) | body)
        yield b"\n"

    def _samples(self, usage: UsageSubscription) -> Iterator[UsageSample]:
        if self._lacks_history:
            self._lacks_history = False
            yield from map(self._visible_usage, usage.history())
        yield self._visible_usage(usage.current(self._backend.now()))

    def _visible_usage(self, sample: UsageSample) -> UsageSample:
        if self._call.caller.sees_all_stacks:
            return sample
        view = self._backend.view()
        return replace(
            sample,
            services={
                ident: used for ident, used in sample.services.items() if view.service(ident)
            },
            tasks={ident: used for ident, used in sample.tasks.items() if view.task(ident)},
        )

    def _events(self, view: StoreView, problem_tasks: list[Task]) -> Iterator[BoardEvent | None]:
        events = self._new_events(view)
        for task in problem_tasks:
            events.append(dashboard.describe_task(task, view))
            if len(events) > 2 * MAX_EVENTS:
                events = _newest(events)
            yield None
        yield from _newest(events)

    def _new_events(self, view: StoreView) -> list[BoardEvent]:
        """The events since the last line. Events that the log has already dropped are skipped."""
        event_log = self._backend.event_log()
        page = event_log.page(self._event_position) if event_log else EventPage(0, ())
        self._event_position = page.end
        events = (event for event in page.events if event.is_visible_to(self._call.caller))
        return [dashboard.describe_event(event, view) for event in events]


def _newest(events: list[BoardEvent]) -> list[BoardEvent]:
    return sorted(events, key=attrgetter("at"))[-MAX_EVENTS:]


# --- problem watch --------------------------------------------------------------------------------


#: Seconds between two requests for what the leader measures.
REFRESH_EVERY: Final = 5.0

#: A search is repeated after this many times its duration at the earliest.
_PAUSE_FACTOR: Final = 10

_RISKS_PER_KIND: Final = 5


class ProblemWatch:
    """Searches the state for problems, less often if it is unchanged or if that takes long."""

    def __init__(self, call: ApiCall) -> None:
        self._call = call
        self._finder = call.backend.part(ProblemFinder)
        self._is_complete = False
        self._latest = ProblemList()
        self._due_at = float("-inf")
        #: The index of the state in the last search, and until when its result holds for that.
        self._index = 0
        self._expires_at = float("-inf")

    async def refresh_forever(self) -> None:
        """Request the problems of disks, managers and routes from the leader, until cancelled."""
        while True:
            self._is_complete = await self._finder.refresh()
            self._expires_at = float("-inf")
            await trio.sleep(REFRESH_EVERY if self._is_complete else 1)

    async def current(self) -> ProblemList:
        """The problems and risks that the dashboard's caller sees."""
        started_at = trio.current_time()
        call = self._call
        index = call.unfiltered.view().index
        may_differ = index != self._index or started_at >= self._expires_at
        if may_differ and started_at >= self._due_at:
            self._index = index
            self._expires_at = started_at + REFRESH_EVERY  # a problem may begin by the clock alone
            found = tuple(await self._finder.find(call.backend.view()))
            now = call.backend.now()
            risks = await run_steps(find_risks(call.unfiltered.view(), call.caller, now))
            unaccepted = tuple(_risks_to_show(risks))
            self._latest = ProblemList(found=found, is_complete=self._is_complete, risks=unaccepted)
            self._due_at = started_at + min(_PAUSE_FACTOR * (trio.current_time() - started_at), 5)
        return self._latest


def _risks_to_show(risks: list[Risk]) -> Iterator[Risk]:
    """The first few unaccepted risks of each kind, so that the dashboard's data stays small."""
    for kind in RiskKind:
        unaccepted = [risk for risk in risks if risk.kind == kind and not risk.is_accepted]
        yield from unaccepted[:_RISKS_PER_KIND]


ROUTES: Final = routes(
    typed_route(STREAM_BOARD, stream_board),
    typed_route(usage.PEAKS, usage_routes.get_peaks),
    typed_route(usage.DISKS, usage_routes.get_disks),
    typed_route(usage.DISK_OWNERS, usage_routes.get_disk_owners),
)

DASHBOARD: Final = Feature(routes=ROUTES, parts=(UsageMonitor, PeakRecorder, DiskMeter))
