"""``/swarmlet/board`` streams the whole cluster first, then its changes."""

import math
import re
from collections.abc import Callable
from typing import Any
from unittest import mock

import h11
import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.core import dashboard as api_board
from swarmlet.api.http.http1 import HttpLimits
from swarmlet.control.health import evaluate_health
from swarmlet.features.dashboard import feature as board
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.api.dashboard import ALL_PROBLEMS
from swarmlet.model.dashboard import Board, BoardEvent, BoardRows, ResourceUsage, UsageSample
from swarmlet.model.objects import NodeState, Service, Task, TaskState, TaskStatus
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.specs import (
    ContainerSpec,
    EndpointSpec,
    Global,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    Role,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import formats
from swarmlet.state.commands import (
    ChangeNodes,
    ChangeTasks,
    DeleteTasks,
    NodeChange,
    PutService,
    TaskChange,
)
from swarmlet.state.events import ClusterEvent
from swarmlet.state.store import Store

from tests.fakes.backend import FakeBackend
from tests.fakes.world import result_of
from tests.unit.api.http_client import Client, ask, connected
from tests.waiting import eventually

DIGEST = "@sha256:" + "a" * 64


def service(backend: FakeBackend, name: str = "web", **fields: Any) -> Service:
    """Create or update a service, and run its tasks."""
    template = fields.pop(
        "template", TaskSpec(container_spec=ContainerSpec(image="web:1" + DIGEST))
    )
    existing = backend.store.service_by_name(name)
    spec = ServiceSpec(name=name, task_template=template, **fields)
    new = replace(existing, spec=spec) if existing else Service(id=backend.new_id(), spec=spec)
    backend.apply(PutService(service=new, expect=new.version))
    backend.work()
    stored = backend.store.service_by_name(name)
    assert stored is not None
    return stored


def tasks(backend: FakeBackend, of: Service) -> list[Task]:
    return sorted(backend.store.tasks_of_service(of.id), key=lambda task: task.created_at)


def observe(backend: FakeBackend, task: Task, state: TaskState, err: str = "") -> None:
    status = TaskStatus(state=state, at=backend.now(), err=err)
    backend.apply(ChangeTasks(changes=(TaskChange(id=task.id, status=status),)))


class Dashboard:
    """A client that reads the board stream."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def line(self) -> Board:
        """The next line."""
        text = b""
        while not text.endswith(b"\n"):
            event = await self._client.event()
            assert isinstance(event, h11.Data), event
            text += bytes(event.data)
        return msgspec.json.decode(text, type=Board)

    async def until(self, wanted: Callable[[Board], object]) -> Board:
        """The next line that satisfies a predicate."""
        with trio.fail_after(60):
            while not wanted(line := await self.line()):
                pass
        return line


@pytest.fixture
async def dashboard(api):
    async with connected(api.http) as client:
        head = h11.Request(method="GET", target="/swarmlet/board", headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        answer = await client.event()
        assert isinstance(answer, h11.Response)
        assert answer.status_code == 200
        yield Dashboard(client)


async def test_the_first_line_of_the_board_has_the_whole_cluster(backend, api):
    limits = ResourceRequirements(limits=Resources(nano_cpus=5, memory_bytes=7))
    template = TaskSpec(container_spec=ContainerSpec(image="web:1" + DIGEST), resources=limits)
    ports = (
        PortConfig(target_port=80, published_port=8080),
        PortConfig(target_port=1, publish_mode="host"),
    )
    web = service(
        backend,
        template=template,
        labels={"com.docker.stack.namespace": "shop"},
        endpoint_spec=EndpointSpec(ports=ports),
    )
    backend.usage.samples = [UsageSample(at=Instant(1), services={web.id: ResourceUsage(cpu=3)})]
    backend.usage.present = UsageSample(at=Instant(2), tasks={"t": ResourceUsage(cpu=4)})
    async with connected(api.http) as client:
        head = h11.Request(method="GET", target="/swarmlet/board", headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await client.event()
        first = await Dashboard(client).line()
    assert first.whole
    assert first.cluster == "default"
    assert first.raft is not None
    assert first.raft.leader == backend.local_state().node_id
    [node], [row], [task] = first.rows.nodes, first.rows.services, first.rows.tasks
    assert (node.name, node.role, node.state, node.leader) == ("n1", "manager", "ready", True)
    assert (node.nano_cpus, node.memory, node.engine) == (2 * SECOND, 8 << 30, "20.10.24")
    assert (row.name, row.mode, row.wanted, row.image) == ("web", "replicated", 1, "web:1")
    assert (row.stack, row.version) == ("shop", web.version)
    assert row.ports == ("*:8080->80/tcp", "*:->1/tcp host")
    assert (task.service, task.node, task.slot) == (web.id, node.id, 1)
    assert (task.state, task.desired, task.current) == ("running", "running", True)
    assert (task.nano_cpus, task.memory, task.image) == (5, 7, "web:1")
    assert [network.name for network in first.rows.networks] == ["ingress"]
    assert [sample.services for sample in first.samples] == [{web.id: ResourceUsage(cpu=3)}, {}]
    assert first.samples[-1].tasks == {"t": ResourceUsage(cpu=4)}
    assert [event.text for event in first.events] == ["created"] * 3


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        (ServiceMode(replicated=Replicated(replicas=3)), ("replicated", 3)),
        (ServiceMode(global_=Global()), ("global", 2)),
        (
            ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1, total_completions=5)),
            ("replicated-job", 5),
        ),
    ],
)
async def test_a_service_row_shows_the_desired_task_count_of_its_mode(
    backend, dashboard, mode, expected, autojump_clock
):
    backend.add_node("n2")
    service(backend, mode=mode)
    seen = await dashboard.until(lambda line: line.rows.services)
    [row] = seen.rows.services
    assert (row.mode, row.wanted) == expected


async def test_a_service_row_has_its_ports_as_data_and_as_text(backend, dashboard, autojump_clock):
    port = PortConfig(target_port=80, published_port=8080, publish_mode="host")
    service(backend, endpoint_spec=EndpointSpec(ports=(port,)))
    [row] = (await dashboard.until(lambda line: line.rows.services)).rows.services
    assert [(port.published_port, port.target_port) for port in row.published] == [(8080, 80)]
    assert row.ports == ("*:8080->80/tcp host",)


async def test_a_failing_check_is_an_event_only_after_the_start(backend, dashboard, autojump_clock):
    web = service(backend)
    await dashboard.until(lambda line: line.rows.tasks)
    task = replace(
        tasks(backend, web)[0], id="new", status=TaskStatus(state=TaskState.READY, at=backend.now())
    )
    backend.store.put_task(task)
    for state, count in ((TaskState.STARTING, 0), (TaskState.RUNNING, 1)):
        status = TaskStatus(state=state, at=backend.now(), failed_check="health check failed")
        backend.apply(ChangeTasks(changes=(TaskChange(id=task.id, status=status),)))
        line = await dashboard.until(lambda line: line.rows.tasks)
        assert sum(event.bad for event in line.events) == count


async def test_later_lines_of_the_board_have_only_changed_rows(backend, dashboard, autojump_clock):
    web = service(backend, mode=ServiceMode(replicated=Replicated(replicas=3)))
    await dashboard.until(lambda line: line.rows.tasks)
    first = tasks(backend, web)[0]
    observe(backend, first, TaskState.FAILED, "task: non-zero exit (7)")
    line = await dashboard.until(lambda line: line.rows.tasks)
    assert [row.id for row in line.rows.tasks] == [first.id]
    assert line.rows == BoardRows(tasks=line.rows.tasks, services=line.rows.services)
    assert [row.health.running for row in line.rows.services] == [2]
    [event] = line.events
    assert (event.text, event.bad) == ("failed: non-zero exit (7)", True)
    assert re.fullmatch(r"web\.1\.\w{7}", event.name)
    backend.apply(DeleteTasks(ids=(first.id,)))
    gone = await dashboard.until(lambda line: line.gone.tasks)
    assert gone.gone.tasks == (first.id,)
    assert gone.rows.tasks == ()


async def test_the_dashboard_marks_tasks_as_outdated_when_their_service_changes(
    backend, dashboard, autojump_clock
):
    """The tasks themselves are unchanged: only their service's spec has changed."""
    web = service(backend)
    await dashboard.until(lambda line: line.rows.tasks)
    template = TaskSpec(container_spec=ContainerSpec(image="web:2"))
    spec = replace(web.spec, task_template=template)
    changed = replace(web, spec=spec, previous_spec=web.spec)
    backend.apply(PutService(service=changed, expect=web.version))
    line = await dashboard.until(lambda line: line.rows.services)
    [row], [task] = line.rows.services, line.rows.tasks
    assert (row.image, row.before) == ("web:2", "web:1")
    assert (task.image, task.current) == ("web:1", False)
    assert [event.text for event in line.events] == ["image web:1 → web:2"]


async def test_a_changing_scheduling_error_produces_only_one_event(
    backend, dashboard, autojump_clock
):
    """The error text changes whenever a node joins or leaves."""
    web = service(backend)
    [task] = tasks(backend, web)
    await dashboard.until(lambda line: line.rows.tasks)
    observe(backend, task, TaskState.RUNNING, "no suitable node (1 node)")
    assert len((await dashboard.until(lambda line: line.rows.tasks)).events) == 1
    observe(backend, task, TaskState.RUNNING, "no suitable node (2 nodes)")
    line = await dashboard.until(lambda line: line.rows.tasks)
    assert line.rows.tasks[0].error == "no suitable node (2 nodes)"
    assert line.events == ()


async def test_an_idle_board_still_sends_samples_and_staleness_warnings(
    backend, api, autojump_clock
):
    async with connected(api.http) as client:
        head = h11.Request(method="GET", target="/swarmlet/board", headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await client.event()
        dashboard = Dashboard(client)
        assert (await dashboard.line()).doubt == ""
        began = trio.current_time()
        backend.quorum = False
        second = await dashboard.line()
        assert trio.current_time() - began == pytest.approx(board.TICK, abs=0.5)
        assert len(second.samples) == 1
        assert "1 of 2 needed managers" in second.doubt
        backend.quorum = True
        backend.behind = "it lags"
        assert (await dashboard.line()).doubt == "it lags"
        backend.behind = ""
        assert (await dashboard.line()).doubt == ""


async def test_usage_samples_are_sent_during_constant_changes(
    backend, dashboard, nursery, autojump_clock
):
    async def change() -> None:
        while True:
            backend.add_node("n2")
            await trio.sleep(board.PACE / 4)

    await dashboard.line()
    nursery.start_soon(change)
    began = trio.current_time()
    await dashboard.until(lambda line: line.samples)
    assert trio.current_time() - began <= board.TICK + 2 * board.PACE


async def test_the_usage_subscription_ends_when_the_dashboard_disconnects(backend, api):
    async with connected(api.http) as client:
        head = h11.Request(method="GET", target="/swarmlet/board", headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await client.event()
        await Dashboard(client).line()
        assert backend.usage.watchers == 1
    assert backend.usage.watchers == 0


async def test_a_dashboard_that_stops_reading_is_disconnected(backend, api, autojump_clock):
    """Otherwise changes would be buffered for it without limit."""
    near, far = trio.testing.lockstep_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(api.http.serve_stream, far)
        await near.send_all(b"GET /swarmlet/board HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"200" in await near.receive_some(4096)
        began = trio.current_time()
        await eventually(lambda: backend.usage.watchers, patience=math.inf)
        await eventually(lambda: not backend.usage.watchers, patience=math.inf)
        assert trio.current_time() - began < HttpLimits().send_seconds + 5
        nursery.cancel_scope.cancel()


async def test_the_board_stream_ends_when_the_manager_is_demoted(
    backend, dashboard, autojump_clock
):
    await dashboard.line()
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    with pytest.raises((AssertionError, h11.RemoteProtocolError)):
        await dashboard.until(lambda line: False)


async def test_a_worker_refuses_the_board_route(backend, api):
    backend.become(replace(backend.local_state(), role=Role.WORKER))
    assert (await ask(api, "GET", "/swarmlet/board")).status == 503


@pytest.mark.parametrize(
    ("kind", "attributes", "text", "bad"),
    [
        ("node", {"state.old": "ready", "state.new": "down"}, "down", True),
        ("node", {"state.old": "down", "state.new": "ready"}, "ready", False),
        ("node", {"availability.new": "drain"}, "availability drain", False),
        ("node", {"leader.old": "false", "leader.new": "true"}, "leads", False),
        ("node", {"role.new": "manager"}, "is a manager", False),
        ("service", {"replicas.old": "3", "replicas.new": "5"}, "scaled from 3 to 5", False),
        ("service", {"updatestate.new": "updating"}, "update started", False),
        ("service", {"updatestate.new": "paused"}, "update paused", True),
        ("service", {"updatestate.new": "rollback_completed"}, "rollback completed", False),
        ("network", {}, "changed", False),
    ],
)
def test_cluster_events_are_described_in_plain_text(kind, attributes, text, bad):
    named = {"name": "x", **attributes}
    event = ClusterEvent(kind=kind, action="update", id="1", attributes=named, at=Instant(5))
    expected = BoardEvent(at=Instant(5), kind=kind, name="x", text=text, bad=bad)
    assert api_board.describe_event(event, Store()) == expected


def test_a_join_event_without_a_name_shows_the_current_node_name(backend):
    node = backend.add_node("w1")
    joined = ClusterEvent(
        kind="node", action="create", id=node.id, attributes={"name": ""}, at=Instant(5)
    )
    assert api_board.describe_event(joined, backend.store).name == "w1"
    assert api_board.describe_event(joined, Store()).name == node.id[:12]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("app:1@sha256:" + "a" * 64, "app:2@sha256:" + "b" * 64, "image app:1 → app:2"),
        ("app:1@sha256:" + "a" * 64, "app:1@sha256:" + "b" * 64, "image app:1@aaaaaaa → bbbbbbb"),
        ("app:1@sha256:" + "a" * 64, "app:1", "image app:1@aaaaaaa → no digest"),
    ],
)
def test_an_event_distinguishes_two_versions_of_an_image_with_the_same_name(old, new, expected):
    assert list(api_board._changes({"image.old": old, "image.new": new})) == [expected]


async def test_the_loss_of_a_node_causes_no_events_for_its_tasks(
    backend, dashboard, autojump_clock
):
    [task] = tasks(backend, service(backend))
    await dashboard.until(lambda line: line.rows.tasks)
    status = replace(backend.store.node(task.node_id).status, state=NodeState.DOWN)
    backend.apply(ChangeNodes(changes=(NodeChange(id=task.node_id, status=status),)))
    line = await dashboard.until(lambda line: line.rows.tasks)
    assert line.rows.tasks[0].error
    assert "task" not in {event.kind for event in line.events}


def test_the_row_of_a_service_names_the_secret_of_its_backups(backend):
    web = service(backend)
    health = result_of(evaluate_health(backend.store, web))
    saved = replace(web, spec=replace(web.spec, labels={"swarmlet.backup.secret": "restic"}))
    assert api_board.service_row(saved, health).backup_secret == "restic"


def test_the_row_of_a_sidecar_names_its_main_service(backend):
    web = service(backend)
    health = result_of(evaluate_health(backend.store, web))
    pool = replace(web, spec=replace(web.spec, name="pool", labels={"swarmlet.sidecar.of": "web"}))
    assert [api_board.service_row(row, health).main for row in (web, pool)] == ["", "web"]


@pytest.mark.parametrize(
    ("query", "count"),
    [
        ("problems=1", 1),
        ("problems=2", 2),
        ("problems=2&format=x", 2),
        (f"problems=2&format={ALL_PROBLEMS.format}", 3),
    ],
)
async def test_an_older_dashboard_gets_no_problem_kind_that_it_cannot_decode(
    backend, api, query, count
):
    kinds = (ProblemKind.DISK_FULL, ProblemKind.RESTART_NEEDED, ProblemKind.NETWORK_BROKEN)
    found = tuple(ClusterProblem.of(kind, "a", "") for kind in kinds)
    finder = backend.parts[ProblemFinder] = mock.Mock(ProblemFinder)
    finder.find.return_value = found
    finder.refresh.return_value = True
    async with connected(api.http) as client:
        target = f"/swarmlet/board?{query}&eager=1"
        head = h11.Request(method="GET", target=target, headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await client.event()
        assert (await Dashboard(client).line()).problems.found == found[:count]


def test_the_dashboard_asks_for_the_problems_of_the_newest_format():
    assert ALL_PROBLEMS.format == str(formats.NEWEST)


async def test_an_unchanged_state_is_not_searched_for_problems_with_each_line(
    backend, api, autojump_clock
):
    finder = backend.parts[ProblemFinder] = mock.Mock(ProblemFinder)
    finder.find.return_value = ()
    finder.refresh.return_value = True
    async with connected(api.http) as client:
        target = "/swarmlet/board?problems=2"
        head = h11.Request(method="GET", target=target, headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await client.event()
        dashboard = Dashboard(client)
        for _ in range(20):
            await dashboard.line()
        assert 5 <= finder.find.call_count <= 10

        finder.find.return_value = (ClusterProblem.of(ProblemKind.DISK_FULL, "a", ""),)
        service(backend)
        line = await dashboard.until(lambda line: line.rows.services)
        assert line.problems.found == finder.find.return_value


async def test_after_an_eager_line_the_history_of_usage_comes_without_the_rows(
    backend, api, autojump_clock
):
    service(backend)
    past = [UsageSample(at=Instant(1))]
    with mock.patch.object(type(backend.usage), "history", return_value=past):
        async with connected(api.http) as client:
            target = "/swarmlet/board?eager=1"
            head = h11.Request(method="GET", target=target, headers=[("Host", "x")])
            await client.send(head, h11.EndOfMessage())
            await client.event()
            dashboard = Dashboard(client)
            lines = [await dashboard.line() for _ in range(3)]
    assert [len(line.rows.services) for line in lines] == [1, 0, 0]
    assert [len(line.samples) for line in lines] == [0, 2, 1]
