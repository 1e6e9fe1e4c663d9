"""Samples the resource usage of this node and its tasks, more often while a client watches.

The last ten minutes are kept, so a new client sees them at once. The sums of each service are kept
for an hour, for dry runs of the autoscaler.
"""

import functools
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec
import structlog
import trio

from swarmlet.agent.core import counters
from swarmlet.agent.core.counters import CgroupFiles, UsageCounters
from swarmlet.engine.core.convert import Container
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.board import (
    HOUR_SAMPLES,
    LIVE_STEP,
    PAST_SAMPLES,
    PAST_STEP,
    NodeUsage,
    ResourceUsage,
    TaskUsage,
    UsageSample,
)
from swarmlet.rpc.core.messages import Assignment, UsageRequest, UsageResponse
from swarmlet.runtime.clock import SECOND, Instant, Nanos, Seconds, WallClock

log = structlog.get_logger(__name__)


# --- kernel counters ----------------------------------------------------------------------------
# Reads counters from the kernel's files: a host's, and those of containers by their processes.
#
# An engine would answer the same in milliseconds a container. This takes a fifth of one, most of it
# in the kernel, and blocks: it is for a thread.

#: Nanoseconds of a tick, in which /proc/stat counts.
_TICK: Final = SECOND // os.sysconf("SC_CLK_TCK")

#: What network cards are called, where nothing else tells them from what is made of software.
_CARDS: Final = ("en", "eth", "wl", "ib")

#: Bytes that are read at once: the kernel gives a page of most of its files.
_PIECE: Final = 16_384


class ContainerProcess(NamedTuple):
    """A container by its first process."""

    container_id: str
    pid: int


