"""On a manager: requests logs from the nodes, and merges them for one client."""

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.agent.logs.container_log import ContainerLog
from swarmlet.api.backend import Backend
from swarmlet.api.handler import ApiCall
from swarmlet.control import lost_nodes
from swarmlet.errors import SwarmletError, Unavailable, first_of
from swarmlet.features.logs.core.delivered import DeliveredLines
from swarmlet.features.logs.core.notices import GapSummary
from swarmlet.features.logs.merge import BY_TIME, PAGE_SIZE, Batches, LastLines, merge_logs
from swarmlet.features.logs.messages import KEEPALIVE, READ_LOGS, LogPage, LogRequest
from swarmlet.features.logs.reader import LAST_BYTES, NodeLogReader, filter_for_task
from swarmlet.features.logs.selection import LogSelection, may_read
from swarmlet.features.logs.task_log import RETRY, LiveContainer, TaskLog
from swarmlet.model.api.merged_logs import LogNotice
from swarmlet.model.logs.lines import (
    BEGINNING,
    END,
    LogEntry,
    LogFilter,
    LogGap,
    LogOrigin,
    entries_size,
    instant_of,
    log_time,
)
from swarmlet.model.logs.settings import read_log_settings
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Node, NodeState, Task, slot_number
from swarmlet.rpc.channel import Channel, OlderPeer, stream_errors
from swarmlet.rpc.nodes import PARALLEL_CALLS
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_step, run_steps
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: Timeouts in seconds for a connection to a node, and for each of its pages.
CONNECT_TIMEOUT: Final = 10.0
PAGE_TIMEOUT: Final = 4 * KEEPALIVE

#: Seconds for which new lines are collected, to put those of several nodes in order.
SORT_WINDOW: Final = 0.1

#: Seconds for which a log is followed beyond ``until``, for lines that are on their way.
_UNTIL_GRACE: Final = 2.0


class LoggedTask(NamedTuple):
    origin: LogOrigin
    node_id: str


class LogBatch(NamedTuple):
    """A part of a merged log. ``tasks`` are those whose first lines it has."""

    entries: Sequence[LogEntry] = ()
    tasks: Sequence[LoggedTask] = ()
    notices: Sequence[LogNotice] = ()


