"""One tab of a browser: it names an address, and receives that view's HTML whenever it changes.

A view is rendered after the previous one was sent. So a slow tab gets fewer, and nothing piles up.
"""

from contextlib import suppress
from http import HTTPStatus
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.display.last_lines import LAST_LINES, failing_task
from swarmlet.errors import SwarmletError
from swarmlet.features.web.core.places import parse_place
from swarmlet.features.web.core.view_reads import ViewRead, reads_by_view
from swarmlet.features.web.feeds import BoardFeed
from swarmlet.features.web.local_api import ApiRefusal, LocalApi
from swarmlet.features.web.logs import PageLine, log_query, read_log
from swarmlet.features.web.rendering import PageRenderer
from swarmlet.features.web.websocket import JsonSocket
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.merged_logs import LogQuery
from swarmlet.model.json_types import Json
from swarmlet.model.service_health import HealthReport, SlotProblemCause
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.wakeup import Wakeup

#: The shortest and the longest time between two messages with a view, in seconds.
PACE: Final = 0.2
HEARTBEAT: Final = 2.0

#: Seconds for which a new view waits for its data, so that it appears in one piece.
_FIRST_DATA_TIMEOUT: Final = 0.3

#: Earlier lines that a log begins with, and lines in one message.
LOG_LINES: Final = 500
_LOG_BATCH: Final = 250


class _Visit:
    """The state of a tab while it shows one address, with the latest API result for that view."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.place = parse_place(address)
        self.data: object = None
        self.error = ""
        self.last_lines: list[PageLine] = []
        self.loaded = trio.Event()
        self.scope = trio.CancelScope()


class BrowserTab:
    """Serves one WebSocket. Only :meth:`_send_all` writes to it, so no send is cancelled."""

    def __init__(
        self,
        socket: JsonSocket,
        api: LocalApi,
        feed: BoardFeed,
        renderer: PageRenderer,
        node_id: str,
    ) -> None:
        self._socket = socket
        self._api = api
        self._feed = feed
        self._renderer = renderer
        self._node_id = node_id
        self._outbox, self._pending = trio.open_memory_channel[dict[str, Json]](0)

    async def run(self, changed: Wakeup) -> None:
        """Serve until the browser disconnects. Raises ClientGone."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_all)
            visit = None
            while True:
                address = await self._socket.receive()
                if visit is not None:
                    visit.scope.cancel()
                visit = _Visit(address)
                nursery.start_soon(self._serve_visit, visit, changed)
                await trio.sleep(PACE / 2)

    async def _send_all(self) -> None:
        while True:
            message: dict[str, Json] = {"waiting": True}  # so that the browser stays connected
            with trio.move_on_after(2 * HEARTBEAT):
                message = await self._pending.receive()
            await self._socket.send(message)

    async def _send(self, visit: _Visit, **message: Json) -> None:
        await self._outbox.send({"address": visit.address, **message})

    async def _serve_visit(self, visit: _Visit, changed: Wakeup) -> None:
        with visit.scope:
            async with trio.open_nursery() as nursery:
                if source := reads_by_view(visit.place).get(visit.place.view):
                    nursery.start_soon(self._poll, visit, source, changed)
                    with trio.move_on_after(_FIRST_DATA_TIMEOUT):
                        await visit.loaded.wait()
                await self._feed.wait_loaded()
                html = await self._send_view(visit, "")
                if visit.place.view == "logs":
                    nursery.start_soon(self._follow_log, visit)
                if visit.place.view == "service":
                    nursery.start_soon(self._poll_last_lines, visit, changed)
                while True:
                    await trio.sleep(PACE)
                    await changed.wait_until(trio.current_time() + HEARTBEAT)
                    changed.clear()
                    html = await self._send_view(visit, html)

    async def _send_view(self, visit: _Visit, previous: str) -> str:
        """Send the view, or only the age of its data if it is the same as before."""
        cluster, stale_reason = self._feed.cluster, self._feed.stale_reason
        html = await self._renderer.render_view(
            visit.place, cluster, self._api.caller, data=visit.data, error=visit.error,
            is_stale=bool(stale_reason), last_lines=visit.last_lines,
        )  # fmt: skip
        node = cluster.nodes.get(self._node_id)
        await self._send(
            visit,
            html="" if html == previous else html,
            stale=stale_reason,
            manager=node.name if node else "",
        )
        return html

    async def _poll(self, visit: _Visit, source: ViewRead, changed: Wakeup) -> None:
        while True:
            revision, started_at = self._feed.revision, trio.current_time()
            before = visit.data, visit.error
            try:
                body = await self._api.read("GET", source.request.path)
                visit.data, visit.error = source.decode(body), ""
            except SwarmletError as error:
                visit.error = error.message
                if isinstance(error, ApiRefusal) and error.status == HTTPStatus.NOT_FOUND:
                    visit.data = None  # it was removed, or has left this session's stacks
            visit.loaded.set()
            if before != (visit.data, visit.error):
                changed.set()
            # A request that is slow for the manager is repeated less often.
            await trio.sleep(min(4 * (trio.current_time() - started_at), 10.0) + PACE)
            await trio.sleep_until(started_at + source.min_pause)
            while trio.current_time() < started_at + source.request.every and not (  # noqa: ASYNC110
                source.follows_rows and revision != self._feed.revision
            ):
                await trio.sleep(PACE)

    async def _follow_log(self, visit: _Visit) -> None:
        """Send the matching lines of a service or a stack, then new ones as they are written."""

        async def forward(lines: list[PageLine], notes: list[str]) -> None:
            for start in range(0, len(lines), _LOG_BATCH):
                batch = lines[start : start + _LOG_BATCH]
                await self._send(visit, lines=[line.shortened(query.grep) for line in batch])
                await trio.sleep(PACE / 4)  # a task that floods its log gets 5,000 lines a second
            if notes:
                await self._send(visit, notes=notes)

        query = log_query(visit.place, self._feed.cluster.at)
        query = replace(query, last=str(LOG_LINES), follow=not query.until)
        while True:
            started_at = self._feed.cluster.at // SECOND
            try:
                await read_log(self._api, forward, query)
                if not query.follow:
                    return
                # The browser skips the lines that it has.
                query = replace(query, since=str(started_at))
            except SwarmletError as error:
                await self._send(visit, notes=[error.message])
            await trio.sleep(5 * HEARTBEAT)

    async def _poll_last_lines(self, visit: _Visit, changed: Wakeup) -> None:
        """Keep the end of the failing task's log. The view does not wait for that task's node."""
        lines: list[PageLine] = []

        async def collect(part: list[PageLine], _notes: list[str]) -> None:
            lines.extend(line.shortened() for line in part)

        await visit.loaded.wait()
        while True:
            health = visit.data.health if isinstance(visit.data, ApiService) else HealthReport()
            lines.clear()
            failed = (r.task_id for r in health.reasons if r.cause != SlotProblemCause.ENDED)
            if task := failing_task(failed):
                with suppress(SwarmletError):
                    await read_log(self._api, collect, LogQuery(task=task, last=str(LAST_LINES)))
            if lines != visit.last_lines:
                visit.last_lines = lines.copy()
                changed.set()
            await trio.sleep(HEARTBEAT)
