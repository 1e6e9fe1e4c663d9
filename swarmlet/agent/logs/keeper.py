"""Copies the log of each ended task into the archive, at the latest before its container goes.

A task's end is reported before the copy begins, so no successor waits for it. A container is
removed only after its copy is on disk, so a crash in between loses nothing.
"""

import errno
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, closing, suppress
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.core.lifecycle import ObservedTask
from swarmlet.agent.logs import files as log_files
from swarmlet.agent.logs.archive import LogArchive
from swarmlet.agent.logs.container_log import ContainerLog
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert, log_stream
from swarmlet.engine.core.log_rotation import UNLIMITED_DRIVERS, default_rotation, parse_rotation
from swarmlet.engine.core.log_stream import LogCursor
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.json_types import Json
from swarmlet.model.logs.lines import (
    ENTRY_OVERHEAD,
    GapReason,
    LogEntry,
    LogGap,
    LogOrigin,
    log_time,
)
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import TaskState, slot_number
from swarmlet.model.specs import Driver, TaskSpec
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log
from swarmlet.runtime.clock import Instant, WallClock
from swarmlet.runtime.wakeup import Wakeup

#: Logs that are copied at once.
PARALLEL_COPIES: Final = 4

#: Copies that may break off before a container is removed without one.
MAX_ATTEMPTS: Final = 3

#: The most lines that are requested as a tail: Podman reserves memory for each.
_MAX_TAIL: Final = 5_000_000

_MAX_DETAIL: Final = 200


# --- rotation -------------------------------------------------------------------------------------


#: The name of the container that shows the engine's log options. It is never started.
PROBE_NAME: Final = "swarmlet-log-options"


class DefaultRotation:
    """Chooses the ``LogConfig`` of new containers. ``size`` returns the limit of a task's log."""

    def __init__(self, engine: Engine, size: Callable[[], int]) -> None:
        self._engine = engine
        self._size = size
        self._lock = trio.Lock()
        self._incarnation: str | None = None
        self._engine_default = "", False

    async def log_config(self, spec: TaskSpec, image: str, incarnation: str) -> Json:
        """The ``LogConfig`` for a task, or None to leave it alone. ``image`` is the task's.

        Raises NotFound if the engine lacks the image, and EngineUnavailable.
        """
        chosen = spec.log_driver or Driver()
        if chosen.name not in ("", *UNLIMITED_DRIVERS) or "max-size" in chosen.options:
            return None
        async with self._lock:
            if incarnation != self._incarnation:  # an engine reads these settings at its start
                try:
                    self._engine_default = await self._find_default(image)
                except (EngineError, NotFound) as exc:
                    if isinstance(exc, NotFound) and "no such image" in exc.message.lower():
                        raise
                    log.warning("log-options-not-read", reason=exc.message)
                    return None
                self._incarnation = incarnation
        default, has_limit = self._engine_default
        driver = chosen.name or default
        if driver not in UNLIMITED_DRIVERS or has_limit:
            return None
        has_files = (await self._engine.dialect()).keeps_log_files
        options = default_rotation(chosen.options, self._size(), has_files=has_files)
        return {"Type": driver, "Config": options}

    async def _find_default(self, image: str) -> tuple[str, bool]:
        """The engine's default driver, and whether its own options limit the plain log files.

        No call returns an engine's ``log-opts``, but a new container shows them.
        """
        driver = await self._engine.default_log_driver()
        if driver not in UNLIMITED_DRIVERS:
            return driver, False
        await self._engine.remove(PROBE_NAME)  # an interrupted daemon may have left it
        body = {"Image": image, "Entrypoint": ["true"], "HostConfig": {"NetworkMode": "none"}}
        container_id = await self._engine.create(PROBE_NAME, body)
        details = await self._engine.inspect_logging(container_id)
        await self._engine.remove(container_id)
        return driver, parse_rotation(details) is not None


# --- keeper ---------------------------------------------------------------------------------------


def log_origin(task: Assignment) -> LogOrigin:
    return LogOrigin(
        task_id=task.task_id,
        service_id=task.service_id,
        service_name=task.service_name,
        stack=task.service_labels.get(STACK_LABEL, ""),
        slot=str(slot_number(task.slot, job=task.job)) if task.slot else "",
    )


class TaskContainer:
    """A started container of a task, whose log is in the engine until ``is_removed``.

    That is also set when a later task takes it over. Lines before ``since`` are of earlier tasks.
    """

    def __init__(
        self, task: Assignment, container_id: str, started_at: Instant, since: int = 0
    ) -> None:
        self.since = since
        self.task = task
        self.id = container_id
        self.started_at = started_at
        self.ended_at = Instant(0)
        self.is_removed = False
        self.attempts = 0
        self.lock = trio.Lock()


