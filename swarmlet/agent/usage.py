"""Samples the resource usage of this node and its tasks, more often while a client watches.

The last ten minutes are kept, so a new client sees them at once. The sums of each service are kept
for an hour, for dry runs of the autoscaler. Each step also goes to whoever records the peaks.
"""

import functools
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from swarmlet.agent.core import counters
from swarmlet.agent.core.counters import CgroupFiles, UsageCounters
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import Container
from swarmlet.errors import EngineError, EngineUnavailable, NotFound
from swarmlet.model.dashboard import (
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
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Instant, Nanos, Seconds, WallClock
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

# The engine's stats API takes milliseconds per container. Reading the kernel's files takes a fifth
# of one, but blocks, so it runs in a thread.

#: Nanoseconds per clock tick, the unit of /proc/stat.
_TICK: Final = SECOND // os.sysconf("SC_CLK_TCK")

#: Name prefixes of network cards, for hosts where sysfs shows no physical device.
_CARDS: Final = ("en", "eth", "wl", "ib")


class ContainerProcess(NamedTuple):
    container_id: str
    pid: int


class KernelCounters:
    """Reads the usage counters of the host and its containers from /proc and /sys in ``root``."""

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
        """The counters of the host, and of each readable container under its given key."""
        cached = self._cgroups_by_process  # two threads may read at once
        self._cgroups_by_process = {
            process: cached[process] for process in processes.values() if process in cached
        }
        host_namespace = self._network_namespace("self")
        samples = {
            name: self._read_container(process, host_namespace)
            for name, process in processes.items()
        }
        return self._read_host(), {
            name: sample for name, sample in samples.items() if sample is not None
        }

    async def read_in_thread(
        self, processes: Mapping[str, ContainerProcess]
    ) -> tuple[UsageCounters, dict[str, UsageCounters]]:
        """Like :meth:`read`, without blocking the event loop."""
        return await trio.to_thread.run_sync(self.read, processes)

    def _read_container(
        self, process: ContainerProcess, host_namespace: int
    ) -> UsageCounters | None:
        """A container's counters; None if it has exited or its cgroup is not visible."""
        try:
            group = self._cgroup_files(process)
            if group is None:
                return None
            timestamp = Seconds(self._clock())
            cpu = self._read_cgroup(group.cpu)
            memory = self._read_cgroup(group.memory)
            parts = self._read_cgroup(group.memory_parts)
            kills = counters.parse_field(self._read_cgroup(group.memory_events), "oom_kill")
            # A container in the host's network has no traffic of its own.
            shared = self._network_namespace(process.pid) == host_namespace
            devices = (
                {} if shared else counters.parse_network_io(self._read_proc(process.pid, "net/dev"))
            )
        except OSError:
            return None
        received, sent = counters.sum_io(devices.values())
        read, written = self._block_io(group)
        page_cache = counters.parse_page_cache(parts, unified=group.unified)
        return UsageCounters(
            at=timestamp,
            cpu=counters.parse_cpu_time(cpu, unified=group.unified),
            memory=max(0, int(memory) - page_cache),
            memory_kills=kills,
            memory_peak=self._optional_number(group.memory_peak),
            processes=self._optional_number(group.processes),
            page_cache=page_cache,
            received=received,
            sent=sent,
            read=read,
            written=written,
        )

    def _cgroup_files(self, process: ContainerProcess) -> CgroupFiles | None:
        """The files of a container's cgroup. They never change, so they are cached."""
        group = self._cgroups_by_process.get(process)
        if group is None:
            group = counters.parse_cgroup(
                self._read_proc(process.pid, "cgroup"), process.container_id
            )
            if group is not None:
                self._cgroups_by_process[process] = group
        return group

    def _block_io(self, group: CgroupFiles) -> tuple[int, int]:
        """A cgroup's bytes read and written; zero on hosts that do not count them."""
        try:
            return counters.parse_block_io(self._read_cgroup(group.blocks), unified=group.unified)
        except OSError:
            return 0, 0

    def _optional_number(self, name: str) -> int:
        """The number in a file that a cgroup may lack, as its peak before Linux 5.19; else 0."""
        try:
            return int(self._read_cgroup(name))
        except OSError:
            return 0

    def _read_host(self) -> UsageCounters:
        timestamp = Seconds(self._clock())
        processors = _read_text(f"{self._proc}/stat")
        received, sent = self._sum_devices(
            "class/net", counters.parse_network_io(self._read_proc("self", "net/dev"))
        )
        read, written = self._sum_devices(
            "block", counters.parse_disk_io(_read_text(f"{self._proc}/diskstats"))
        )
        return UsageCounters(
            at=timestamp,
            cpu=counters.parse_host_cpu_time(processors, _TICK),
            memory=counters.parse_host_memory(_read_text(f"{self._proc}/meminfo")),
            received=received,
            sent=sent,
            read=read,
            written=written,
        )

    def _sum_devices(self, kind: str, devices: Mapping[str, tuple[int, int]]) -> tuple[int, int]:
        """Sum the I/O of physical devices only; virtual devices would count the same bytes again.

        A host that is itself a container has no physical device, so its NICs are selected by name.
        """
        real = [name for name in devices if _is_physical(f"{self._sys}/{kind}/{name}")]
        cards = real or [name for name in devices if name.startswith(_CARDS)]
        return counters.sum_io(devices[name] for name in cards)

    def _network_namespace(self, pid: int | str) -> int:
        return Path(f"{self._proc}/{pid}/ns/net").stat().st_ino

    def _read_proc(self, pid: int | str, name: str) -> str:
        return _read_text(f"{self._proc}/{pid}/{name}")

    def _read_cgroup(self, name: str) -> str:
        return _read_text(f"{self._sys}/fs/cgroup/{name}")


@functools.lru_cache(maxsize=4096)
def _is_physical(device: str) -> bool:
    """Whether a sysfs device is hardware, real or emulated."""
    return Path(device, "device").exists()


def _read_text(path: str) -> str:
    return Path(path).read_bytes().decode("ascii", "replace")


# --- sampling -----------------------------------------------------------------------------------

#: The pause after a sample is at least this many times its duration, to bound the load.
PAUSE_FACTOR: Final = 4

#: Minimum time between two samples: CPU time is counted in hundredths of a second.
SHORTEST: Final = Nanos(SECOND // 4)

#: Timeout in seconds for the engine's stats of all containers in one sample.
ENGINE_WITHIN: Final = 5.0

#: Seconds after which a sample is too old for the leader's decisions.
MAX_AGE: Final = 30.0

#: A task that runs, and its container.
RunningTask = tuple[Assignment, Container]


#: Reads the counters of the host, and of containers by task ID. Containers may be missing.
CounterReader = Callable[
    [Mapping[str, ContainerProcess]], Awaitable[tuple[UsageCounters, dict[str, UsageCounters]]]
]


class CounterSnapshot(NamedTuple):
    """The usage counters of the host and its running tasks at one time."""

    host: UsageCounters
    tasks: Mapping[str, UsageCounters]


class TaskStep(NamedTuple):
    """A task's usage counters at the previous sample (None at first) and at the current one."""

    task: Assignment
    started_at: Instant
    before: UsageCounters | None
    after: UsageCounters


class UsageStep(NamedTuple):
    """The usage of the host and its tasks between the previous sample and the time ``at``."""

    at: Instant
    host: ResourceUsage
    tasks: Sequence[TaskStep] = ()
    ended_out_of_memory: Sequence[Assignment] = ()


class UsageCollector:
    """Samples the resource usage of the host and of the tasks that ``running`` returns."""

    def __init__(
        self,
        node_id: str,
        running: Callable[[], Iterable[RunningTask]],
        engine: Engine,
        *,
        clock: WallClock,
        reader: CounterReader | None = None,
    ) -> None:
        self._node_id = node_id
        self.running = running
        self._engine = engine
        self._clock = clock
        self._read = reader or KernelCounters().read_in_thread
        #: When running tasks last lost a process for lack of memory. Podman has no event for it.
        self.memory_kills: dict[str, Instant] = {}
        #: Gets each step. The feature that records the peaks sets it.
        self.on_step: Callable[[UsageStep], None] = lambda _: None
        #: Gets each task in which the kernel has killed a process for lack of memory.
        self.on_memory_kill: Callable[[Assignment], None] = lambda _: None
        #: By service, a task that has ended for lack of memory in this step.
        self._ended_out_of_memory: dict[str, Assignment] = {}
        self._last: CounterSnapshot | None = None
        self._baseline: CounterSnapshot | None = None  # the start of the next history sample
        self._latest: UsageSample | None = None
        self._history: deque[UsageSample] = deque(maxlen=PAST_SAMPLES)
        #: By service, the tasks that ran through all of the last step.
        self._last_step: dict[str, dict[str, TaskUsage]] = {}
        self._last_step_expires = 0.0
        #: Each step's sums by service, encoded: as objects they take five times the memory.
        self._hour: deque[tuple[Instant, bytes]] = deque(maxlen=HOUR_SAMPLES)
        self._step = Instant(0)
        self._sample_count = self._history_count = 0  # since the start
        self._sampled = Wakeup()
        self._watchers = 0
        self._requested = Wakeup()
        #: The failed attempts to count, for the list of problems.
        self.setbacks = Setbacks()

    async def run(self) -> None:
        warned = False
        while True:
            started_at = trio.current_time()
            try:
                await self.collect()
            except Exception as exc:  # an unexpected kernel file must not stop the agent
                if not warned:
                    log.exception("usage-not-counted")
                warned = True
                self.setbacks.failed(f"autoscaling and the dashboard lack its figures: {exc!r}")
            else:
                self.setbacks.succeeded()
            min_interval = Nanos(round((trio.current_time() - started_at) * PAUSE_FACTOR * SECOND))
            step = LIVE_STEP if self._watchers else PAST_STEP
            with trio.move_on_after(delay_until_next_step(self._clock(), step, min_interval)):
                if self._watchers:
                    await trio.sleep_forever()
                await self._requested.wait()

    async def collect(self) -> None:
        running, snapshot = await self._read_counters()
        self.memory_kills = {i: at for i, at in self.memory_kills.items() if i in running}
        for ident, counted in snapshot.tasks.items():
            before = self._last.tasks.get(ident) if self._last else None
            if counted.memory_kills > (before.memory_kills if before else 0):
                # The first count may be as old as the container.
                self.memory_kills[ident] = self._clock() if before else running[ident][1].started_at
                if self._clock() - self.memory_kills[ident] < MAX_AGE * SECOND:
                    self.on_memory_kill(running[ident][0])
        self._record_snapshot(snapshot, running)

    def note_out_of_memory(self, task: Assignment) -> None:
        """Record that a task ran out of memory, since its cgroup is gone before a sample."""
        self._ended_out_of_memory[task.service_id] = task
        self.on_memory_kill(task)

    async def totals(self) -> dict[str, UsageCounters]:
        """The cumulative counters of the running tasks, by task name without the ID.

        During a replacement two tasks may share a name; the newer one counts.
        """
        running, snapshot = await self._read_counters()
        by_start_time = sorted(snapshot.tasks, key=lambda ident: running[ident][1].started_at)
        return {
            running[ident][0].name.rpartition(".")[0]: snapshot.tasks[ident]
            for ident in by_start_time
        }

    async def _read_counters(self) -> tuple[dict[str, RunningTask], CounterSnapshot]:
        running = {task.task_id: (task, container) for task, container in self.running()}
        processes = {ident: ContainerProcess(c.id, c.pid) for ident, (_, c) in running.items()}
        host, tasks = await self._read(processes)
        if unseen := {i: process for i, process in processes.items() if i not in tasks}:
            tasks |= await self._fetch_engine_stats(unseen, host.at)
        return running, CounterSnapshot(host, tasks)

    async def _fetch_engine_stats(
        self, unseen: Mapping[str, ContainerProcess], timestamp: Seconds
    ) -> dict[str, UsageCounters]:
        """Get counters from the engine, for containers whose cgroup is not visible."""
        by_task: dict[str, UsageCounters] = {}
        with trio.move_on_after(ENGINE_WITHIN), suppress(EngineUnavailable):
            for ident, process in unseen.items():
                with suppress(NotFound, EngineError):  # it has ended meanwhile
                    stats = await self._engine.stats(process.container_id)
                    by_task[ident] = counters.parse_engine_stats(stats, timestamp)
        return by_task

    def _record_snapshot(
        self, snapshot: CounterSnapshot, running: Mapping[str, RunningTask]
    ) -> None:
        owners = {ident: task.service_id for ident, (task, _) in running.items()}
        timestamp = self._clock()
        self._latest = self._sample(timestamp, self._last, snapshot, owners)
        previous = self._last
        self._last = snapshot
        self._baseline = self._baseline or snapshot
        step = Instant(timestamp - timestamp % PAST_STEP)
        if self._baseline is not snapshot and step != self._step:
            if self._baseline is previous:  # nobody watches
                past = msgspec.structs.replace(self._latest, at=step)
            else:
                past = self._sample(step, self._baseline, snapshot, owners)
            self._history.append(msgspec.structs.replace(past, tasks={}))
            self._record_step(past, self._baseline, owners)
            self._report_step(past, self._baseline, snapshot, running)
            self._history_count += 1
            self._baseline = snapshot
        self._step = step
        self._sample_count += 1
        self._sampled.notify()

    def _record_step(
        self, sample: UsageSample, before: CounterSnapshot, owners: Mapping[str, str]
    ) -> None:
        self._last_step = {}
        self._last_step_expires = trio.current_time() + MAX_AGE
        for ident, usage in sample.tasks.items():
            if ident in before.tasks:  # a rate needs two readings
                tasks = self._last_step.setdefault(owners[ident], {})
                tasks[ident] = TaskUsage(usage.cpu, usage.memory, 1)
        sums = {ident: sum(tasks.values(), TaskUsage()) for ident, tasks in self._last_step.items()}
        self._hour.append((sample.at, msgspec.msgpack.encode(sums)))

    def _report_step(
        self,
        sample: UsageSample,
        before: CounterSnapshot,
        after: CounterSnapshot,
        running: Mapping[str, RunningTask],
    ) -> None:
        steps = []
        for ident, counted in after.tasks.items():
            task, container = running[ident]
            steps.append(TaskStep(task, container.started_at, before.tasks.get(ident), counted))
        ended = list(self._ended_out_of_memory.values())
        self._ended_out_of_memory.clear()
        self.on_step(UsageStep(sample.at, sample.nodes[self._node_id], steps, ended))

    def answer(self, request: UsageRequest) -> UsageResponse:
        tasks: dict[str, TaskUsage] = {}
        if trio.current_time() < self._last_step_expires:
            for service_id in request.services:
                tasks |= self._last_step.get(service_id, {})
        history: dict[Instant, TaskUsage] = {}
        if request.history_of:
            for timestamp, encoded in self._hour:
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
        """Sample more often, and yield a function that waits for new usage, history first."""
        seen_count = samples = 0

        async def next_usage() -> NodeUsage:
            nonlocal seen_count, samples
            while self._latest is None or seen_count == self._sample_count:
                await self._sampled.wait()
            missed = min(self._history_count - samples, len(self._history))
            past = tuple(islice(self._history, len(self._history) - missed, None))
            seen_count = self._sample_count
            samples = self._history_count
            return NodeUsage(past=past, now=self._latest)

        self._watchers += 1
        self._requested.set()
        try:
            yield next_usage
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._requested.clear()


def delay_until_next_step(now: Instant, step: Nanos, minimum: Nanos) -> Seconds:
    """Seconds until the next multiple of ``step`` that is at least ``minimum`` away."""
    earliest = now + max(minimum, SHORTEST)
    return Seconds((-(-earliest // step) * step - now) / SECOND)
