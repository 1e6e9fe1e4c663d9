"""Polls the resource usage of tasks over the agents' sessions, only on demand."""

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import trio

from swarmlet.manager.replica import Replica
from swarmlet.manager.session import DispatcherSession
from swarmlet.model import capabilities
from swarmlet.model.dashboard import TaskUsage
from swarmlet.model.since import knows
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import UsageRequest, UsageResponse
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.pacing import RateLimiter, run_steps

# Timeout in seconds for an agent's response, which comes from memory.
ANSWER_TIMEOUT: Final = 2.0

# Rate (per second) and burst of requests to agents.
REQUEST_RATE: Final = 500
REQUEST_BURST: Final = 16


class UsagePoller:
    """Polls agents for task usage. Nodes that time out, or run version 0.1, are left out."""

    def __init__(self, replica: Replica, sessions: Mapping[str, DispatcherSession]) -> None:
        self._replica = replica
        self._sessions = sessions
        self._numbers = itertools.count(1)
        self._waiting: dict[tuple[str, int], trio.MemorySendChannel[UsageResponse]] = {}
        self._rate = RateLimiter(rate=REQUEST_RATE, burst=REQUEST_BURST)

    async def tasks(self, service_ids: Iterable[str]) -> dict[str, TaskUsage]:
        """The usage of these services' tasks in the last full ten seconds, by task ID."""
        services = defaultdict[str, set[str]](set)
        usage: dict[str, TaskUsage] = {}

        def find_nodes() -> Iterator[None]:
            for service_id in list(service_ids):
                for task in list(self._replica.view.active_tasks(service_id)):
                    services[task.node_id].add(service_id)
                    yield None

        def add(node_id: str, response: UsageResponse) -> None:
            for task_id, sample in response.tasks.items():
                task = self._replica.view.task(task_id)
                if task is not None and task.node_id == node_id:
                    usage[task_id] = sample

        await run_steps(find_nodes())
        seq = next(self._numbers)
        await self._poll_all(
            {node: UsageRequest(seq=seq, services=tuple(ids)) for node, ids in services.items()},
            add,
        )
        return usage

    async def history(self, service_id: str) -> dict[Instant, TaskUsage]:
        """The total usage of a service's tasks, for each ten seconds of the past hour."""
        totals = defaultdict[Instant, TaskUsage](TaskUsage)

        def add(_node_id: str, response: UsageResponse) -> None:
            for timestamp, sample in response.history.items():
                totals[timestamp] += sample

        request = UsageRequest(seq=next(self._numbers), history_of=service_id)
        await self._poll_all(dict.fromkeys(self._sessions, request), add)
        return dict(totals)

    def on_response(self, node_id: str, response: UsageResponse) -> None:
        """Pass an agent's response to its waiter. A late response is dropped."""
        if (waiter := self._waiting.pop((node_id, response.seq), None)) is not None:
            waiter.send_nowait(response)

    async def _poll_all(
        self, requests: Mapping[str, UsageRequest], add: Callable[[str, UsageResponse], None]
    ) -> None:
        async def poll(session: DispatcherSession, request: UsageRequest) -> None:
            key = session.node_id, request.seq
            self._waiting[key], answers = trio.open_memory_channel[UsageResponse](1)
            try:
                with trio.move_on_after(ANSWER_TIMEOUT), suppress(ConnectionLost):
                    with trio.CancelScope(shield=True):  # a cancelled write breaks the session
                        await session.channel.send(request)
                    add(session.node_id, await answers.receive())
            finally:
                self._waiting.pop(key, None)

        async with trio.open_nursery() as nursery:
            for node_id, request in requests.items():
                session = self._sessions.get(node_id)
                if (
                    session
                    and session.welcomed
                    and knows(session.hello.reads, capabilities.USAGE_REPORTS)
                ):
                    await self._rate.wait()
                    nursery.start_soon(poll, session, request)
