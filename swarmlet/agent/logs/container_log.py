"""Reads the log of a task's container from an engine."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.engine.connection import FOREVER
from swarmlet.engine.core import convert
from swarmlet.engine.core.dialect import EngineRequest
from swarmlet.engine.core.lines import LINE_LIMIT
from swarmlet.engine.core.log_rotation import (
    LogRotation,
    may_have_wrapped,
    parse_rotation,
    skips_files_for_since,
)
from swarmlet.engine.core.log_stream import EngineLogParser, LogCursor
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import EngineError, NotFound
from swarmlet.model.json_types import Json
from swarmlet.model.logs.lines import GapReason, LogEntry, LogGap, LogOrigin, entries_size, log_time
from swarmlet.runtime.clock import SECOND, Seconds
from swarmlet.runtime.pacing import run_step

#: The longest wait for more of a log. An engine sends nothing while it seeks a time in a large one.
READ_SILENCE: Final = Seconds(120.0)

#: The first pieces of a log that show its pace, and the most bytes of them.
_SAMPLE: Final = 4096
_SAMPLE_BYTES: Final = 1024 * 1024

#: The bytes that identify a log file. They include a timestamp, which may follow 16 KiB of text.
_FILE_START: Final = 32 * 1024


class _RotatedError(Exception):
    """A followed log was rotated, so the stream is abandoned and all files are read instead.

    Docker 20.10 sends the start of a new file twice, and every version skips whole files.
    """


class ContainerLog:
    """The log of one container. ``origin`` gains the engine's details, if they are read.

    ``inspected`` is set for a local engine, whose log files reveal rotations and damage.
    If several tasks have had the container, the log is that of one: it begins at ``since``, and is
    not found any more once ``is_passed_on``.
    Reads raise NotFound, EngineError and EngineUnavailable. Their callers close them explicitly.
    """

    def __init__(  # noqa: PLR0913 - which log, and which part of it
        self,
        engine: EngineHttpClient,
        container_id: str,
        origin: LogOrigin,
        *,
        tty: bool,
        inspected: Json = None,
        since: int = 0,
        is_passed_on: Callable[[], bool] = lambda: False,
    ) -> None:
        self._since = since
        self._is_passed_on = is_passed_on
        self.origin = origin
        self._engine = engine
        self._container_id = container_id
        self._path = f"/containers/{container_id}"
        self._tty = tty
        self._start: bytes | None = None
        self._inspected = inspected or {}
        self._rotation = parse_rotation(self._inspected)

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
        request = partial(self._read_once, cursor, max(since, self._since), tail, details=details)
        # After each rotation, all files are read once to catch up, and then followed again.
        modes = cycle((True, False)) if follow else (False,)
        for is_following in modes:
            with suppress(_RotatedError):
                async with aclosing(request(follow=is_following)) as batches:
                    async for batch in batches:
                        yield batch  # noqa: ASYNC119
                if is_following == follow:
                    return

    async def _read_once(
        self, cursor: LogCursor, since: int, tail: int | None, *, follow: bool, details: bool
    ) -> AsyncGenerator[list[LogEntry], None]:
        if self._is_passed_on():
            raise NotFound("the container belongs to a later task")
        if not follow or self._start is None:  # a rotation since the last whole read counts too
            self._start = await self._start_of_file()
        followed_file = self._start if follow else None
        request = self._logs_request(cursor, since, tail, follow=follow, details=details)
        async with self._engine.stream_bytes(request, request.read_timeout) as chunks:
            has_details = details and self._engine.dialect.details_logs
            parser = EngineLogParser(self.origin.task_id, tty=self._tty, has_details=has_details)
            async for chunk in chunks:
                # Before the cursor moves: after a rotation, the chunk may repeat or skip lines.
                if followed_file is not None and await self._was_rotated(followed_file):
                    raise _RotatedError
                pieces = await run_step(lambda: cursor.advance(self._own(parser.feed(chunk))))  # noqa: B023
                if parser.details and parser.details != self.origin.details:
                    self.origin = replace(self.origin, details=parser.details)
                yield pieces  # noqa: ASYNC119
                if parser.error:  # only now, or the lines before the error would be lost
                    raise EngineError(parser.error, status=500)
            yield cursor.advance(self._own(parser.flush()))  # noqa: ASYNC119

    def _own(self, pieces: list[LogEntry]) -> list[LogEntry]:
        """The pieces without those of earlier tasks. The engine filters only by whole seconds."""
        if not self._since:
            return pieces
        first = log_time(self._since)
        return [piece for piece in pieces if piece.time >= first]

    def _logs_request(
        self, cursor: LogCursor, since: int, tail: int | None, *, follow: bool, details: bool
    ) -> EngineRequest:
        """Build the engine's request for the log lines after the cursor, which drops repeats."""
        if cursor.last is not None:
            since = cursor.resume()
            tail = None  # it would skip lines that were written since the last request
        if not follow and skips_files_for_since(self._inspected, self._engine.api_version):
            since = 0
        query = {
            **dict.fromkeys(("stdout", "stderr", "timestamps"), "1"),
            "details": str(int(details)),
            "follow": str(int(follow)),
            "since": str(max(since, 0) // SECOND),  # Podman rounds a fraction
            "tail": "all" if tail is None else str(tail),
        }
        timeout = FOREVER if follow else READ_SILENCE
        return EngineRequest("GET", f"{self._path}/logs", query, read_timeout=timeout, version=None)

    async def _was_rotated(self, start: bytes) -> bool:
        """Whether the log was rotated: its newest file no longer begins with ``start``."""
        current = await self._start_of_file() or b""
        if not start:
            return bool(current)  # an empty file cannot be recognised once it has lines
        return not current.startswith(start)

    async def _start_of_file(self) -> bytes | None:
        """The first bytes of the newest of several files; None if this daemon sees none."""
        if self._rotation is None or self._rotation.files == 1:
            return None
        return await trio.to_thread.run_sync(_read_start, self._rotation.path)

    async def find_gaps(self) -> list[LogGap]:
        """The times of which the local engine has dropped lines, or cannot read them."""
        gaps = [gap] if (gap := await self._rotation_gap()) else []
        path = self._inspected.get("LogPath") or ""
        files = self._rotation
        if path.endswith("-json.log"):
            paths = [f"{path}.{n}" for n in range(files.files - 1 if files else 0, 0, -1)] + [path]
            time = await trio.to_thread.run_sync(_time_of_damage, paths, abandon_on_cancel=True)
            if time is not None:
                first = log_time(convert.parse_instant(time or self._inspected["Created"]))
                reason = GapReason.UNREADABLE
                detail = "the engine's file is damaged"
                gaps += [LogGap(origin=self.origin, reason=reason, first=first, detail=detail)]
        return gaps

    async def _rotation_gap(self) -> LogGap | None:
        """The gap before the log's first line, if the engine may have rotated lines away."""
        rotation = self._rotation
        details = self._inspected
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
        first = log_time(self._since or convert.parse_instant(details.get("Created", "")))
        if self._since and lines[0].time <= first:
            return None  # only lines of earlier tasks are gone
        return LogGap(origin=self.origin, reason=GapReason.ROTATED, first=first, last=lines[0].time)

    async def _first_pieces(self, count: int) -> list[LogEntry]:
        pieces = list[LogEntry]()
        size = 0
        whole = ContainerLog(
            self._engine, self._container_id, self.origin, tty=self._tty, inspected=self._inspected
        )
        async with aclosing(whole.read(LogCursor())) as batches:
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


def _read_start(path: str) -> bytes | None:
    with suppress(OSError), Path(path).open("rb", buffering=0) as file:
        return file.read(_FILE_START)
    return None


class _StoredLine(msgspec.Struct, gc=False):
    time: str


def _time_of_damage(paths: list[str]) -> str | None:
    """The timestamp of the line before the first corrupt one, where Docker silently stops."""
    decode = msgspec.json.Decoder(_StoredLine).decode
    time = ""
    for path in paths:
        with suppress(OSError), Path(path).open("rb") as file:
            for line in iter(partial(file.readline, LINE_LIMIT), b""):
                try:
                    time = decode(line).time
                except msgspec.DecodeError:
                    is_being_written = not line.endswith(b"\n") and len(line) < LINE_LIMIT
                    return None if is_being_written and path == paths[-1] else time
    return None
