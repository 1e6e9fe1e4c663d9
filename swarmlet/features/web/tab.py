"""One tab of a browser: it names an address, and receives that view's HTML whenever it changes.

A view is rendered after the previous one was sent. So a slow tab gets fewer, and nothing piles up.
"""

import json
from contextlib import suppress
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec
import trio

from swarmlet.display.last_lines import LAST_LINES, failing_task
from swarmlet.errors import SwarmletError
from swarmlet.features.web.core.places import PagePlace, parse_place
from swarmlet.features.web.feeds import BoardFeed
from swarmlet.features.web.local_api import ApiRefusal, LocalApi, api_path
from swarmlet.features.web.logs import PageLine, log_query, read_log
from swarmlet.features.web.rendering import PageRenderer
from swarmlet.features.web.websocket import JsonSocket
from swarmlet.model.api import jobs, notifications
from swarmlet.model.api.usage import DISKS, NodeQuery
from swarmlet.model.api.work import LIST_WORK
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

#: Entries of the audit log on the page.
AUDIT_ENTRIES: Final = 100


class _Source(NamedTuple):
    """An API request of a view. It is repeated after ``seconds``, and maybe when rows change."""

    target: str
    seconds: float = 2.0
    follows_rows: bool = True
    has_lines: bool = False


def _source(place: PagePlace) -> _Source | None:
    """The request for what a view shows beyond the board."""
    filters = {"result": [place.option("result")]} if place.option("result") else {}
    audit = api_path("/swarmlet/audit", last=str(AUDIT_ENTRIES), filters=json.dumps(filters))
    return {
        "service": _Source(api_path("/services/{}", place.name, health="why")),
        "history": _Source(api_path("/swarmlet/services/{}/history", place.name)),
        "stack": _Source(api_path("/swarmlet/stacks/{}/deployments", place.name), 0.8),
        "jobs": _Source(jobs.LIST.path),
        "job": _Source(jobs.SHOW.target(id=place.name), 0.8),
        "work": _Source(LIST_WORK.path, 1.0, follows_rows=False),
        "notifications": _Source(notifications.SHOW.path, follows_rows=False),
        "node": _Source(DISKS.target(NodeQuery(place.name)), 30.0, follows_rows=False),
        # These call all nodes.
        "nodes": _Source(DISKS.path, 30.0, follows_rows=False),
        "volumes": _Source("/swarmlet/volumes", 5.0, follows_rows=False),
        "audit": _Source(audit, 3.0, follows_rows=False, has_lines=True),
    }.get(place.view)


class _Visit:
    """The state of a tab while it shows one address, with the latest API result for that view."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.place = parse_place(address)
        self.data: Json = None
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
                if source := _source(visit.place):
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

    async def _poll(self, visit: _Visit, source: _Source, changed: Wakeup) -> None:
        while True:
            revision, started_at = self._feed.revision, trio.current_time()
            before = visit.data, visit.error
            try:
                body = await self._api.read("GET", source.target)
                lines = list(map(msgspec.json.decode, body.splitlines()))
                visit.data, visit.error = lines if source.has_lines else lines[0], ""
            except SwarmletError as error:
                visit.error = error.message
                if isinstance(error, ApiRefusal) and error.status == HTTPStatus.NOT_FOUND:
                    visit.data = None  # it was removed, or has left this session's stacks
            visit.loaded.set()
            if before != (visit.data, visit.error):
                changed.set()
            # A request that is slow for the manager is repeated less often.
            await trio.sleep(min(4 * (trio.current_time() - started_at), 10.0) + PACE)
            while trio.current_time() < started_at + source.seconds and not (  # noqa: ASYNC110
                source.follows_rows and revision != self._feed.revision
            ):
                await trio.sleep(PACE)

    async def _follow_log(self, visit: _Visit) -> None:
        """Send the matching lines of a service or a stack, then new ones as they are written."""

        async def forward(lines: list[PageLine], notes: list[str]) -> None:
            for start in range(0, len(lines), _LOG_BATCH):
                batch = lines[start : start + _LOG_BATCH]
                await self._send(visit, lines=[line.shortened(query["grep"]) for line in batch])
                await trio.sleep(PACE / 4)  # a task that floods its log gets 5,000 lines a second
            if notes:
                await self._send(visit, notes=notes)

        query = log_query(visit.place, self._feed.cluster.at)
        follow = "" if query["until"] else "1"
        while True:
            started_at = self._feed.cluster.at // SECOND
            try:
                await read_log(self._api, forward, **query, last=str(LOG_LINES), follow=follow)
                if not follow:
                    return
                query["since"] = str(started_at)  # the browser skips the lines that it has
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
            health = msgspec.convert((visit.data or {}).get("Health", {}), HealthReport)
            lines.clear()
            failed = (r.task_id for r in health.reasons if r.cause != SlotProblemCause.ENDED)
            if task := failing_task(failed):
                with suppress(SwarmletError):
                    await read_log(self._api, collect, task=task, last=str(LAST_LINES))
            if lines != visit.last_lines:
                visit.last_lines = lines.copy()
                changed.set()
            await trio.sleep(HEARTBEAT)
