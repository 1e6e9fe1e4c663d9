"""The leader's autoscaler, with load reported by agents and by Prometheus."""

from contextlib import asynccontextmanager
from unittest import mock

import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.control.volumes import operations
from swarmlet.features import prometheus
from swarmlet.features.autoscaling.leader import Autoscaler
from swarmlet.manager.loops import feed_changes
from swarmlet.model.dashboard import TaskUsage
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.prometheus import QueryFailed
from swarmlet.model.traffic import TaskTraffic
from swarmlet.model.volumes.records import OperationKind, VolumeGroup, VolumeOperation
from swarmlet.rpc.core.messages import TrafficReport, UsageRequest, UsageResponse
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import (
    FORMAT,
    DeleteService,
    PutNetwork,
    PutService,
    ReportTasks,
    TaskReport,
)

from tests.fakes.nodes import leader_context
from tests.fakes.placement import policy
from tests.fakes.rehearsal import rehearse
from tests.fakes.scaling import autoscaled
from tests.fakes.world import a_network, a_service
from tests.unit.manager.rig import NOW, Rig, now


class Scene(Rig):
    def __init__(self):
        super().__init__()
        self.traffic = self.dispatcher.traffic
        context = leader_context(
            replica=self.replica,
            committer=self.committer,
            usage=self.dispatcher.usage,
            traffic=self.traffic,
            now=now,
        )
        self.autoscaler = Autoscaler(context, None)
        self.requests = []
        self.usage = {}

    @property
    def service(self):
        return self.replica.view.service("s1")

    async def answer(self, agent):
        while True:
            if isinstance(request := await agent.channel.receive(), UsageRequest):
                self.requests.append(request)
                past = {NOW - age * SECOND: TaskUsage(3 * SECOND, 1024, 1) for age in (10, 7200)}
                await agent.send(UsageResponse(seq=request.seq, tasks=self.usage, history=past))

    def report(self, tasks=(), waiting=()):
        self.traffic.record(
            self.replica.view, "w1", dict(tasks), dict(waiting), trio.current_time()
        )


@asynccontextmanager
async def leading(replicas, level=FORMAT, reads=FORMAT, **labels):
    scene = Scene()
    await scene.init_cluster()
    await scene.node("w1")
    await scene.proposer.adopt_format(level)
    service = replace(autoscaled(replicas, warmup="0s", **labels), id="s1")
    await scene.proposer.propose(
        PutNetwork(network=a_network()), PutService(service=service, expect=0)
    )
    for slot in range(1, replicas + 1):
        await scene.task(f"t{slot}", "w1", slot=slot)
        report = TaskReport(f"t{slot}", TaskStatus(state=TaskState.RUNNING, at=NOW))
        await scene.proposer.propose(ReportTasks(node_id="w1", reports=(report,)))
    async with scene.running() as nursery:
        scene.worker = await scene.agent(nursery, reads=reads)
        nursery.start_soon(scene.answer, scene.worker)
        nursery.start_soon(scene.autoscaler.run)
        nursery.start_soon(feed_changes, scene.replica, [scene.autoscaler])
        await trio.sleep(1)
        yield scene


async def test_a_service_scales_up_by_reported_cpu_and_the_event_gives_the_reason(autojump_clock):
    async with leading(1, cpu="50%") as scene:
        scene.usage = {"t1": TaskUsage(cpu=SECOND)}
        await trio.sleep(10)
        event = scene.replica.event_log.page().events[-1].attributes
        assert event["message"] == "scaled 1 -> 2: cpu 100% per task (target 50%)"
        assert event["replicas.new"] == "2"
        assert [s.value for s in scene.autoscaler.metrics()] == [1, 20, 0, 2]


async def test_a_steady_service_is_not_rewritten_and_a_removed_one_is_not_polled(autojump_clock):
    async with leading(1, cpu="100%") as scene:
        scene.usage = {"t1": TaskUsage(cpu=SECOND)}
        before = scene.service
        await trio.sleep(60)
        assert scene.service is before
        await scene.proposer.propose(DeleteService(id="s1"))
        await trio.sleep(60)
        assert len(scene.requests) == 6


async def test_an_old_worker_is_not_polled_for_usage_and_its_tasks_are_kept(autojump_clock):
    async with leading(2, reads=5, cpu="50%", down_window="0s") as scene:
        await trio.sleep(60)
        assert (scene.requests, scene.service.spec.replicas) == ([], 2)
        assert scene.service.scaling.problem == "cpu: some tasks have no figures"


async def test_an_idle_service_sleeps_and_a_waiting_client_wakes_it_at_once(autojump_clock):
    async with leading(1, min=0, max=1, idle="15s") as scene:
        scene.report({"t1": TaskTraffic()})
        await trio.sleep(10)
        assert scene.service.spec.replicas == 1
        await trio.sleep(10)
        assert scene.service.scaling.message == "1 -> 0: idle for 15s"
        scene.report(waiting={"s1": "192.0.2.1"})
        await trio.testing.wait_all_tasks_blocked()
        assert scene.service.scaling.message == "0 -> 1: a client at 192.0.2.1 waits"


