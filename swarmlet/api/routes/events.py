"""``/events``: the events of the cluster and of this node's engine, in one stream.

See docs/design/api.md.

Managers tell the cluster's events, each from its own replica. What was asked of the past is in the
order of time; what follows comes as it comes. Nothing is queued for a client: one that reads slowly
is behind in the engine's stream and in the event log, and is cut off when it has lost its place.
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from operator import attrgetter
from typing import Final, NamedTuple
from urllib.parse import urlencode

import msgspec
import structlog
import trio

from swarmlet.api.core import filters, shapes
from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.api.http.exchange import ResponseTruncated
from swarmlet.engine.core.lines import LineSplitter
from swarmlet.errors import EngineError, EngineUnavailable, InvalidInput, NotFound
from swarmlet.manager.replica import EventLog
from swarmlet.runtime.clock import SECOND, Instant, Seconds
from swarmlet.state.events import ClusterEvent

log = structlog.get_logger(__name__)


# --- engine events ------------------------------------------------------------------------------
# The events of the local engine, without what swarmlet does there for itself.

#: Seconds for an engine to tell what it remembers: some hundred events.
_PAST_SECONDS: Final = 10.0


class EncodedEvent(NamedTuple):
    """An event in JSON, and when it was."""

    at: Instant
    line: bytes


class EngineEvents:
    """Questions to the engine, in the client's version and with its filters.

    May raise EngineUnavailable, NotFound, and EngineError.
    """

    def __init__(self, call: ApiCall) -> None:
        self._call = call
        self._filters = call.query.get("filters", "")
        self._own_events = call.backend.own_events()

    async def history(self, since: Instant, until: Instant) -> list[EncodedEvent]:
        """What the engine remembers of a time that is over."""
        target = await self._target(since=since, until=until)
        answer = await self._call.engine.request("GET", target, seconds=_PAST_SECONDS)
        return list(self._filter_events(answer.body.splitlines()))

    @asynccontextmanager
    async def follow(self, since: Instant) -> AsyncIterator[AsyncIterator[EncodedEvent]]:
        """What happens from a moment on, until the engine goes away."""
        target = await self._target(since=since)
        async with (
            self._call.engine.stream(target) as pieces,
            aclosing(self._read_events(pieces)) as events,
        ):
            yield events

    async def _read_events(
        self, pieces: AsyncIterator[bytes]
    ) -> AsyncGenerator[EncodedEvent, None]:
        lines = LineSplitter()
        async for piece in pieces:
            for event in self._filter_events(lines.feed(piece)):
                yield event

    def _filter_events(self, lines: Iterable[bytes]) -> Iterable[EncodedEvent]:
        for line in filter(None, lines):
            visible = self._own_events.filter_event(line)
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
    """The part of an event that tells when it was."""

    at: Instant = msgspec.field(default=Instant(0), name="timeNano")


# --- events -------------------------------------------------------------------------------------

#: Seconds before an engine that has gone is asked for its events again.
RETRY: Final = Seconds(1.0)

_SEQUENCE: Final = "application/json-seq"

#: What events can be sent as, the best first; and the API version that names the first by itself.
_FORMS: Final = ("application/jsonl", "application/x-ndjson", _SEQUENCE)
_HAS_FORMS: Final = (1, 52)

_WEIGHT: Final = re.compile(r"q=([01](?:\.[0-9]{0,3})?)")

_TIME: Final = re.compile(r"(\d{1,10})(?:\.(\d{1,9}))?")


class EventQuery(msgspec.Struct, frozen=True, kw_only=True):
    """What a client asked for. ``until`` is 0 for a stream without an end."""

    since: Instant
    until: Instant
    filters: filters.Filters

    def select(self, events: Sequence[ClusterEvent]) -> list[EncodedEvent]:
        """Those events of the cluster that are to be told."""
        return [
            EncodedEvent(event.at, msgspec.json.encode(shapes.event_to_json(event)))
            for event in events
            if (not self.until or event.at <= self.until)
            and filters.matches_event(event, self.filters)
        ]


def parse_event_query(call: ApiCall, now: Instant) -> EventQuery:
    """Read a query. Without ``since`` and ``until`` the stream begins now. Raises InvalidInput."""
    since, until = (_time(call.query.get(name, "")) for name in ("since", "until"))
    if until and since > until:
        begin, end = since // SECOND, until // SECOND
        raise InvalidInput(f"`since` time ({begin}) cannot be after `until` time ({end})")
    criteria = filters.parse_filters(call.query.get("filters", ""))
    return EventQuery(since=since if since or until else now, until=until, filters=criteria)


def _time(text: str) -> Instant:
    """Seconds since the epoch, with up to nine decimals; 0 for nothing."""
    match = _TIME.fullmatch(text or "0")
    if match is None:
        raise InvalidInput(f'invalid time "{text[:40]}": seconds since 1970 are needed')
    return Instant(int(match[1]) * SECOND + int((match[2] or "").ljust(9, "0")))


def negotiate_content_type(call: ApiCall) -> str:
    """The type of content that a client accepts; without a wish, what its version names.

    All are lines of JSON, but a sequence (RFC 7464) has a separator before each.
    """
    accepted: dict[str, float] = {}
    for name, value in call.exchange.request.headers:
        for part in value.decode("latin-1").split(",") if name == b"accept" else ():
            kind, _, weight = part.partition(";")
            match = _WEIGHT.fullmatch(weight.strip() or "q=1")
            accepted[kind.strip().lower()] = float(match[1]) if match else 0.0
    best = max(_FORMS, key=lambda kind: accepted.get(kind, 0.0))
    if accepted.get(best):
        return best
    return _FORMS[0] if call.version >= _HAS_FORMS else "application/json"


async def stream_events(call: ApiCall) -> ApiResponse:
    """``GET /events``."""
    now = call.backend.now()
    options = parse_event_query(call, now)
    event_log = call.backend.event_log()
    streamer = _EventStream(call, options, event_log, now)
    try:
        past = await streamer.engine.history(options.since, min(options.until or now, now))
    except EngineUnavailable:
        if event_log is None:
            raise
        past = []  # it will tell when it is back

    async def send_events() -> None:
        await streamer.run(past)

    return ApiResponse(headers=[(b"Content-Type", streamer.form.encode())], stream=send_events)


class _EventStream:
    """One client that listens."""

    def __init__(
        self, call: ApiCall, options: EventQuery, event_log: EventLog | None, now: Instant
    ) -> None:
        self.engine = EngineEvents(call)
        self.form = negotiate_content_type(call)
        self._call = call
        self._options = options
        self._event_log = event_log
        self._backlog = event_log.page() if event_log else None
        self._now = now
        self._send_lock = trio.Lock()
        self._partial_write = False

    async def run(self, past: list[EncodedEvent]) -> None:
        """Tell what was, and then what happens until the client leaves or its time is up."""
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
            separator = b"\x1e" if self.form == _SEQUENCE else b""
            await self._call.exchange.send(separator + event.line + b"\n")
            self._partial_write = False

    async def _follow_engine(self) -> None:
        """On a manager for good: the engine's end is not that of the cluster's events."""
        since = Instant(self._now + 1)
        last_reason = ""  # what the log has been told already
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
