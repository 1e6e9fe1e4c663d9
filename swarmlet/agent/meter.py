"""What this node and its tasks use: looked at now and then, and often while somebody watches.

The last ten minutes are kept here, so that who begins to watch sees them at once.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Final, NamedTuple, Protocol

import msgspec
import structlog
import trio

from swarmlet.agent import counters
from swarmlet.agent.counters import UsageCounters
from swarmlet.agent.kernel_counters import ContainerProcess, KernelCounters
from swarmlet.clock import SECOND, Instant, Nanos, Seconds, WallClock
from swarmlet.engine.core.convert import Container
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.board import (
    LIVE_STEP,
    PAST_SAMPLES,
    PAST_STEP,
    NodeUsage,
    ResourceUsage,
    UsageSample,
)
from swarmlet.rpc.core.messages import Assignment

log = structlog.get_logger(__name__)

#: A pause is so many times as long as the look before it, at least: where the kernel's files are
#: not to be seen, or the host is overloaded, looking must not become the load.
PAUSE_TO_LOOK: Final = 4

#: Between two looks: processors count in hundredths of a second.
SHORTEST: Final = Nanos(SECOND // 4)

#: Seconds of a look for an engine to say what it counted: a few milliseconds a container.
ENGINE_WITHIN: Final = 5.0

#: A task that runs, and its container.
RunningTask = tuple[Assignment, Container]


class StatsSource(Protocol):
    """The part of :class:`swarmlet.engine.client.Engine` that is asked here."""

    async def stats(self, container: str) -> counters.Json:
        """What a container has used. Raises NotFound."""
        ...


#: Reads the counters of the host, and of containers by task; of some there may be none.
CounterReader = Callable[
    [Mapping[str, ContainerProcess]], Awaitable[tuple[UsageCounters, dict[str, UsageCounters]]]
]


class CounterSnapshot(NamedTuple):
    """What was counted at one time: of the host, and of the tasks that ran."""

    host: UsageCounters
    tasks: Mapping[str, UsageCounters]


class UsageCollector:
    """``running`` says what is to be looked at."""

    def __init__(
        self,
        node_id: str,
        running: Callable[[], Iterable[RunningTask]],
        engine: StatsSource,
        *,
        clock: WallClock,
        reader: CounterReader | None = None,
    ) -> None:
        self._node_id = node_id
        self._running = running
        self._engine = engine
        self._clock = clock
        self._read = reader or _threaded_reader(KernelCounters())
        self._last: CounterSnapshot | None = None
        self._baseline: CounterSnapshot | None = None  # where the next sample of the past begins
        self._now: UsageSample | None = None
        self._history: deque[UsageSample] = deque(maxlen=PAST_SAMPLES)
        self._step = Instant(0)
        self._sample_count = self._samples = 0  # since the start
        self._sampled = trio.Event()
        self._watchers = 0
        self._requested = trio.Event()

    async def run(self) -> None:
        """Look again and again, until cancelled."""
        warned = False
        while True:
            started_at = trio.current_time()
            try:
                await self.collect()
            except Exception:  # what a host's files say ends no agent
                if not warned:
                    log.exception("usage-not-counted")
                warned = True
            min_interval = Nanos(round((trio.current_time() - started_at) * PAUSE_TO_LOOK * SECOND))
            step = LIVE_STEP if self._watchers else PAST_STEP
            with trio.move_on_after(delay_until_next_step(self._clock(), step, min_interval)):
                if self._watchers:
                    await trio.sleep_forever()
                await self._requested.wait()

    async def collect(self) -> None:
        """See what is used now."""
        running, reading = await self._count()
        self._record(reading, {ident: task.service_id for ident, (task, _) in running.items()})

    async def totals(self) -> dict[str, UsageCounters]:
        """What tasks that run have used so far, by their names without identifiers.

        While a task is replaced, two may have a name: the one that began last counts.
        """
        running, reading = await self._count()
        by_start_time = sorted(reading.tasks, key=lambda ident: running[ident][1].started_at)
        return {
            running[ident][0].name.rpartition(".")[0]: reading.tasks[ident]
            for ident in by_start_time
        }

    async def _count(self) -> tuple[dict[str, RunningTask], CounterSnapshot]:
        running = {task.task_id: (task, container) for task, container in self._running()}
        processes = {ident: ContainerProcess(c.id, c.pid) for ident, (_, c) in running.items()}
        host, tasks = await self._read(processes)
        if unseen := {i: process for i, process in processes.items() if i not in tasks}:
            tasks |= await self._fetch_engine_stats(unseen, host.at)
        return running, CounterSnapshot(host, tasks)

    async def _fetch_engine_stats(
        self, unseen: Mapping[str, ContainerProcess], timestamp: Seconds
    ) -> dict[str, UsageCounters]:
        """What the engine says of containers whose files are not to be seen from here."""
        by_task: dict[str, UsageCounters] = {}
        with trio.move_on_after(ENGINE_WITHIN), suppress(EngineUnavailable):
            for ident, process in unseen.items():
                with suppress(NotFound, EngineError):  # it has ended meanwhile
                    stats = await self._engine.stats(process.container_id)
                    by_task[ident] = counters.parse_engine_stats(stats, timestamp)
        return by_task

    def _record(self, reading: CounterSnapshot, owners: Mapping[str, str]) -> None:
        timestamp = self._clock()
        self._now = self._sample(timestamp, self._last, reading, owners)
        self._last = reading
        self._baseline = self._baseline or reading
        step = Instant(timestamp - timestamp % PAST_STEP)
        if self._baseline is not reading and step != self._step:
            past = self._sample(step, self._baseline, reading, owners)
            self._history.append(msgspec.structs.replace(past, tasks={}))
            self._samples += 1
            self._baseline = reading
        self._step = step
        self._sample_count += 1
        self._sampled.set()
        self._sampled = trio.Event()

    def _sample(
        self,
        timestamp: Instant,
        before: CounterSnapshot | None,
        after: CounterSnapshot,
        owners: Mapping[str, str],
    ) -> UsageSample:
        tasks = {
            ident: counters.usage_between(
                before.tasks.get(ident) if before else None, task_counters
            )
            for ident, task_counters in after.tasks.items()
        }
        services: dict[str, ResourceUsage] = {}
        for ident, usage in tasks.items():
            services[owners[ident]] = services.get(owners[ident], ResourceUsage()) + usage
        host = counters.usage_between(before.host if before else None, after.host)
        return UsageSample(
            at=timestamp, nodes={self._node_id: host}, services=services, tasks=tasks
        )

    @contextmanager
    def subscribe(self) -> Iterator[Callable[[], Awaitable[NodeUsage]]]:
        """Have it look often; the result waits for what is new. The past comes first."""
        seen_count = samples = 0

        async def next_usage() -> NodeUsage:
            nonlocal seen_count, samples
            while self._now is None or seen_count == self._sample_count:
                await self._sampled.wait()
            missed = min(self._samples - samples, len(self._history))
            past = tuple(islice(self._history, len(self._history) - missed, None))
            seen_count, samples = self._sample_count, self._samples
            return NodeUsage(past=past, now=self._now)

        self._watchers += 1
        self._requested.set()
        try:
            yield next_usage
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._requested = trio.Event()

    async def stream_usage(self, stream: trio.abc.SendStream) -> None:
        """Say what is new, a JSON line each, until the stream breaks."""
        with self.subscribe() as next_usage:
            while True:
                await stream.send_all(msgspec.json.encode(await next_usage()) + b"\n")


def _threaded_reader(kernel: KernelCounters) -> CounterReader:
    async def read(
        processes: Mapping[str, ContainerProcess],
    ) -> tuple[UsageCounters, dict[str, UsageCounters]]:
        return await trio.to_thread.run_sync(kernel.read, processes)

    return read


def delay_until_next_step(now: Instant, step: Nanos, minimum: Nanos) -> Seconds:
    """How long to wait for the next multiple of a step, which is ``minimum`` away or more."""
    earliest = now + max(minimum, SHORTEST)
    return Seconds((-(-earliest // step) * step - now) / SECOND)
