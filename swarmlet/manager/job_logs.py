"""Copies the end of the log of each ended run into the history of its job. Runs on the leader."""

import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.errors import NotFound, SwarmletError
from swarmlet.manager.proposer import Proposer
from swarmlet.manager.replica import Replica
from swarmlet.model.job_runs import JobRun
from swarmlet.model.objects import Task
from swarmlet.state.commands import UpdateSchedule

#: Reads the end of a task's log from its node. Raises SwarmletError.
LogReader = Callable[[Task], Awaitable[str]]

#: Seconds before each try to read a log, for one try, and between two tries to store it.
READ_DELAYS: Final = (0, 1, 4, 10)
READ_TIMEOUT: Final = 10
STORE_RETRY: Final = 0.2

PARALLEL_READS: Final = 8


class JobLogCollector:
    """Sleeps until it is told of a run without a log."""

    def __init__(self, replica: Replica, proposer: Proposer, read_log: LogReader) -> None:
        self._replica = replica
        self._proposer = proposer
        self._read_log = read_log
        self._limit = trio.CapacityLimiter(PARALLEL_READS)
        self._pending: set[str] = set()
        # Each run is queued once, so the histories bound the queue.
        self._send, self._receive = trio.open_memory_channel[tuple[str, JobRun]](math.inf)

    def notify(self, service_ids: Iterable[str]) -> None:
        """Look at services that changed."""
        for service_id in service_ids:
            status = self._replica.view.schedule(service_id)
            for run in status.runs if status else ():
                if run.log is None and run.task_id not in self._pending:
                    self._pending.add(run.task_id)
                    self._send.send_nowait((service_id, run))

    async def run(self) -> None:
        """Collect logs until cancelled."""
        async with trio.open_nursery() as nursery:
            async for service_id, run in self._receive:
                nursery.start_soon(self._collect, service_id, run)

    async def _collect(self, service_id: str, run: JobRun) -> None:
        runs = (replace(run, log=await self._read(run.task_id)),)
        while (status := self._replica.view.schedule(service_id)) and run in status.runs:
            command = UpdateSchedule(
                service_id=service_id, expect=status.version, cursor=status.cursor, runs=runs
            )
            with suppress(SwarmletError):
                await self._proposer.propose(command)
                break
            await trio.sleep(STORE_RETRY)
        self._pending.discard(run.task_id)

    async def _read(self, task_id: str) -> str:
        task, reason = self._replica.view.task(task_id), "its node did not answer"
        if task is None:
            return "(no log: the task was removed)"
        for delay in READ_DELAYS:
            await trio.sleep(delay)
            try:
                async with self._limit:
                    with trio.move_on_after(READ_TIMEOUT):
                        return await self._read_log(task)
            except NotFound:
                return "(no log: the container was removed)"
            except SwarmletError as exc:
                reason = exc.message[:200]
        return f"(no log: {reason})"
