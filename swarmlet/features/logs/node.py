"""Serves the logs of this node's tasks to managers."""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

import msgspec
import trio

from swarmlet.agent.logs.container_log import ContainerLog
from swarmlet.agent.logs.files import ArchivedLog
from swarmlet.agent.logs.keeper import LogKeeper, TaskContainer, log_origin
from swarmlet.engine.client import Engine
from swarmlet.errors import EngineUnavailable
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.logs import reader
from swarmlet.features.logs.messages import FIND_LOGS, KEEPALIVE, READ_LOGS, LogPage, LogRequest
from swarmlet.features.logs.request_log import PartReading, RequestLog
from swarmlet.features.logs.task_log import LiveContainer, TaskLog
from swarmlet.features.logs.task_stubs import TaskStubs
from swarmlet.model.logs.lines import BEGINNING, LogGap, LogOrigin, LogSelector, LogTime, log_time
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.rpc.channel import ConnectionLost, stream_errors
from swarmlet.rpc.core.frames import encode_frame
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_steps

ARCHIVE_BYTES: Final = Metric(
    "swarmlet_log_archive_bytes", "Disk space that this node uses for logs of ended tasks."
)

#: Timeout in seconds for the engine's answer to a ping, and for its first list of containers.
ENGINE_TIMEOUT: Final = 10.0

_NO_ENGINE: Final = "the Docker Engine does not answer"

#: An engine may stamp a container's last lines a little after its end.
_LATE_LINES: Final = 60 * SECOND


class LogServer(NodePart):
    """Serves this node's logs. On a manager, ``task_stubs`` stand in for removed tasks."""

    def __init__(self, context: FeatureContext) -> None:
        self.task_stubs = TaskStubs()
        self._keeper = context.agent.log_keeper
        self.requests = RequestLog(self._keeper, context.now)
        self._engine = context.engine
        self._now = context.now
        context.nodes.handle_stream(READ_LOGS, self._serve)
        context.nodes.handle(FIND_LOGS, self._find)

    async def run(self) -> None:
        await self.requests.run()

    async def metrics(self) -> Iterable[MetricSample]:
        return [MetricSample(ARCHIVE_BYTES, self._keeper.archive.size)]

    async def _find(self, selectors: list[LogSelector], _caller: str) -> list[list[LogOrigin]]:
        archive = self._keeper.archive
        await archive.loaded.wait()
        origins = [
            *(log_origin(container.task) for container in self._keeper.containers.values()),
            *(record.origin for record in archive.logs.values()),
            *(part.origin for part in self.requests.parts.values()),
            *(gap.origin for gap in archive.gaps),
        ]
        found = []
        for selector in selectors:
            matches = await run_steps(o if selector.matches(o) else None for o in origins)
            found.append(list({(o.service_id, o.stack): o for o in matches}.values()))
        return found

    async def _serve(self, request: LogRequest, caller: RemoteNode, stream: TlsStream) -> None:
        stream.allow_stalls()
        lock, finish = trio.StrictFIFOLock(), trio.Event()

        async def send(page: LogPage) -> None:
            async with lock:
                with stream_errors(caller.host):  # no timeout: the user may be paging
                    await stream.send_all(encode_frame(msgspec.msgpack.encode(page)))

        async def keep_alive() -> None:
            while True:
                await trio.sleep(KEEPALIVE)
                await send(LogPage())

        async def watch_manager() -> None:
            with stream_errors(caller.host):
                while await stream.receive_some(1):
                    finish.set()
            nursery.cancel_scope.cancel()

        catalog = _NodeCatalog(self._keeper, self._engine, request, self.requests)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_alive)
                nursery.start_soon(watch_manager)
                with trio.move_on_after(ENGINE_TIMEOUT):
                    await self._keeper.listed.wait()
                if self._keeper.listed.is_set():
                    await reader.NodeLogReader(request, catalog, send, finish).run(
                        log_time(self._now())
                    )
                else:
                    await send(LogPage(error=_NO_ENGINE))
                # The manager closes first: a close with its byte unread would reset the stream.
        except* ConnectionLost:
            pass