class ClusterLog:
    """The merged log of one client. Earlier lines come first, then notices, then new lines."""

    def __init__(
        self, call: ApiCall, selection: LogSelection, lines: LogFilter, *, follow: bool
    ) -> None:
        self.call = call
        self.selection = selection
        follow = follow and lines.until > log_time(call.backend.now())
        self.request = LogRequest(selector=selection.selector, filter=lines, follow=follow)
        #: Set when no further tasks will start.
        self.finish = trio.Event()
        self.earlier_sent = trio.Event()
        self.dials = trio.CapacityLimiter(PARALLEL_CALLS)
        #: What the nodes have reported, until it is sent.
        self.new_tasks: dict[str, LoggedTask] = {}
        self.gaps = GapSummary()
        self.notices: list[LogNotice] = []

    async def run(self, send: Callable[[LogBatch], Awaitable[None]]) -> None:
        """Send the log; with ``follow``, until its tasks have ended or the call is cancelled."""

        async def send_lines(entries: list[LogEntry]) -> None:
            new_ids = self.new_tasks.keys() & {entry.task_id for entry in entries}
            await send(LogBatch(entries, [self.new_tasks.pop(i) for i in sorted(new_ids)]))

        async def send_notices(since: bytes = BEGINNING) -> None:
            settings = read_log_settings(self.call.backend.view().cluster_labels)
            notices, self.notices = [*self.gaps.take(settings, since), *self.notices], []
            if notices:
                await send(LogBatch(notices=notices))

        new_lines, receiver = trio.open_memory_channel[list[LogEntry]](0)
        async with trio.open_nursery() as nursery:
            view = self.call.backend.view()
            node_ids = self.selection.node_ids(view) + self.selection.removed_node_ids(view)
            nodes = [_NodeLog(self, node_id) for node_id in node_ids]
            for node in nodes:
                nursery.start_soon(node.run, new_lines.clone())
            nursery.start_soon(self._add_nodes, nursery, set(node_ids), new_lines)
            await send_notices(await self._send_earlier(nodes, send_lines))
            self.earlier_sent.set()
            while (entries := await self._next_lines(receiver)) is not None:
                if entries := await _collect(entries, receiver):
                    await send_lines(entries)
                await send_notices()
            nursery.cancel_scope.cancel()

    async def _next_lines(
        self, receiver: trio.MemoryReceiveChannel[list[LogEntry]]
    ) -> list[LogEntry] | None:
        """Wait for new lines. Returns None at the end of the log.

        ``until`` limits only this wait, so a slow client still gets all lines up to that time.
        """
        seconds = math.inf
        if self.request.follow and (until := self.request.filter.until) != END:
            seconds = max((instant_of(until) - self.call.backend.now()) / SECOND, 0) + _UNTIL_GRACE
        with trio.move_on_after(seconds), suppress(trio.EndOfChannel):
            return await receiver.receive()
        return None

    async def _send_earlier(
        self, nodes: list["_NodeLog"], send: Callable[[list[LogEntry]], Awaitable[None]]
    ) -> bytes:
        """Send the existing lines; return the time before which the ``last`` limit cut them."""
        sources = [(BEGINNING, node.earlier_lines()) for node in nodes]
        if (count := self.request.filter.last) is None:
            await merge_logs(sources, send)
            return BEGINNING
        last = LastLines(count, LAST_BYTES)
        await merge_logs(sources, last.add)
        start = (last.lines[0].time if count else END) if len(last.lines) == count else BEGINNING
        if not last.is_complete:
            self.notices.append(LogNotice(message="the last lines are cut to 16MiB; use --tail"))
        for page in last.pages():
            await send(page)
        return start

    async def _add_nodes(
        self,
        nursery: trio.Nursery,
        node_ids: set[str],
        new_lines: trio.MemorySendChannel[list[LogEntry]],
    ) -> None:
        """Follow nodes that join, until the selected services or tasks are gone."""
        backend = self.call.backend
        with new_lines, backend.changes() as changed:
            while self.request.follow and not self.selection.is_finished(backend.view()):
                await changed()
                for node_id in set(self.selection.node_ids(backend.view())) - node_ids:
                    node_ids.add(node_id)
                    nursery.start_soon(_NodeLog(self, node_id, is_new=True).run, new_lines.clone())
        self.finish.set()


async def _collect(
    first: list[LogEntry], receiver: trio.MemoryReceiveChannel[list[LogEntry]]
) -> list[LogEntry]:
    """Add the lines that arrive within a short time, and sort all."""
    entries, size = list(first), entries_size(first)
    with trio.move_on_after(SORT_WINDOW), suppress(trio.EndOfChannel):
        while size < 4 * PAGE_SIZE:
            more = await receiver.receive()
            entries += more
            size += entries_size(more)
    return sorted(entries, key=BY_TIME)


