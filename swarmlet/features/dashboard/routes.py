"""``GET /swarmlet/board``: all that a dashboard shows, and then what changes.

See docs/design/cli.md.

Each line is made when the one before it was taken, of what has changed by then: a client that reads
slowly gets fewer lines, and nothing waits for it but the identifiers of what changed.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from operator import attrgetter
from typing import Final

import msgspec
import trio

from swarmlet.api import streaming
from swarmlet.api.core import board
from swarmlet.api.core.board import BoardTables
from swarmlet.api.core.json_stream import Fragments, json_array, json_object
from swarmlet.api.handler import (
    ApiCall,
    ApiResponse,
    check_staleness,
    fresh_view,
    require_cluster,
    stale_reason,
)
from swarmlet.api.routing import routes
from swarmlet.features.dashboard.node import UsageMonitor, UsageSubscription
from swarmlet.manager.replica import EventPage
from swarmlet.model.board import LIVE_STEP, Board, BoardEvent, RaftStatus, UsageSample
from swarmlet.model.objects import Task
from swarmlet.runtime.clock import SECOND
from swarmlet.state.store import ChangeSet, StoreView, full_change_set

#: Seconds between two lines at most: new samples have come by then.
TICK: Final = LIVE_STEP / SECOND

#: Seconds between two lines at least. Nobody sees more, and one change is often followed by others.
PACE: Final = 0.2

#: Events that a line has at most: the newest. More are no news, but a flood.
MAX_EVENTS: Final = 200

#: Waits for a change; see :meth:`swarmlet.api.backend.Backend.changes`.
ChangeWaiter = Callable[[], Awaitable[tuple[ChangeSet, bool]]]


async def stream_board(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/board``. Managers only."""
    await fresh_view(call)
    return ApiResponse(
        headers=[(b"Content-Type", b"application/json")], stream=_BoardStream(call).run
    )


class _BoardStream:
    """One dashboard."""

    def __init__(self, call: ApiCall) -> None:
        self._call = call
        self._backend = call.backend
        self._stale_reason = next(iter(call.doubts), "")
        self._tables = BoardTables()
        self._place = 0  # in the event log
        self._raft: RaftStatus | None = None

    async def run(self) -> None:
        """Tell until the client leaves, or this is no manager any more."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._call.exchange.watch_client)
            with (
                self._backend.changes() as changed,
                self._backend.part(UsageMonitor).subscribe() as usage,
            ):
                await usage.wait_ready()
                await self._stream_changes(changed, usage)

    async def _stream_changes(self, changed: ChangeWaiter, usage: UsageSubscription) -> None:
        tick = math.inf
        while True:
            change, was_reset = ChangeSet(), False
            with trio.move_on_at(tick) as timeout_scope:
                change, was_reset = await changed()
            if timeout_scope.cancelled_caught:
                self._stale_reason = await check_staleness(self._backend)
            if was_reset:
                self._tables, self._place, self._raft = BoardTables(), 0, None
            sampled = was_reset or timeout_scope.cancelled_caught
            if sampled:
                tick = trio.current_time() + TICK
            if change or sampled:
                line = self._line(change, usage if sampled else None, full=was_reset)
                await streaming.send_fragments(self._call, line)
            await trio.sleep(PACE)

    def _line(self, change: ChangeSet, usage: UsageSubscription | None, *, full: bool) -> Fragments:
        """What is news, as an encoded :class:`Board`."""
        view, raft = self._backend.view(), self._backend.raft_status()
        change = full_change_set(view) if full else change
        delta = self._tables.apply_change(view, change, self._backend.manager_health())
        previous_raft, self._raft = self._raft, raft
        head = Board(
            at=self._backend.now(),
            whole=full,
            cluster=require_cluster(self._backend).spec.name or "default",
            doubt=stale_reason(self._backend) or self._stale_reason,
            raft=None if raft == previous_raft else raft,
        )
        body = {
            "rows": json_object({table: json_array(rows) for table, rows in delta.rows.items()}),
            "gone": delta.gone,
            "samples": json_array(self._samples(usage, with_past=full) if usage else ()),
            "events": json_array(self._events(view, delta.troubled)),
        }
        yield from json_object(msgspec.to_builtins(head) | body)
        yield b"\n"

    def _samples(self, usage: UsageSubscription, *, with_past: bool) -> Iterator[UsageSample]:
        if with_past:
            yield from usage.history()
        yield usage.current(self._backend.now())

    def _events(self, view: StoreView, problem_tasks: list[Task]) -> Iterator[BoardEvent | None]:
        events = self._new_events(view)
        for task in problem_tasks:
            events.append(board.describe_task(task, view))
            if len(events) > 2 * MAX_EVENTS:
                events = _newest(events)
            yield None
        yield from _newest(events)

    def _new_events(self, view: StoreView) -> list[BoardEvent]:
        """What the event log has that is new. Who lost its place has missed what is old by now."""
        event_log = self._backend.event_log()
        page = event_log.page(self._place) if event_log else EventPage(0, ())
        self._place = page.end
        return [board.describe_event(event, view) for event in page.events]


def _newest(events: list[BoardEvent]) -> list[BoardEvent]:
    return sorted(events, key=attrgetter("at"))[-MAX_EVENTS:]


ROUTES: Final = routes(
    ("GET", "/swarmlet/board", stream_board),
)