async def test_a_service_with_an_affinity_wakes_its_partner_at_once(autojump_clock):
    async with leading(0, min=0, max=1) as scene:
        for replicas in (0, 1):
            app = a_service(f"a{replicas}", replicas=replicas, labels=policy(affinity="name-web"))
            await scene.proposer.propose(PutService(service=app, expect=0))
            await trio.testing.wait_all_tasks_blocked()
            assert scene.service.spec.replicas == replicas
        assert scene.service.scaling.message == "0 -> 1: service name-a1 has an affinity with it"


async def test_an_affinity_and_a_backup_keep_an_idle_service_awake(autojump_clock):
    async with leading(1, min=0, max=1, idle="5s") as scene:
        scene.report({"t1": TaskTraffic()})

        async def reason_after(*commands):
            await scene.proposer.propose(*commands)
            await trio.sleep(10)
            return (await scene.autoscaler.report("s1", None)).notes[0]

        app = a_service("app", labels=policy(affinity="name-web"))
        assert "name-app has an affinity" in await reason_after(PutService(service=app, expect=0))
        backup = VolumeOperation(kind=OperationKind.BACKUP, target="w1", names=("data",))
        begin = operations.write(
            VolumeGroup(names=("data",), owners=(("s1", 1),), operation=backup)
        )
        assert "data is being backed up" in await reason_after(begin, DeleteService(id="app"))
        assert scene.service.scaling is None
        end = operations.write(replace(scene.replica.view.volumes.get("data"), operation=None))
        assert "idle for 5s" in await reason_after(end)


async def test_a_worker_of_an_older_version_prevents_scaling_to_zero(autojump_clock):
    async with leading(0, reads=5, min=0, max=1) as scene:
        await trio.sleep(10)
        assert scene.service.spec.replicas == 1


async def test_a_service_is_not_scaled_to_zero_while_a_node_could_not_wake_it(autojump_clock):
    async with leading(0, min=0, max=1) as scene:
        await scene.worker.send(TrafficReport(cannot_wake=True))
        await trio.sleep(40)
        assert scene.service.spec.replicas == 1
        assert "node w1 cannot wake it" in scene.service.scaling.problem
        await scene.worker.send(TrafficReport())
        await trio.sleep(40)
        assert scene.service.scaling.problem == ""


async def test_no_service_is_woken_before_all_managers_are_upgraded(autojump_clock):
    async with leading(0, level=5, min=0, max=1) as scene:
        scene.report(waiting={"s1": "192.0.2.1"})
        await trio.sleep(30)
        assert scene.service.spec.replicas == 0
        await scene.proposer.adopt_format(FORMAT)
        await trio.sleep(10)
        assert scene.service.spec.replicas == 1


async def test_other_metrics_work_while_prometheus_hangs(autojump_clock, monkeypatch):
    async def hang(*_):
        await trio.sleep(prometheus.QUERY_TIMEOUT)
        raise QueryFailed("no answer")

    monkeypatch.setattr(prometheus, "query", hang)
    async with leading(1, query="up", rate=10, interval="1s", down_window="0s") as scene:
        scene.report({"t1": TaskTraffic(rate=30)})
        await trio.sleep(10)
        scene.report({"t1": TaskTraffic(rate=0)})
        await trio.sleep(30)
        assert (scene.service.spec.replicas, scene.service.scaling.problem) == (
            3,
            "query: no answer",
        )


async def test_a_dry_run_uses_the_past_hour_of_a_service_without_scaling_labels(autojump_clock):
    async with leading(1, max=None) as scene:
        report = await scene.autoscaler.report("s1", autoscaled(cpu="1").spec)
        assert [(m.metric, m.peak) for m in report.metrics] == [("cpu", "3"), ("memory", "1KiB")]
        assert [(step.before, step.replicas) for step in report.steps] == [(1, 3)]
        assert scene.service.spec.replicas == 1


async def test_a_dry_run_uses_the_connections_counted_while_autoscaling_is_paused(autojump_clock):
    async with leading(1, connections=1, paused="true") as scene:
        trial = autoscaled(connections=4).spec
        assert "--scale-paused" in (await scene.autoscaler.report("s1", trial)).notes[0]
        scene.report({"t1": TaskTraffic(open=12)})
        await trio.sleep(10)
        [step] = (await scene.autoscaler.report("s1", trial)).steps
        assert (step.replicas, scene.service.spec.replicas) == (3, 1)


async def test_a_rehearsal_does_not_ask_the_real_clusters_prometheus(autojump_clock, monkeypatch):
    monkeypatch.setattr(prometheus, "query", mock.AsyncMock(return_value=1.0))
    async with leading(1, query="up", interval="1s") as scene:
        await scene.proposer.propose(rehearse(scene.replica.view))
        monkeypatch.setattr(prometheus, "_get", asked := mock.AsyncMock())
        monkeypatch.setattr(prometheus, "query", asked)
        await trio.sleep(30)
        await scene.autoscaler.report("s1", scene.service.spec)
        assert "rehearsal" in scene.service.scaling.problem
    asked.assert_not_called()