class _NodeCatalog:
    """The logs that a request selects, in this node's containers and archive."""

    def __init__(
        self, keeper: LogKeeper, engine: Engine, request: LogRequest, requests: RequestLog
    ) -> None:
        self._keeper = keeper
        self._requests = requests
        self._engine = engine
        self._request = request
        self._seen_ids: set[str] = set()
        self._engine_silent_until = float("-inf")

    async def present(self) -> list[TaskLog]:
        keeper, archive = self._keeper, self._keeper.archive
        await archive.loaded.wait()
        containers, records = dict(keeper.containers), list(archive.logs.values())
        parts = self._unseen_parts()
        self._seen_ids |= containers.keys()
        selected = await run_steps(
            self._selected(r for r in records if r.origin.task_id not in self._seen_ids)
        )
        since = self._start_of_last_lines(selected)
        logs = await run_steps(self._archived_log(record, since) for record in selected)
        return logs + parts + await run_steps(map(self._container_log, containers.values()))

    def _unseen_parts(self, *, is_new: bool = False) -> list[TaskLog]:
        """The selected in-memory parts of the proxy's request log that were not returned yet."""
        parts = self._requests.parts
        unseen = [part for ident, part in parts.items() if ident not in self._seen_ids]
        self._seen_ids |= parts.keys()
        return [
            PartReading(
                part, reader.filter_for_task(self._request, part.origin.task_id, is_new=is_new)
            )
            for part in unseen
            if self._request.selector.matches(part.origin)
        ]

    def _selected(self, records: Iterable[ArchivedLog]) -> Iterator[ArchivedLog | None]:
        selection = self._request.filter
        for record in records if selection.tail != 0 else ():
            spans = [(record.first, record.last), *((g.first, g.last) for g in record.gaps)]
            is_selected = self._request.selector.matches(record.origin)
            yield record if is_selected and any(selection.overlaps(*s) for s in spans) else None

    def _start_of_last_lines(self, records: list[ArchivedLog]) -> LogTime:
        """A start time from which the archived logs alone have at least ``last`` lines."""
        selection = self._request.filter
        needed = selection.last
        if needed is None or selection.tail is not None or not selection.passes_last_lines:
            return BEGINNING
        for first, lines in sorted(((r.first, r.lines) for r in records), reverse=True):
            needed -= lines
            if needed <= 0:
                return first
        return BEGINNING

    def _archived_log(self, record: ArchivedLog, since: LogTime) -> TaskLog | None:
        if record.last < since:
            return None
        selection = reader.filter_for_task(self._request, record.origin.task_id)
        return TaskLog(record.origin, selection, None, self._keeper.archive)

    def _container_log(self, container: TaskContainer, *, is_new: bool = False) -> TaskLog | None:
        origin = log_origin(container.task)
        selection = reader.filter_for_task(self._request, origin.task_id, is_new=is_new)
        is_over = (
            container.ended_at and log_time(container.ended_at + _LATE_LINES) < selection.since
        )
        if is_over or not self._request.selector.matches(origin):
            return None
        open_log = partial(self._open, container, origin)
        live = LiveContainer(open_log, container.started_at, lambda: container.ended_at)
        return TaskLog(origin, selection, live, self._keeper.archive)

    async def _open(self, container: TaskContainer, origin: LogOrigin) -> ContainerLog:
        if trio.current_time() >= self._engine_silent_until:  # one timeout, not one for each task
            with trio.move_on_after(ENGINE_TIMEOUT):
                details = await self._engine.inspect_logging(container.id)
                tty = bool((details.get("Config") or {}).get("Tty"))
                return ContainerLog(
                    self._engine.http,
                    container.id,
                    origin,
                    tty=tty,
                    inspected=details,
                    since=container.since,
                    is_passed_on=lambda: container.is_removed,
                )
            self._engine_silent_until = trio.current_time() + ENGINE_TIMEOUT
        raise EngineUnavailable(_NO_ENGINE)

    async def added(self) -> list[TaskLog]:
        keeper = self._keeper
        while keeper.containers.keys() | self._requests.parts.keys() <= self._seen_ids:
            await keeper.container_added.wait()
        new = [c for task_id, c in keeper.containers.items() if task_id not in self._seen_ids]
        parts = self._unseen_parts(is_new=True)
        self._seen_ids = keeper.containers.keys() | self._requests.parts.keys()
        return [*parts, *filter(None, (self._container_log(c, is_new=True) for c in new))]

    def gaps(self) -> Iterable[LogGap]:
        keeper, selector = self._keeper, self._request.selector
        services_of_lost_tasks = {
            service_id
            for task_id, service_id in selector.task_services.items()
            if task_id not in keeper.archive.logs and not keeper.has_container(task_id)
        }
        return [
            gap
            for gap in keeper.archive.gaps
            if selector.matches(gap.origin) or gap.origin.service_id in services_of_lost_tasks
        ]