class _NodeLog:
    """The stream of one node's pages. A followed one is opened again after it broke."""

    def __init__(self, merged: ClusterLog, node_id: str, *, is_new: bool = False) -> None:
        self.node_id = node_id
        self._merged = merged
        self._backend = merged.call.backend
        self._name = node_name(self._backend.view(), node_id)
        self._delivered = DeliveredLines()
        self._hidden_ids: set[str] = set()
        #: For a client of some stacks: the tasks that the node has announced, by ID.
        self._origins: dict[str, LogOrigin] = {}
        self._is_reported = False
        self._is_earlier = not is_new
        self._earlier, self._earlier_receiver = trio.open_memory_channel[list[LogEntry]](0)

    async def earlier_lines(self) -> Batches:
        async for entries in self._earlier_receiver:
            yield entries

    async def run(self, new_lines: trio.MemorySendChannel[list[LogEntry]]) -> None:
        self._new_lines = new_lines
        with new_lines, self._earlier:
            while (error := await self._read()) is not None:
                log.info("log-not-read", node=self.node_id, reason=error)
                await self._report_absence(error)
                is_removed = self._backend.view().node(self.node_id) is None
                if not self._merged.request.follow or self._merged.finish.is_set() or is_removed:
                    return
                await trio.sleep(RETRY)

    async def _read(self) -> str | None:
        """Read one stream to its end. Returns why it broke, "" after a timeout, or else None."""
        request, error = self._merged.request, None
        if floor := self._delivered.floor:
            since = max(floor, request.filter.since)
            lines = replace(request.filter, since=since, tail=None, last=None)
            request = replace(request, filter=lines)
        request = replace(request, resume=self._delivered.resume())
        try:
            await self._read_pages(request)
        except* (SwarmletError, trio.TooSlowError) as errors:
            cause = first_of(errors, SwarmletError)
            error = cause.message if cause else ""
        return error

    async def _read_pages(self, request: LogRequest) -> None:
        try:
            async with self._merged.dials:
                with trio.fail_after(CONNECT_TIMEOUT):
                    stream = await self._backend.nodes().open(self.node_id, READ_LOGS, request)
        except OlderPeer:
            await self._read_older_node(request)
            return

        async def send_finish() -> None:
            await self._merged.finish.wait()
            with suppress(SwarmletError), stream_errors(self._name):
                await stream.send_all(b"!")

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_finish)
                channel, page = Channel[LogPage](stream, LogPage, peer=self._name), LogPage()
                while not page.is_last:
                    with trio.fail_after(PAGE_TIMEOUT):
                        page = await channel.receive()
                    if page.error:
                        raise Unavailable(page.error)
                    await self._receive(page)
                nursery.cancel_scope.cancel()
        finally:
            await trio.aclose_forcefully(stream)

    async def _read_older_node(self, request: LogRequest) -> None:
        if request.filter.tail != 0 and self._merged.selection.may_have_removed_tasks:
            self._notify(
                f"node {self._name} runs an older version: it keeps no logs of removed tasks"
            )
        with self._backend.changes() as changed:
            catalog = OlderNodeCatalog(self._backend, self.node_id, request, changed)
            reader = NodeLogReader(request, catalog, self._receive, self._merged.finish)
            await reader.run(log_time(self._backend.now()))

    async def _receive(self, page: LogPage) -> None:
        merged = self._merged
        for origin in page.origins:
            if may_read(merged.call, origin):
                merged.new_tasks[origin.task_id] = LoggedTask(origin, self.node_id)
            else:
                self._hidden_ids.add(origin.task_id)
        self._hide_moved_tasks(page)
        for gaps, failed in ((page.gaps, False), (page.failures, not merged.request.follow)):
            for gap in gaps:
                if may_read(merged.call, gap.origin):
                    merged.gaps.add(gap, self.node_id, self._name, failed=failed)
        entries = page.entries
        if self._hidden_ids:
            entries = [entry for entry in entries if entry.task_id not in self._hidden_ids]
        if merged.request.follow:
            entries = await run_step(lambda: self._delivered.add(entries))
        if entries or page.gaps or page.failures:
            await self._pass_on(entries)
        if page.started_at:
            self._delivered.floor = self._delivered.floor or page.started_at
            self._is_reported = False
            self._end_earlier()

    def _hide_moved_tasks(self, page: LogPage) -> None:
        """Hide the further lines of tasks whose service has left the client's stacks."""
        if not self._merged.call.caller.sees_all_stacks:
            self._origins.update((origin.task_id, origin) for origin in page.origins)
            for task_id in self._origins.keys() & {entry.task_id for entry in page.entries}:
                if not may_read(self._merged.call, self._origins[task_id]):
                    self._hidden_ids.add(task_id)

    async def _pass_on(self, entries: list[LogEntry]) -> None:
        """Pass lines to the merge. An empty list only wakes the task that sends notices."""
        await (self._earlier if self._is_earlier else self._new_lines).send(entries)

    def _end_earlier(self) -> None:
        self._is_earlier = False
        self._earlier.close()

    def _notify(self, message: str, *, failed: bool = False) -> None:
        self._merged.notices.append(LogNotice(message=message, failed=failed, node_id=self.node_id))

    async def _report_absence(self, error: str) -> None:
        """Add a notice once, if the node may have lines of the selected time."""
        if not self._is_reported:
            self._is_reported = True
            view, request = self._backend.view(), self._merged.request
            node = view.node(self.node_id)
            state, verb = f"does not answer{error and f' ({error})'}", "have"
            if node is None or lost_nodes.has_left(node):
                state, verb = "is no longer in the cluster", "have had"
            elif lost_nodes.is_down(node):
                state = "is down"
            if self._merged.selection.is_of_requests or self._has_listed_tasks():
                self._notify(f"node {self._name} {state}", failed=not request.follow)
            elif node is not None and self._may_have_removed_tasks(node):
                self._notify(f"node {self._name} {state}: it may {verb} logs of removed tasks")
            await self._pass_on([])
        self._end_earlier()

    def _may_have_removed_tasks(self, node: Node) -> bool:
        """Whether an absent node may still keep logs of removed tasks from the selected time."""
        request = self._merged.request
        has_only_new_lines = request.filter.tail == 0 and not request.follow
        if has_only_new_lines or not self._merged.selection.may_have_removed_tasks:
            return False
        if node.status.state is not NodeState.DOWN or not node.status.since:
            return request.filter.overlaps(log_time(node.created_at), END)
        # Its tasks ran at most until it went down, or until they were removed after that.
        retention = read_log_settings(self._backend.view().cluster_labels).retention
        return self._backend.now() - node.status.since < retention and request.filter.overlaps(
            log_time(node.created_at), log_time(node.status.since)
        )

    def _has_listed_tasks(self) -> bool:
        """Whether the state lists a selected task on this node that ran in the selected time."""
        view, request = self._backend.view(), self._merged.request
        for task in view.tasks_on_node(self.node_id):
            end = log_time(task.ended_at) if task.status.state.ended and task.ended_at else END
            is_in_time = request.filter.overlaps(log_time(task.created_at), end)
            if (
                task.container_id
                and is_in_time
                and request.selector.matches(task_origin(view, task))
            ):
                return True
        return False


