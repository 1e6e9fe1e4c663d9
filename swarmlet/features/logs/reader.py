"""Sends one node's logs as pages: earlier lines in the order of time, then new ones."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from swarmlet.features.logs.merge import LastLines, merge_logs
from swarmlet.features.logs.messages import LogPage, LogRequest
from swarmlet.features.logs.task_log import TaskLog
from swarmlet.model.logs.lines import LogEntry, LogFilter, LogGap, LogTime
from swarmlet.runtime.pacing import run_steps

#: The most bytes of lines that ``last`` selects: they are held in memory.
LAST_BYTES: Final = 16 * 1024 * 1024


class LogCatalog(Protocol):
    """The selected logs of one node. Each is returned once."""

    async def present(self) -> list[TaskLog]: ...

    async def added(self) -> list[TaskLog]:
        """Wait for the logs of tasks that have started since."""

    def gaps(self) -> Iterable[LogGap]:
        """The times of selected logs that were deleted."""


def filter_for_task(request: LogRequest, task_id: str, *, is_new: bool = False) -> LogFilter:
    """The request's filter for one task. ``tail`` and ``last`` do not apply to a new task."""
    selection = replace(request.filter, tail=None, last=None) if is_new else request.filter
    if (resume := request.resume.get(task_id, b"")) > selection.since:
        return replace(selection, since=resume)
    return selection


class NodeLogReader:
    """Answers one request. Once ``finish`` is set, no further tasks are followed."""

    def __init__(
        self,
        request: LogRequest,
        catalog: LogCatalog,
        send: Callable[[LogPage], Awaitable[None]],
        finish: trio.Event,
    ) -> None:
        self._request = request
        self._catalog = catalog
        self._send = send
        self._finish = finish
        self._earlier_sent = trio.Event()
        self._unannounced: dict[str, TaskLog] = {}

    async def run(self, now: LogTime) -> None:
        """Send all pages. ``now`` is the time on the clock of the node."""
        logs = await self._catalog.present()
        self._unannounced = {log.origin.task_id: log for log in logs}
        async with trio.open_nursery() as nursery:
            if self._request.follow:
                nursery.start_soon(self._follow_added, nursery)
            await self._send_earlier(logs)
            page = self._report(logs, self._catalog.gaps())
            await self._send(replace(page, started_at=now))
            self._earlier_sent.set()
            for log in logs if self._request.follow else ():
                if log.may_grow:
                    nursery.start_soon(self._follow, log)
            del logs
        await self._send(LogPage(is_last=True))

    async def _send_earlier(self, logs: list[TaskLog]) -> None:
        sources = await run_steps((log.first, log.earlier_lines()) for log in logs)
        if (count := self._request.filter.last) is None:
            await merge_logs(sources, self._send_lines)
            return
        last = LastLines(count, LAST_BYTES)
        await merge_logs(sources, last.add)
        for page in last.pages():
            await self._send_lines(page)

    async def _send_lines(self, entries: list[LogEntry]) -> None:
        new_ids = self._unannounced.keys() & {entry.task_id for entry in entries}
        origins = [self._unannounced.pop(task_id).origin for task_id in sorted(new_ids)]
        await self._send(LogPage(entries=entries, origins=origins))

    def _report(self, logs: Iterable[TaskLog], deleted: Iterable[LogGap] = ()) -> LogPage:
        """Move the gaps of logs into a page, if they concern the selected time."""
        selection = self._request.filter
        gaps, failures = list(deleted) if selection.tail != 0 else [], []
        for log in logs:
            gaps += log.gaps
            failures += log.failures
            log.gaps, log.failures = [], []
        return LogPage(
            gaps=[gap for gap in gaps if selection.overlaps(gap.first, gap.last)],
            failures=[gap for gap in failures if selection.overlaps(gap.first, gap.last)],
        )

    async def _follow_added(self, followers: trio.Nursery) -> None:
        async def watch() -> None:
            while True:
                for log in await self._catalog.added():
                    self._unannounced[log.origin.task_id] = log
                    followers.start_soon(self._follow, log)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await self._finish.wait()
            nursery.cancel_scope.cancel()

    async def _follow(self, log: TaskLog) -> None:
        await self._earlier_sent.wait()
        async with aclosing(log.later_lines()) as batches:
            async for batch in batches:
                await self._send_gaps(log)
                if batch:
                    await self._send_lines(batch)
        await self._send_gaps(log)
        self._unannounced.pop(log.origin.task_id, None)

    async def _send_gaps(self, log: TaskLog) -> None:
        if log.gaps or log.failures:
            await self._send(self._report([log]))