class KernelCounters:
    """``root`` is where /proc and /sys are."""

    def __init__(
        self, root: Path = Path("/"), *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._proc = f"{root}/proc"
        self._sys = f"{root}/sys"
        self._clock = clock
        self._cgroups_by_process: dict[ContainerProcess, CgroupFiles] = {}

    def read(
        self, processes: Mapping[str, ContainerProcess]
    ) -> tuple[UsageCounters, dict[str, UsageCounters]]:
        """The host's, and the containers' by whatever names them; of some there may be none."""
        cached = self._cgroups_by_process  # two threads may read at once
        self._cgroups_by_process = {
            process: cached[process] for process in processes.values() if process in cached
        }
        host_namespace = self._namespace("self")
        samples = {
            name: self._container(process, host_namespace) for name, process in processes.items()
        }
        return self._host(), {
            name: sample for name, sample in samples.items() if sample is not None
        }

    def _container(self, process: ContainerProcess, host_namespace: int) -> UsageCounters | None:
        """None: it has ended, or its control group is not to be seen from here."""
        try:
            group = self._place(process)
            if group is None:
                return None
            timestamp, cpu = Seconds(self._clock()), self._group(group.cpu)
            memory, parts = self._group(group.memory), self._group(group.memory_parts)
            # One in its host's network has no traffic of its own.
            shared = self._namespace(process.pid) == host_namespace
            devices = (
                {} if shared else counters.parse_network_io(self._read_proc(process.pid, "net/dev"))
            )
        except OSError:
            return None
        received, sent = counters.sum_io(devices.values())
        read, written = self._blocks(group)
        return UsageCounters(
            at=timestamp,
            cpu=counters.parse_cpu_time(cpu, unified=group.unified),
            memory=max(0, int(memory) - counters.parse_page_cache(parts, unified=group.unified)),
            received=received,
            sent=sent,
            read=read,
            written=written,
        )

    def _place(self, process: ContainerProcess) -> CgroupFiles | None:
        """A container stays in its group."""
        group = self._cgroups_by_process.get(process)
        if group is None:
            group = counters.parse_cgroup(
                self._read_proc(process.pid, "cgroup"), process.container_id
            )
            if group is not None:
                self._cgroups_by_process[process] = group
        return group

    def _blocks(self, group: CgroupFiles) -> tuple[int, int]:
        """Not every host counts them by group."""
        try:
            return counters.parse_block_io(self._group(group.blocks), unified=group.unified)
        except OSError:
            return 0, 0

    def _host(self) -> UsageCounters:
        timestamp, processors = Seconds(self._clock()), _text(f"{self._proc}/stat")
        received, sent = self._sum(
            "class/net", counters.parse_network_io(self._read_proc("self", "net/dev"))
        )
        read, written = self._sum("block", counters.parse_disk_io(_text(f"{self._proc}/diskstats")))
        return UsageCounters(
            at=timestamp,
            cpu=counters.parse_host_cpu_time(processors, _TICK),
            memory=counters.parse_host_memory(_text(f"{self._proc}/meminfo")),
            received=received,
            sent=sent,
            read=read,
            written=written,
        )

    def _sum(self, kind: str, devices: Mapping[str, tuple[int, int]]) -> tuple[int, int]:
        """Of real devices: what is made of them (bridges, tunnels, volumes) counts the same again.

        A host that is a container has none, but a network card all the same.
        """
        real = [name for name in devices if _is_real(f"{self._sys}/{kind}/{name}")]
        cards = real or [name for name in devices if name.startswith(_CARDS)]
        return counters.sum_io(devices[name] for name in cards)

    def _namespace(self, pid: int | str) -> int:
        return os.stat(f"{self._proc}/{pid}/ns/net").st_ino  # noqa: PTH116 - as _text

    def _read_proc(self, pid: int | str, name: str) -> str:
        return _text(f"{self._proc}/{pid}/{name}")

    def _group(self, name: str) -> str:
        return _text(f"{self._sys}/fs/cgroup/{name}")


@functools.lru_cache(maxsize=4096)
def _is_real(device: str) -> bool:
    """Whether it is hardware, or a hypervisor's idea of it. That never changes."""
    return Path(device, "device").exists()


def _text(path: str) -> str:
    """A file of the kernel's; Path.read_text takes four times as long. Raises OSError."""
    file = os.open(path, os.O_RDONLY)
    try:
        data = b""
        while piece := os.read(file, _PIECE):
            data += piece
        return data.decode("ascii", "replace")
    finally:
        os.close(file)


# --- sampling -----------------------------------------------------------------------------------

#: A pause is so many times as long as the look before it, at least: where the kernel's files are
#: not to be seen, or the host is overloaded, looking must not become the load.
PAUSE_FACTOR: Final = 4

#: Between two looks: processors count in hundredths of a second.
SHORTEST: Final = Nanos(SECOND // 4)

#: Seconds of a look for an engine to say what it counted: a few milliseconds a container.
ENGINE_WITHIN: Final = 5.0

#: Seconds after which a sample is too old for the leader's decisions.
MAX_AGE: Final = 30.0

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
        #: By service, the tasks that ran through all of the last step.
        self._last_step: dict[str, dict[str, TaskUsage]] = {}
        self._last_step_expires = 0.0
        #: The sums of those for each step, encoded: as objects they take five times the memory.
        self._hour: deque[tuple[Instant, bytes]] = deque(maxlen=HOUR_SAMPLES)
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
            min_interval = Nanos(round((trio.current_time() - started_at) * PAUSE_FACTOR * SECOND))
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
        previous, self._last = self._last, reading
        self._baseline = self._baseline or reading
        step = Instant(timestamp - timestamp % PAST_STEP)
        if self._baseline is not reading and step != self._step:
            if self._baseline is previous:  # nobody watches
                past = msgspec.structs.replace(self._now, at=step)
            else:
                past = self._sample(step, self._baseline, reading, owners)
            self._history.append(msgspec.structs.replace(past, tasks={}))
            self._record_step(past, self._baseline, owners)
            self._samples += 1
            self._baseline = reading
        self._step = step
        self._sample_count += 1
        self._sampled.set()
        self._sampled = trio.Event()

    def _record_step(
        self, sample: UsageSample, before: CounterSnapshot, owners: Mapping[str, str]
    ) -> None:
        self._last_step, self._last_step_expires = {}, trio.current_time() + MAX_AGE
        for ident, usage in sample.tasks.items():
            if ident in before.tasks:  # a rate needs two readings
                tasks = self._last_step.setdefault(owners[ident], {})
                tasks[ident] = TaskUsage(usage.cpu, usage.memory, 1)
        sums = {ident: sum(tasks.values(), TaskUsage()) for ident, tasks in self._last_step.items()}
        self._hour.append((sample.at, msgspec.msgpack.encode(sums)))

    def answer(self, request: UsageRequest) -> UsageResponse:
        """Answer the leader from the samples that there are."""
        tasks: dict[str, TaskUsage] = {}
        if trio.current_time() < self._last_step_expires:
            for service_id in request.services:
                tasks |= self._last_step.get(service_id, {})
        history: dict[Instant, TaskUsage] = {}
        for timestamp, encoded in self._hour if request.history_of else ():
            sums = msgspec.msgpack.decode(encoded, type=dict[str, TaskUsage])
            if request.history_of in sums:
                history[timestamp] = sums[request.history_of]
        return UsageResponse(seq=request.seq, tasks=tasks, history=history)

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
