"""Sampling and reporting of a node's resource usage."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from swarmlet.agent.core.counters import UsageCounters
from swarmlet.agent.usage import (
    MAX_AGE,
    ContainerProcess,
    RunningTask,
    UsageCollector,
    delay_until_next_step,
)
from swarmlet.engine.core.convert import Container
from swarmlet.errors import EngineUnavailable
from swarmlet.model.dashboard import PAST_SAMPLES, ResourceUsage, TaskUsage
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import TaskSpec
from swarmlet.rpc.core.messages import Assignment, UsageRequest
from swarmlet.runtime.clock import SECOND, Instant, Nanos

from tests.fakes.kernel import FakeKernel

START = Instant(1_800_000_000 * SECOND)


def running(task_id: str, service_id: str, pid: int, began: int = 0) -> RunningTask:
    assignment = Assignment(
        task_id=task_id,
        service_id=service_id,
        service_name=service_id,
        slot=1,
        node_id="n1",
        spec=TaskSpec(),
        desired=TaskState.RUNNING,
        state=TaskState.RUNNING,
    )
    container = Container(
        id=task_id * 32, task_id=task_id, state="running", pid=pid, started_at=Instant(began)
    )
    return assignment, container


class Bench:
    """A usage collector with a fake kernel, clock and engine."""

    def __init__(self, root: Path) -> None:
        self.kernel = FakeKernel(root)
        self.tasks: list[RunningTask] = []
        self.stats_of: dict[str, Any] = {}
        self.asked: list[str] = []
        self.collector = self.collector_of(lambda: self.tasks)

    def collector_of(self, running: Callable[[], list[RunningTask]]) -> UsageCollector:
        async def read(
            processes: Mapping[str, ContainerProcess],
        ) -> tuple[UsageCounters, dict[str, UsageCounters]]:
            return self.kernel.counters.read(processes)

        return UsageCollector("n1", running, self, clock=self.now, reader=read)

    def now(self) -> Instant:
        return Instant(START + round((self.kernel.now - 100) * SECOND))

    async def stats(self, container: str) -> Any:
        self.asked.append(container)
        if container not in self.stats_of:
            raise EngineUnavailable("it is away")
        return self.stats_of[container]

    async def sample(self, after: float = 0) -> None:
        """Advance the clock by ``after`` seconds and take a sample."""
        self.kernel.now += after
        await self.collector.collect()


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


async def test_usage_of_tasks_is_added_up_by_service(bench):
    bench.tasks = [running("t1", "s1", 1), running("t2", "s1", 2), running("t3", "s2", 3)]
    for cpu in (1, 3):
        for task, container in bench.tasks:
            bench.kernel.container(container.id, container.pid, cpu=cpu, memory=10)
            assert task.slot
        bench.kernel.host(cpu=cpu * 4)
        await bench.sample(after=2)
    with bench.collector.subscribe() as next_usage:
        now = (await next_usage()).now
    task_usage = ResourceUsage(cpu=SECOND, memory=10)
    assert now.at == bench.now()
    assert now.tasks == {"t1": task_usage, "t2": task_usage, "t3": task_usage}
    assert now.services == {"s1": task_usage + task_usage, "s2": task_usage}
    assert now.nodes == {"n1": ResourceUsage(cpu=4 * SECOND)}


async def test_subscriber_gets_the_history_first_and_then_new_samples(bench):
    """History samples are aligned to ten seconds, so that those of all nodes can be summed."""
    await bench.sample()
    for second in range(1, 31):
        bench.kernel.host(cpu=second)
        await bench.sample(after=1)
    with bench.collector.subscribe() as next_usage:
        first = await next_usage()
        assert [sample.at - START for sample in first.past] == [
            10 * SECOND,
            20 * SECOND,
            30 * SECOND,
        ]
        assert {sample.nodes["n1"].cpu for sample in first.past} == {SECOND}
        await bench.sample(after=2)
        assert (await next_usage()).past == ()
        await bench.sample(after=8)
        assert [sample.at - START for sample in (await next_usage()).past] == [40 * SECOND]


async def test_usage_history_is_bounded(bench):
    for _ in range(PAST_SAMPLES + 5):
        await bench.sample(after=10)
    with bench.collector.subscribe() as next_usage:
        assert len((await next_usage()).past) == PAST_SAMPLES


async def test_engine_stats_are_used_for_containers_without_a_visible_cgroup(bench):
    bench.tasks = [running("t1", "s1", 1), running("t2", "s1", 2)]
    bench.kernel.container("t2" * 32, 2, memory=3)
    usage = {"cpu_usage": {"total_usage": 7}}
    bench.stats_of["t1" * 32] = {"cpu_stats": usage, "memory_stats": {"usage": 9}}
    await bench.sample()
    assert bench.asked == ["t1" * 32]
    with bench.collector.subscribe() as next_usage:
        assert (await next_usage()).now.services == {"s1": ResourceUsage(memory=12)}


async def test_unavailable_engine_is_queried_once_per_sample(bench):
    bench.tasks = [running("t1", "s1", 1), running("t2", "s1", 2)]
    await bench.sample()
    assert len(bench.asked) == 1


async def test_usage_is_sampled_more_often_while_a_client_subscribes(
    bench, nursery, autojump_clock
):
    began = trio.current_time()
    sample_times: list[float] = []

    def note() -> list[RunningTask]:
        bench.kernel.now = 100 + trio.current_time() - began
        sample_times.append(trio.current_time() - began)
        return []

    bench.collector = bench.collector_of(note)
    nursery.start_soon(bench.collector.run)
    await trio.sleep(21)
    assert sample_times == pytest.approx([0, 10, 20])
    with bench.collector.subscribe():
        await trio.sleep(4)
    assert sample_times[3:] == pytest.approx([21, 22, 24])
    await trio.sleep(16)  # past the last fast sample
    assert sample_times[6:] == pytest.approx([26, 30, 40])
    assert autojump_clock.autojump_threshold == 0


@pytest.mark.parametrize(
    ("now", "minimum", "expected"), [(0, 0, 10), (9.9, 0, 10.1), (4, 0, 6), (4, 7, 16)]
)
def test_samples_are_aligned_to_multiples_of_the_step(now, minimum, expected):
    moment = Instant(START + round(now * SECOND))
    waited = delay_until_next_step(moment, Nanos(10 * SECOND), Nanos(round(minimum * SECOND)))
    assert waited == pytest.approx(expected)


async def test_collector_survives_unparsable_kernel_files(bench, nursery, autojump_clock):
    bench.kernel.write("proc/stat", "nothing\n")
    nursery.start_soon(bench.collector.run)
    await trio.sleep(11)
    bench.kernel.host()
    with trio.fail_after(30), bench.collector.subscribe() as next_usage:
        await next_usage()


async def test_usage_sampling_that_keeps_failing_is_reported_until_it_works_again(
    bench, nursery, autojump_clock
):
    bench.kernel.write("proc/stat", "nothing\n")
    nursery.start_soon(bench.collector.run)
    await trio.sleep(60)
    assert "lack its figures" in bench.collector.setbacks.lasting
    bench.kernel.host()
    await trio.sleep(20)
    assert bench.collector.setbacks.lasting == ""


async def test_totals_are_of_the_newest_task_of_a_slot(bench):
    """Two tasks share a name during a replacement, but a metric has one value."""
    bench.tasks = [running("t1", "web", 1, began=9), running("t2", "web", 2, began=3)]
    for cpu, (_, container) in enumerate(bench.tasks, start=1):
        bench.kernel.container(container.id, container.pid, cpu=cpu)
    totals = await bench.collector.totals()
    assert {name: counted.cpu for name, counted in totals.items()} == {"web.1": SECOND}


async def test_usage_sent_to_the_leader_omits_just_started_tasks_and_outdated_samples(
    bench, mock_clock
):
    bench.tasks = [running("t1", "s1", 1), running("t2", "s2", 2)]
    for cpu, new in ((0, []), (5, [running("t3", "s1", 3)])):
        bench.tasks += new
        for _, container in bench.tasks:
            bench.kernel.container(container.id, container.pid, cpu=cpu, memory=10)
        await bench.sample(after=10)
    request = UsageRequest(seq=1, services=("s1",), history_of="s1")
    used = TaskUsage(SECOND // 2, 10, 1)
    assert bench.collector.answer(request).tasks == {"t1": used}
    mock_clock.jump(MAX_AGE)
    assert bench.collector.answer(request).tasks == {}
    assert bench.collector.answer(request).history == {bench.now(): used}


@pytest.mark.parametrize("unified", [True, False])
async def test_an_oom_kill_has_the_time_of_its_sample_or_else_of_the_start_of_its_task(
    tmp_path, unified
):
    bench = Bench(tmp_path)
    bench.kernel.unified = unified
    bench.tasks = [running("t1", "web", 17, began=5)]
    bench.kernel.container("t1" * 32, 17, kills=1)
    await bench.sample()
    assert bench.collector.memory_kills == {"t1": 5}
    bench.tasks.append(running("t2", "web", 18, began=7))
    bench.kernel.container("t1" * 32, 17, kills=2)
    bench.kernel.container("t2" * 32, 18, kills=1)
    await bench.sample(10)
    killed_at = bench.now()
    await bench.sample(10)
    assert bench.collector.memory_kills == {"t1": killed_at, "t2": 7}
    del bench.tasks[0]
    await bench.sample(10)
    assert bench.collector.memory_kills == {"t2": 7}
