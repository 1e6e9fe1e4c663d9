"""The events of the local engine, without what swarmlet does there for itself."""

from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing, asynccontextmanager
from typing import Final, NamedTuple
from urllib.parse import urlencode

import msgspec

from swarmlet.api.calls import ApiCall
from swarmlet.clock import SECOND, Instant
from swarmlet.engine.core.lines import LineSplitter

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
