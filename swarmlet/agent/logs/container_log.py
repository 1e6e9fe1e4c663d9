"""Reads the log of a task's container from an engine."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.engine.connection import FOREVER
from swarmlet.engine.core import convert
from swarmlet.engine.core.dialect import EngineRequest, Json
from swarmlet.engine.core.log_rotation import LogRotation, may_have_wrapped, parse_rotation
from swarmlet.engine.core.log_stream import EngineLogParser, LogCursor
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import EngineError
from swarmlet.model.logs.lines import GapReason, LogEntry, LogGap, LogOrigin, entries_size, log_time
from swarmlet.runtime.clock import SECOND, Seconds
from swarmlet.runtime.pacing import run_step

#: The longest wait for more of a log. An engine sends nothing while it seeks a time in a large one.
READ_SILENCE: Final = Seconds(120.0)

#: The first pieces of a log that show its pace, and the most bytes of them.
_SAMPLE: Final = 4096
_SAMPLE_BYTES: Final = 1024 * 1024


class ContainerLog:
    """The log of one container. ``origin`` gains the engine's details, if they are read.

    Reads raise NotFound, EngineError and EngineUnavailable. Their callers close them explicitly.
    """

    def __init__(
        self, engine: EngineHttpClient, container_id: str, origin: LogOrigin, *, tty: bool
    ) -> None:
        self.origin = origin
        self._engine = engine
        self._path = f"/containers/{container_id}"
        self._tty = tty

    async def read(
        self,
        cursor: LogCursor,
        *,
        since: int = 0,
        tail: int | None = None,
        follow: bool = False,
        details: bool = False,
    ) -> AsyncGenerator[list[LogEntry], None]:
        """Yield batches of pieces after the cursor. ``since`` and ``tail`` apply to a new one."""
        if cursor.last is not None:
            since, tail = cursor.resume(), None
        query = {
            **dict.fromkeys(("stdout", "stderr", "timestamps"), "1"),
            "details": str(int(details)),
            "follow": str(int(follow)),
            "since": str(max(since, 0) // SECOND),  # Podman rounds a fraction
            "tail": "all" if tail is None else str(tail),
        }
        timeout = FOREVER if follow else READ_SILENCE
        request = EngineRequest("GET", f"{self._path}/logs", query, read_timeout=timeout)
        async with self._engine.stream_joined(request._replace(version=None)) as chunks:
            has_details = details and self._engine.dialect.details_logs
            parser = EngineLogParser(self.origin.task_id, tty=self._tty, has_details=has_details)
            async for chunk in chunks:
                pieces = await run_step(lambda: cursor.advance(parser.feed(chunk)))  # noqa: B023
                if parser.details and parser.details != self.origin.details:
                    self.origin = replace(self.origin, details=parser.details)
                yield pieces  # noqa: ASYNC119
                if parser.error:
                    raise EngineError(parser.error, status=500)
            yield cursor.advance(parser.flush())  # noqa: ASYNC119

    async def rotation_gap(self, details: Json) -> LogGap | None:
        """The time before the log's first line, if the local engine may have dropped lines."""
        rotation = parse_rotation(details)
        if rotation is None:
            return None
        is_full = await trio.to_thread.run_sync(_is_full, rotation) if rotation.files > 1 else None
        if is_full is False:
            return None
        lines = await self._first_pieces(1 if is_full else _SAMPLE)
        started_at = convert.parse_instant(details["State"].get("StartedAt", ""))
        limit = rotation.size * max(rotation.files - 1, 1)
        if not lines or not (is_full or may_have_wrapped(lines, started_at, limit)):
            return None
        first = log_time(convert.parse_instant(details.get("Created", "")))
        return LogGap(origin=self.origin, reason=GapReason.ROTATED, first=first, last=lines[0].time)

    async def _first_pieces(self, count: int) -> list[LogEntry]:
        pieces, size = list[LogEntry](), 0
        async with aclosing(self.read(LogCursor())) as batches:
            async for batch in batches:
                pieces += batch
                size += entries_size(batch)
                if len(pieces) >= count or size >= _SAMPLE_BYTES:
                    break
        return pieces[:count]


def _is_full(rotation: LogRotation) -> bool | None:
    """Whether a log has all its files; None if this daemon does not see them."""
    try:
        Path(rotation.path).stat()
        return any(Path(path).exists() for path in rotation.oldest_paths)
    except OSError:
        return None