class LogKeeper:
    """Tracks the containers of this node's tasks, and archives their logs."""

    def __init__(self, engine: Engine, directory: Path, *, clock: WallClock) -> None:
        #: By the IDs of their tasks.
        self.containers: dict[str, TaskContainer] = {}
        #: Notified when a container is added to :attr:`containers`.
        self.container_added = Wakeup()
        #: Set once :attr:`containers` has all containers of the engine.
        self.listed = trio.Event()
        self.archive = LogArchive(directory, self.has_container, clock=clock)
        self.rotation = DefaultRotation(engine, lambda: self.archive.settings.task_size)
        self._engine = engine
        self._clock = clock
        self._limiter = trio.CapacityLimiter(PARALLEL_COPIES)
        self._nursery: trio.Nursery | None = None
        self._copies: set[trio.CancelScope] = set()
        self._is_stopped = False

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Archive logs and enforce the limits, until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await self.archive.run()
        finally:
            self._nursery = None

    def stop(self) -> None:
        """Archive nothing more, because this node leaves its cluster."""
        self._is_stopped = True
        for scope in self._copies:
            scope.cancel()

    def has_container(self, task_id: str) -> bool:
        """Whether a task's log is still in the engine."""
        return task_id in self.containers and not self.containers[task_id].is_removed

    def observe(self, task: Assignment, seen: ObservedTask) -> None:
        """Record the state of a task. Once it has ended, its log is archived in the background."""
        observed = seen.container
        container = self.containers.get(task.task_id)
        if container is None:
            if observed is None or observed.created:
                return
            since = seen.takeover.at if seen.takeover else 0
            if since > observed.started_at:
                since = 0  # the clock was set back, which would hide all lines of this task
            container = TaskContainer(task, observed.id, observed.started_at, since)
            self.containers[task.task_id] = container
            self.container_added.notify()
        container.task = task
        if container.is_removed or not seen.state(task).ended or (observed and observed.running):
            return
        is_new_end = not container.ended_at
        if is_new_end:
            container.ended_at = (observed and observed.finished_at) or self._clock()
        if self._nursery is None:
            return
        if observed is None:
            container.is_removed = True
            self._nursery.start_soon(self._record_removal, container)
        elif is_new_end and task.desired < TaskState.REMOVE:
            self._nursery.start_soon(self._archive_early, container)

    def forget(self, task_id: str) -> None:
        """Drop a task that is no longer assigned, and has no container."""
        self.containers.pop(task_id, None)

    async def archive_before_removal(self, task_id: str) -> None:
        """Wait until a task's log is archived or its loss recorded. Raises EngineUnavailable."""
        container = self.containers.get(task_id)
        if container is None or container.is_removed:
            return
        container.ended_at = container.ended_at or self._clock()
        try:
            gap = await self._archive(container)
        except EngineUnavailable as exc:
            container.attempts += 1
            if container.attempts < MAX_ATTEMPTS:
                raise
            gap = _whole_gap(container, GapReason.UNREADABLE, exc.message)
        container.is_removed = True
        if task_id not in self.archive.logs and not self._is_stopped:
            await self.archive.record_gaps([gap or _whole_gap(container, GapReason.EVICTED)])

    async def _archive_early(self, container: TaskContainer) -> None:
        """Archive a log while its container is kept, since a prune may remove that at any time."""
        with suppress(EngineUnavailable):  # the removal tries again
            await self._archive(container)

    async def _record_removal(self, container: TaskContainer) -> None:
        await self.archive.loaded.wait()
        async with container.lock:
            if container.task.task_id not in self.archive.logs and not self._is_stopped:
                await self.archive.record_gaps([_whole_gap(container, GapReason.CONTAINER_REMOVED)])

    async def _archive(self, container: TaskContainer) -> LogGap | None:
        """Archive a log unless that was done. Returns the gap if it cannot be kept."""
        if self._is_stopped:
            return None
        with trio.CancelScope() as scope:
            self._copies.add(scope)
            try:
                await self.archive.loaded.wait()
                async with container.lock:
                    if container.task.task_id not in self.archive.logs:
                        return await self._try_copy(container)
            finally:
                self._copies.discard(scope)
        return None

    async def _try_copy(self, container: TaskContainer) -> LogGap | None:
        retention = self.archive.settings.retention
        if not retention or container.ended_at < self._clock() - retention:
            return _whole_gap(container, GapReason.EXPIRED if retention else GapReason.NOT_KEPT)
        try:
            async with self._limiter:
                await self._copy(container)
        except NotFound:
            return _whole_gap(container, GapReason.CONTAINER_REMOVED)
        except EngineError as exc:
            return _whole_gap(container, GapReason.UNREADABLE, exc.message)
        except OSError as exc:
            log.warning("log-not-archived", task=container.task.task_id, reason=exc.strerror)
            if exc.errno in (errno.ENOSPC, errno.EDQUOT):
                return _whole_gap(container, GapReason.DISK_FULL)
            return _whole_gap(container, GapReason.UNREADABLE, f"its archive: {exc.strerror}")
        return None

    async def _copy(self, container: TaskContainer) -> None:
        details = await self._engine.inspect_logging(container.id)
        origin = log_origin(container.task)
        settings = self.archive.settings
        config = details.get("Config") or {}
        if container.task.spec.container_spec is None:  # an orphan: only its labels are left
            stack = (config.get("Labels") or {}).get(STACK_LABEL, "")
            if origin.service_name.startswith(f"{stack}_"):
                origin = replace(origin, stack=stack)
        tty = bool(config.get("Tty"))
        source = ContainerLog(
            self._engine.http,
            container.id,
            origin,
            tty=tty,
            inspected=details,
            since=container.since,
        )
        limit = min(settings.task_size, settings.node_size // 2)
        trimmed = GapReason.TRIMMED
        # A copy takes up to twice its limit for a while, and must leave room for other logs.
        space = self.archive.size - await trio.to_thread.run_sync(self.archive.lacking_space)
        if space // 4 < limit:
            limit = max(space // 4, log_files.BLOCK_SIZE)
            trimmed = GapReason.DISK_FULL
        created_at = convert.parse_instant(details.get("Created", ""))
        start = log_time(container.since or created_at or container.started_at)
        with closing(log_files.LogFileWriter(self.archive.path(origin.task_id), limit)) as writer:

            async def append(entries: list[LogEntry]) -> None:
                await self.require_room()
                await trio.to_thread.run_sync(writer.append, entries)

            gaps: list[LogGap] = []
            cursor = LogCursor()
            try:
                first_time = await _copy_lines(source, cursor, limit, append)
                if cut := (writer.dropped[1] if writer.dropped else first_time):
                    gaps += [LogGap(origin=origin, reason=trimmed, first=start, last=cut)]
                found = await source.find_gaps()
                gaps += [gap for gap in found if not cut or gap.reason is not GapReason.ROTATED]
            except EngineError as exc:
                last = log_time(container.ended_at)
                first = min(cursor.last.time, last) if cursor.last else start
                reason = GapReason.UNREADABLE
                detail = exc.message[:_MAX_DETAIL]
                gaps += [
                    LogGap(origin=origin, reason=reason, first=first, last=last, detail=detail)
                ]
                if writer.dropped:
                    cut = writer.dropped[1]
                    gaps += [LogGap(origin=origin, reason=trimmed, first=start, last=cut)]
            await self.require_room()
            record = log_files.ArchivedLog(
                origin=source.origin, ended_at=container.ended_at, gaps=(*gaps,)
            )
            await self.archive.add(*await trio.to_thread.run_sync(writer.commit, record))

    async def require_room(self) -> None:
        is_low = await trio.to_thread.run_sync(self.archive.lacking_space) > 0
        if is_low and not await self.archive.make_room():
            raise OSError(errno.ENOSPC, "the disk is nearly full")


async def _copy_lines(
    source: ContainerLog,
    cursor: LogCursor,
    limit: int,
    append: Callable[[list[LogEntry]], Awaitable[None]],
) -> bytes:
    """Pass a log's last lines to ``append`` in blocks, at least ``limit`` bytes of them.

    Returns the time of the first line if earlier ones were left out, else b"".
    """
    tail = limit // ENTRY_OVERHEAD
    joiner = log_stream.LineJoiner()
    count = 0
    first_time = b""
    block: list[LogEntry] = []
    size = 0

    async def add(entries: Sequence[LogEntry], *, is_last: bool = False) -> None:
        nonlocal block, size
        for entry in entries:
            block.append(entry)
            size += len(entry.text) + ENTRY_OVERHEAD
            if size >= min(log_files.BLOCK_SIZE, limit // 8):
                await append(block)
                block = []
                size = 0
        if is_last and block:
            await append(block)

    try:
        async with aclosing(
            source.read(cursor, tail=tail if tail < _MAX_TAIL else None, details=True)
        ) as batches:
            async for pieces in batches:
                first_time = first_time or (pieces[0].time if pieces else b"")
                count += len(pieces)
                await add(joiner.feed(pieces))
    except EngineError:
        await add(joiner.flush(), is_last=True)
        raise
    await add(joiner.flush(), is_last=True)
    return first_time if count >= tail else b""


def _whole_gap(container: TaskContainer, reason: GapReason, detail: str = "") -> LogGap:
    return LogGap(
        origin=log_origin(container.task),
        reason=reason,
        first=log_time(min(container.started_at, container.ended_at)),
        last=log_time(container.ended_at),
        detail=detail[:_MAX_DETAIL],
    )
