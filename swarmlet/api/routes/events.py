"""``/events``: the events of the cluster and of this node's engine, in one stream.

Each manager serves cluster events from its own replica. Past events are sorted by time; new ones
are sent as they arrive. Nothing is queued for a client: a slow one is disconnected when its next
event has left the event log. See docs/design/api.md.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from operator import attrgetter
from typing import Final, NamedTuple
from urllib.parse import urlencode

import msgspec
import trio

from swarmlet.api.access.containers import visible_event
from swarmlet.api.core import filters, shapes
from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.api.http.exchange import ResponseTruncated
from swarmlet.engine.core.lines import LineSplitter
from swarmlet.errors import EngineError, EngineUnavailable, InvalidInput, NotFound
from swarmlet.manager.event_log import EventLog
from swarmlet.model.access.roles import Caller
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Instant, Seconds
from swarmlet.state.events import ClusterEvent

# Timeout in seconds for the engine's list of past events, of which it keeps a few hundred.
_PAST_SECONDS: Final = 10.0


class EncodedEvent(NamedTuple):
    at: Instant
    line: bytes


class EngineEvents:
    """Reads the engine's events with a client's filters, leaving out swarmlet's internal ones.

    Its methods may raise EngineUnavailable, NotFound, and EngineError.
    """

    def __init__(self, call: ApiCall) -> None:
        self._call = call
        self._filters = call.query.get("filters", "")
        self._own_events = call.backend.own_events()

    async def history(self, since: Instant, until: Instant) -> list[EncodedEvent]:
        """The past events that the engine still has for a time range."""
        target = await self._target(since=since, until=until)
        response = await self._call.engine.request("GET", target, seconds=_PAST_SECONDS)
        return list(self._filter_events(response.body.splitlines()))

    @asynccontextmanager
    async def follow(self, since: Instant) -> AsyncIterator[AsyncIterator[EncodedEvent]]:
        """Stream the engine's events from a given time on, until the connection ends."""
        target = await self._target(since=since)
        async with (
            self._call.engine.stream(target) as chunks,
            aclosing(self._read_events(chunks)) as events,
        ):
            yield events

    async def _read_events(
        self, chunks: AsyncIterator[bytes]
    ) -> AsyncGenerator[EncodedEvent, None]:
        lines = LineSplitter()
        async for chunk in chunks:
            for event in self._filter_events(lines.feed(chunk)):
                yield event

    def _filter_events(self, lines: Iterable[bytes]) -> Iterable[EncodedEvent]:
        for line in filter(None, lines):
            visible = self._own_events.filter_event(line)
            if visible is not None and not self._call.caller.is_admin:
                visible = visible_event(self._call, visible)
            if visible is not None:
                yield EncodedEvent(msgspec.json.decode(line, type=_EventTime).at, visible)

    async def _target(self, **times: Instant) -> str:
        query = {
            name: "{}.{:09}".format(*divmod(timestamp, SECOND)) for name, timestamp in times.items()
        }
        if self._filters:
            query["filters"] = self._filters
        return await self._call.engine_path(f"/events?{urlencode(query)}")


class _EventTime(msgspec.Struct):
    at: Instant = msgspec.field(default=Instant(0), name="timeNano")


# Seconds before reconnecting to the engine's event stream.
RETRY: Final = Seconds(1.0)

_SEQUENCE: Final = "application/json-seq"

# Content types for events, the preferred first; and the API version that defaults to the first.
_CONTENT_TYPES: Final = ("application/jsonl", "application/x-ndjson", _SEQUENCE)
_DEFAULTS_TO_JSONL: Final = (1, 52)

_WEIGHT: Final = re.compile(r"q=([01](?:\.[0-9]{0,3})?)")

_TIME: Final = re.compile(r"(\d{1,10})(?:\.(\d{1,9}))?")


class EventQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of an events request. ``until`` is 0 for a stream without an end."""

    since: Instant
    until: Instant
    filters: filters.Filters
    caller: Caller

    def select(self, events: Sequence[ClusterEvent]) -> list[EncodedEvent]:
        """Encode the visible cluster events that match the filters and are not after ``until``."""
        return [
            EncodedEvent(event.at, msgspec.json.encode(shapes.api_event(event)))
            for event in events
            if (not self.until or event.at <= self.until)
            and event.is_visible_to(self.caller)
            and filters.matches_event(event, self.filters)
        ]


def parse_event_query(call: ApiCall, now: Instant) -> EventQuery:
    """Parse the query; without ``since`` and ``until`` it begins now. Raises InvalidInput."""
    since, until = (parse_time(call.query.get(name, "")) for name in ("since", "until"))
    if until and since > until:
        begin, end = since // SECOND, until // SECOND
        raise InvalidInput(f"`since` time ({begin}) cannot be after `until` time ({end})")
    criteria = filters.parse_filters(call.query.get("filters", ""))
    return EventQuery(
        since=since if since or until else now, until=until, filters=criteria, caller=call.caller
    )


def parse_time(text: str) -> Instant:
    """Parse seconds since the epoch, with up to nine decimals; 0 for an empty string."""
    match = _TIME.fullmatch(text or "0")
    if match is None:
        raise InvalidInput(f'invalid time "{text[:40]}": seconds since 1970 are needed')
    return Instant(int(match[1]) * SECOND + int((match[2] or "").ljust(9, "0")))


def negotiate_content_type(call: ApiCall) -> str:
    """The content type for events, by the Accept header or else the client's API version."""
    accepted: dict[str, float] = {}
    for name, value in call.exchange.request.headers:
        for part in value.decode("latin-1").split(",") if name == b"accept" else ():
            kind, _, weight = part.partition(";")
            match = _WEIGHT.fullmatch(weight.strip() or "q=1")
            accepted[kind.strip().lower()] = float(match[1]) if match else 0.0
    best = max(_CONTENT_TYPES, key=lambda kind: accepted.get(kind, 0.0))
    if accepted.get(best):
        return best
    return _CONTENT_TYPES[0] if call.version >= _DEFAULTS_TO_JSONL else "application/json"


async def stream_events(call: ApiCall) -> ApiResponse:
    """``GET /events``: stream the events of the engine and, on a manager, of the cluster."""
    now = call.backend.now()
    options = parse_event_query(call, now)
    event_log = call.backend.event_log()
    streamer = _EventStream(call, options, event_log, now)
    try:
        past = await streamer.engine.history(options.since, min(options.until or now, now))
    except EngineUnavailable:
        if event_log is None:
            raise
        past = []  # serve the cluster's events while the engine is down

    headers = [(b"Content-Type", streamer.content_type.encode())]
    return ApiResponse(headers=headers, stream=lambda: streamer.run(past))


class _EventStream:
    def __init__(
        self, call: ApiCall, options: EventQuery, event_log: EventLog | None, now: Instant
    ) -> None:
        self.engine = EngineEvents(call)
        self.content_type = negotiate_content_type(call)
        self._call = call
        self._options = options
        self._event_log = event_log
        self._backlog = event_log.page() if event_log else None
        self._now = now
        self._send_lock = trio.Lock()
        self._partial_write = False

    async def run(self, past: list[EncodedEvent]) -> None:
        """Send past events, then new ones until the client disconnects or ``until`` passes."""
        options, backlog = self._options, self._backlog
        if backlog is not None:
            past = past + options.select([e for e in backlog.events if e.at >= options.since])
        for event in sorted(past, key=attrgetter("at")):
            await self._send(event)
        if options.until and options.until <= self._now:
            return
        async with trio.open_nursery() as nursery:
            if options.until:
                remaining = (options.until - self._call.backend.now()) / SECOND
                nursery.cancel_scope.deadline = trio.current_time() + remaining
            nursery.start_soon(self._call.exchange.watch_client)
            nursery.start_soon(self._follow_engine)
            if self._event_log is not None and backlog is not None:
                nursery.start_soon(self._follow_cluster, self._event_log, backlog.end)
        if self._partial_write:
            raise ResponseTruncated("the client's time limit ended before it had read an event")

    async def _send(self, event: EncodedEvent) -> None:
        async with self._send_lock:
            self._partial_write = True
            separator = b"\x1e" if self.content_type == _SEQUENCE else b""  # RFC 7464
            await self._call.exchange.send(separator + event.line + b"\n")
            self._partial_write = False

    async def _follow_engine(self) -> None:
        """Send the engine's events. A manager reconnects, so that cluster events continue."""
        since = Instant(self._now + 1)
        last_reason = ""  # the last logged reason
        while True:
            reason = "it closed the stream"
            try:
                async with self.engine.follow(since) as events:
                    async for event in events:
                        since = Instant(event.at + 1)
                        await self._send(event)
            except (EngineUnavailable, EngineError, NotFound) as exc:
                reason = exc.message
            if self._event_log is None:
                raise ResponseTruncated(f"the Docker Engine sends no more events: {reason}")
            if reason != last_reason:
                log.info("engine-events-not-read", reason=reason)
            last_reason = reason
            await trio.sleep(RETRY)

    async def _follow_cluster(self, event_log: EventLog, cursor: int) -> None:
        while self._call.backend.event_log() is event_log:
            page = event_log.page(cursor)
            if page.first != cursor:
                raise ResponseTruncated("the client reads events more slowly than they happen")
            for event in self._options.select(page.events):
                await self._send(event)
            cursor = page.end
            if not page.events:
                await event_log.wait()
        raise ResponseTruncated("this node is no longer a manager")
