"""Watches this node's supplies, and carries out what :mod:`.core.rule` decides.

It needs no manager. Only this node's own tasks are measured, and only they are ever ended.

Every node runs it, with timers of its own: a leak can use up a small machine between two samples
of the usage. The more room there is, the less often it looks.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn, TypeVar

import trio
from msgspec.structs import replace

from swarmlet.agent.core.lifecycle import ForcedEnd
from swarmlet.agent.tasks.pulled_images import PulledImages
from swarmlet.agent.tasks.worker import Worker
from swarmlet.agent.usage import RunningTask
from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import Container
from swarmlet.errors import NotFound, SwarmletError
from swarmlet.model.api.host_facts import TaskCapFacts
from swarmlet.model.json_types import Json
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.model.objects import slot_number
from swarmlet.model.pressure import MemoryUse, Shortage, Supply, SupplyHolder
from swarmlet.node.pressure import task_files
from swarmlet.node.pressure.cap import TaskCap
from swarmlet.node.pressure.core.data_ranks import DataRank, data_rank, has_data
from swarmlet.node.pressure.core.memory_use import MemoryReporter
from swarmlet.node.pressure.core.report import Harm, ShortageRecord, describe
from swarmlet.node.pressure.core.rule import (
    QUICKEST_LOOK,
    SLOWEST_LOOK,
    Holding,
    SupplyLevel,
    SupplyWatch,
)
from swarmlet.node.pressure.core.shares import kept_for_machine
from swarmlet.node.pressure.gauges import KernelGauges
from swarmlet.node.pressure.task_files import TaskOnDisk
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Seconds, WallClock
from swarmlet.runtime.pacing import run_paced
from swarmlet.runtime.polling import coarse_deadline
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

T = TypeVar("T")

#: A supply, and the place of its level.
_WatchKey = tuple[Supply, str]

#: A task that is younger than this has gained all that it holds within the last seconds.
JUST_STARTED: Final = 10 * SECOND

#: Seconds for which the rule waits for the effect of an ending, before it may end another task.
RELIEF_TIMEOUT: Final = 20.0

#: Timeout in seconds for the engine's part in one look at the disks.
ENGINE_TIMEOUT: Final = 10.0

#: Seconds by which the news of a kill may follow the shortage that caused it.
KILL_NOTICED_WITHIN: Final = 20.0

#: Seconds between two looks at the list of containers, so that many starts share one.
_NEWS_PAUSE: Final = 0.25


class PressureGuard:
    """``on_change`` is called when :attr:`short_of` or :attr:`memory_use` has changed."""

    def __init__(
        self,
        engine: Engine,
        worker: Worker,
        pulled_images: PulledImages,
        *,
        may_end_tasks: Callable[[], bool],
        on_change: Callable[[], None],
        clock: WallClock,
    ) -> None:
        self._engine = engine
        self._worker = worker
        self._pulled_images = pulled_images
        self._may_end_tasks = may_end_tasks
        self._on_change = on_change
        self._clock = clock
        #: To be set at each new status of a task.
        self.task_news = Wakeup()
        #: The supplies that this node is nearly out of.
        self.short_of: tuple[Supply, ...] = ()
        self._gauges = KernelGauges()
        self._cap = TaskCap(self._gauges)
        self._memory_reporter = MemoryReporter()
        self._new_container = Wakeup()
        self._watches: dict[_WatchKey, SupplyWatch] = {}
        self._records = defaultdict[Supply, ShortageRecord](ShortageRecord)
        self._names: dict[_WatchKey, dict[str, SupplyHolder]] = {}
        #: When a watch's largest task last lost most of what it held, and the figures before that.
        self._before_drop: dict[_WatchKey, tuple[float, Shortage]] = {}
        #: By supply, the ended tasks whose containers were found too small to be worth deleting.
        self._small_leftovers = defaultdict[Supply, set[str]](set)
        self._engine_info: Json = None
        self._disk_thread = trio.CapacityLimiter(1)  # a disk that hangs holds only one thread
        self._setbacks = (Setbacks(), Setbacks(), Setbacks())

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:  # a slow disk must not delay a look at memory
            nursery.start_soon(self._repeat, self._look_at_kernel, self._setbacks[0])
            nursery.start_soon(self._repeat, self._look_at_disks, self._setbacks[1])
            nursery.start_soon(self._repeat, self._follow_containers, self._setbacks[2])

    @property
    def memory_use(self) -> MemoryUse | None:
        return self._memory_reporter.report

    def kept_memory(self) -> int:
        """The memory that tasks cannot reserve, since the machine itself needs it."""
        return kept_for_machine(Supply.MEMORY, self._gauges.machine_size(Supply.MEMORY))

    async def check_cap(self) -> TaskCapFacts | None:
        """Set the cap of the running tasks again, and say what it is. None if no task runs."""
        containers = [container for _, container in self._worker.running()]
        if self._gauges.find_cgroups(containers):
            self._new_container.set()
        return await self._cap.apply() if self._gauges.sees_containers else None

    def faults(self) -> Faults:
        return {Fault.PRESSURE: "; ".join(filter(None, (s.lasting for s in self._setbacks)))}

    def shortages(self) -> tuple[Shortage, ...]:
        short = self.short_of
        now = trio.current_time()
        reports = (r.report(is_present=s in short, now=now) for s, r in self._records.items())
        return tuple(filter(None, reports))

    async def _repeat(self, look: Callable[[], Awaitable[None]], setbacks: Setbacks) -> NoReturn:
        has_warned = False
        while True:
            try:
                await look()
            except Exception as exc:  # an unexpected kernel file must not stop the daemon
                if not has_warned:
                    log.exception("pressure-not-measured")
                has_warned = True
                setbacks.failed(repr(exc))
                await trio.sleep_until(coarse_deadline(ENGINE_TIMEOUT))
            else:
                setbacks.succeeded()

    # --- memory and processes -------------------------------------------------------------------

    async def _follow_containers(self) -> None:
        """Cap the cgroups of new containers, and wait for more."""
        if self._gauges.find_cgroups(container for _, container in self._worker.running()):
            await self._cap.apply()
            self._new_container.set()  # it may show a limit that is much nearer than the host's
        await trio.sleep(_NEWS_PAUSE)
        await self.task_news.take()

    async def _look_at_kernel(self) -> None:
        """Look once, and wait until the next look is due."""
        watches = self._observe(self._gauges.levels(), on_disk=False)
        for watch in watches:
            if watch.needs_holdings(trio.current_time()):
                self._measure_in_kernel(watch)
            if await self._relieve(watch):
                return  # the other levels are out of date
        self._report_memory_use(watches)
        await self._new_container.wait_until(_next_look(watches))
        self._new_container.clear()

    def _measure_in_kernel(self, watch: SupplyWatch) -> None:
        supply = watch.level.supply
        running = self._worker.running()
        holdings = []
        for task, container in running:
            amount = self._gauges.held(container, supply, watch.level.place)
            if amount is None:
                continue
            is_new = 0 <= self._clock() - container.started_at < JUST_STARTED
            holding = Holding(
                task.task_id,
                amount,
                reserved=task.spec.reservations.memory_bytes if supply is Supply.MEMORY else 0,
                # Only a disk can stay full, so only there do databases rank above other data.
                rank=DataRank.FILES if has_data(task, container) else DataRank.NONE,
                fresh=amount if is_new else 0,
            )
            holdings.append(holding)
        self._record(watch, holdings, running)

    def _report_memory_use(self, watches: Iterable[SupplyWatch]) -> None:
        levels = (watch.level for watch in watches if watch.level.supply is Supply.MEMORY)
        level = min(levels, key=lambda level: level.spare, default=None)
        running = {task.task_id: (task, container) for task, container in self._worker.running()}
        now = trio.current_time()
        if level is None or not self._memory_reporter.is_due(level, running.keys(), now):
            return
        groups = Counter[str]()
        for task, container in running.values():
            held = self._gauges.held(container, Supply.MEMORY)
            groups[task.main_task or task.task_id] += held or 0
        sizes = defaultdict[str, list[int]](list)
        for task_id in groups.keys() & running.keys():
            sizes[running[task_id][0].service_id].append(groups[task_id])
        if self._memory_reporter.record(level, set(running), sizes, now):
            self._on_change()

    def note_kill(self, task: Assignment) -> None:
        """Record that the kernel has killed a process of a task, unless its own limit did that."""
        watches = [watch for watch in self._watches.values() if watch.level.supply is Supply.MEMORY]
        if not watches:
            return
        watch = min(watches, key=lambda watch: watch.level.free)
        now = trio.current_time()
        record = self._records[Supply.MEMORY]
        ran_out = any(now - watch.ran_out_at < KILL_NOTICED_WITHIN for watch in watches)
        if ran_out and record.last_seen is not None:
            shortage = record.last_seen
        elif not task.spec.limits.memory_bytes:  # it went too fast to be seen
            self._measure_in_kernel(watch)
            shortage = self._describe(watch)
        else:
            return
        # If the kill has hit the task that held most, the figures after it name only bystanders.
        at, before = self._before_drop.get(_key(watch.level), (-math.inf, shortage))
        was_largest = any(holder.task_id == task.task_id for holder in before.holders[:1])
        if was_largest and now - at < KILL_NOTICED_WITHIN and shortage.culprit is None:
            shortage = before
        record.note_harm(Harm.KILLED, _holder(task), shortage, now)

    # --- disks ----------------------------------------------------------------------------------

    async def _look_at_disks(self) -> None:
        """Look once, and wait until the next look is due."""
        watches: list[SupplyWatch] = []
        with suppress(SwarmletError, trio.TooSlowError):  # an engine that is away is reported
            if self._engine_info is None:
                with trio.fail_after(ENGINE_TIMEOUT):
                    self._engine_info = await self._engine.info()
            levels = await self._in_thread(partial(task_files.disk_levels, self._engine_info))
            self._pulled_images.note_disk(is_low=any(level.is_low for level in levels))
            watches = self._observe(levels, on_disk=True)
            for watch in watches:
                if watch.needs_holdings(trio.current_time()):
                    running = self._worker.running()
                    self._record(watch, await self._measure_files(watch.level, running), running)
                if await self._relieve(watch):
                    return
        await trio.sleep_until(_next_look(watches))

    async def _measure_files(self, level: SupplyLevel, tasks: list[RunningTask]) -> list[Holding]:
        inspected = []
        with trio.fail_after(ENGINE_TIMEOUT):
            for task, container in tasks:
                with suppress(NotFound):  # it was removed meanwhile
                    details = await self._engine.inspect(container.id)
                    rank = data_rank(task, container, self._gauges.program(container))
                    keeps_files = _keeps_files(task, container)
                    inspected.append(TaskOnDisk(task.task_id, details, rank, keeps_files))
        measure = partial(task_files.measure_tasks, level, inspected, self._clock())
        return await self._in_thread(partial(run_paced, measure))

    async def _clear_leftovers(self, watch: SupplyWatch) -> bool:
        """Delete the large containers of ended tasks; return whether there were any."""
        level = watch.level
        ended = [pair for pair in self._worker.ended() if not _keeps_files(*pair)]
        known = self._small_leftovers[level.supply]
        if not (unknown := [pair for pair in ended if pair[0].task_id not in known]):
            return False
        sizes = await self._leftover_sizes(level, unknown)
        self._small_leftovers[level.supply] = {task.task_id for task, _ in ended}
        # A small one is worth more for its log, which may say why its task has failed.
        large = [pair for pair in unknown if sizes[pair[0].task_id] >= level.margin / 2]
        for task, container in large:
            holder = replace(_holder(task), amount=sizes[task.task_id])
            shortage = replace(self._describe(watch), culprit=holder)
            await self._clear(holder, container, shortage)
        return bool(large)

    async def _leftover_sizes(self, level: SupplyLevel, ended: list[RunningTask]) -> dict[str, int]:
        sizes = defaultdict[str, int](int)
        for holding in await self._measure_files(level, ended):
            sizes[holding.task_id] = holding.amount - holding.lasting
        if level.supply is Supply.DISK:  # some engines do not name the folder of such a container
            with trio.move_on_after(ENGINE_TIMEOUT), suppress(SwarmletError):
                by_engine = await self._engine.container_sizes()
                for task, container in ended:
                    sizes[task.task_id] = max(sizes[task.task_id], by_engine.get(container.id, 0))
        return sizes

    async def _clear(self, task: SupplyHolder, container: Container, shortage: Shortage) -> None:
        log.warning("container-cleared", task=task.task_id, short_of=shortage.supply.value)
        self._records[shortage.supply].note_harm(Harm.CLEARED, task, shortage, trio.current_time())
        worker = self._worker
        worker.discard_container(task.task_id)
        await _wait_for(lambda: container.id not in _ids((*worker.running(), *worker.ended())))

    async def _in_thread(self, call: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(
            call, abandon_on_cancel=True, limiter=self._disk_thread
        )

    # --- all supplies ---------------------------------------------------------------------------

    def _observe(self, levels: Iterable[SupplyLevel], *, on_disk: bool) -> list[SupplyWatch]:
        """Take in the levels of the disks, or those of the kernel. Returns their watches."""
        seen = {}
        running = {task.task_id for task, _ in self._worker.running()}
        for level in levels:
            key = _key(level)
            seen[key] = self._watches.get(key) or SupplyWatch(level)
            seen[key].observe(level, trio.current_time())
            seen[key].note_running(running)
        others = {key: w for key, w in self._watches.items() if key[0].is_on_disk != on_disk}
        self._watches = others | seen
        for watch in seen.values():
            self._note_if_short(watch)
        short = {supply for (supply, _), watch in self._watches.items() if watch.is_short}
        if short != set(self.short_of):
            self.short_of = tuple(sorted(short))
            self._on_change()
        return list(seen.values())

    def _record(
        self, watch: SupplyWatch, holdings: Sequence[Holding], tasks: Iterable[RunningTask]
    ) -> None:
        key = _key(watch.level)
        if watch.largest_has_dropped(holdings):
            self._before_drop[key] = trio.current_time(), self._describe(watch)
        self._names[key] = {task.task_id: _holder(task) for task, _ in tasks}
        watch.record(holdings, trio.current_time())
        self._note_if_short(watch)

    def _note_if_short(self, watch: SupplyWatch) -> None:
        if watch.is_short:
            supply = watch.level.supply
            goes_on = supply in self.short_of
            self._records[supply].note_short(self._describe(watch), goes_on=goes_on)

    def _describe(self, watch: SupplyWatch) -> Shortage:
        return describe(watch, self._names.get(_key(watch.level), {}), trio.current_time())

    async def _relieve(self, watch: SupplyWatch) -> bool:
        """Give up leftovers, or else end a task, if the rule says so; return whether it did."""
        if not (watch.is_short and self._may_end_tasks()):
            return False
        has_acted = watch.level.supply.is_on_disk and await self._clear_leftovers(watch)
        if not has_acted and (chosen := watch.task_to_end(trio.current_time())):
            for task, container in self._worker.running():
                if task.task_id == chosen.task_id:
                    has_acted = await self._end(watch, task, container, chosen)
        if has_acted:
            watch.note_relief()
        return has_acted

    async def _end(
        self, watch: SupplyWatch, task: Assignment, container: Container, held: Holding
    ) -> bool:
        """End a task, and wait for the effect. False if it is being ended already."""
        supply = watch.level.supply
        amount = held.amount
        worker = self._worker
        if not worker.note_forced_end(task.task_id, ForcedEnd(supply, amount)):
            return False
        if not self._gauges.kill(container):
            try:
                await self._engine.stop(container.id, grace=Seconds(0))
            except SwarmletError:
                worker.note_forced_end(task.task_id, None)
                raise
        log.warning("runaway-task-ended", task=task.task_id, short_of=supply.value, held=amount)
        holder = replace(_holder(task), amount=amount)
        shortage = replace(self._describe(watch), culprit=holder)
        self._records[supply].note_harm(Harm.ENDED, holder, shortage, trio.current_time())
        if not supply.is_on_disk:
            await _wait_for(lambda: (self._gauges.held(container, supply) or 0) < amount / 4)
        elif amount - held.lasting >= watch.level.margin / 4:
            await self._clear(holder, container, shortage)
        else:  # its container has little, or is kept
            await _wait_for(lambda: container.id not in _ids(worker.running()))
        return True


def _key(level: SupplyLevel) -> _WatchKey:
    return level.supply, level.place


def _next_look(watches: Iterable[SupplyWatch]) -> float:
    now = trio.current_time()
    delay = min((watch.seconds_to_next_look(now) for watch in watches), default=math.inf)
    return max(coarse_deadline(min(delay, SLOWEST_LOOK)), now + QUICKEST_LOOK)


async def _wait_for(condition: Callable[[], bool]) -> None:
    with trio.move_on_after(RELIEF_TIMEOUT):
        while not condition():  # noqa: ASYNC110 - the kernel has no event for it
            await trio.sleep(QUICKEST_LOOK)


def _ids(tasks: Iterable[RunningTask]) -> set[str]:
    return {container.id for _, container in tasks}


def _holder(task: Assignment) -> SupplyHolder:
    number = slot_number(task.slot, job=task.job)
    name = f"{task.service_name}.{number}" if number else task.service_name
    return SupplyHolder(task_id=task.task_id, name=name, service=task.service_name)


def _keeps_files(task: Assignment, container: Container) -> bool:
    """Whether a task's container may hold data, and so is never deleted to make room.

    Its anonymous volumes would go with it, and Compose's users rely on the files in a container.
    """
    return AS_COMPOSE_LABEL in task.service_labels or not container.no_anonymous_volumes