# --- nodes with 0.1.0 or 0.2.0, whose logs are read from their engines ---------------------------


def task_origin(view: StoreView, task: Task) -> LogOrigin:
    service = view.service(task.service_id)
    labels = service.spec.labels if service else view.removed_labels(task.service_id) or {}
    number = slot_number(task.slot, job=task.job_iteration is not None)
    return LogOrigin(
        task_id=task.id,
        service_id=task.service_id,
        service_name=task.service_name,
        stack=labels.get(STACK_LABEL, ""),
        slot=str(number) if task.slot else "",
    )


class OlderNodeCatalog:
    """The logs in the containers of a node's listed tasks. ``changed`` waits for a new state."""

    def __init__(
        self,
        backend: Backend,
        node_id: str,
        request: LogRequest,
        changed: Callable[[], Awaitable[object]],
    ) -> None:
        self._backend = backend
        self._node_id = node_id
        self._request = request
        self._changed = changed
        self._seen_ids: set[str] = set()

    async def present(self) -> list[TaskLog]:
        """The logs of the tasks that have a container."""
        return await self._unseen(is_new=False)

    async def added(self) -> list[TaskLog]:
        """Wait for a change of the state, and return the logs of new containers."""
        await self._changed()
        return await self._unseen(is_new=True)

    def gaps(self) -> Iterable[LogGap]:
        """None: such a node records no deleted logs."""
        return ()

    async def _unseen(self, *, is_new: bool) -> list[TaskLog]:
        tasks = [t for t in self._backend.view().tasks_on_node(self._node_id) if t.container_id]
        seen_ids, self._seen_ids = self._seen_ids, {task.id for task in tasks}
        return await run_steps(self._log(t, is_new=is_new) for t in tasks if t.id not in seen_ids)

    def _log(self, task: Task, *, is_new: bool) -> TaskLog | None:
        origin = task_origin(self._backend.view(), task)
        if not self._request.selector.matches(origin):
            return None
        container = LiveContainer(
            partial(self._open, task, origin), task.created_at, partial(self._ended_at, task.id)
        )
        return TaskLog(origin, filter_for_task(self._request, task.id, is_new=is_new), container)

    def _ended_at(self, task_id: str) -> int:
        task = self._backend.view().task(task_id)
        if task is not None and not task.status.state.ended:
            return 0
        return (task and task.ended_at) or self._backend.now()

    async def _open(self, task: Task, origin: LogOrigin) -> ContainerLog:
        engine = await self._backend.engine_of(self._node_id)
        return ContainerLog(engine, task.container_id, origin, tty=task.spec.container.tty)
