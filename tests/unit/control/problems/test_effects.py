"""Which failures of applications are listed as problems, and which harmless states are not."""

import pytest
from msgspec.structs import replace
from swarmlet.control.problems import measured
from swarmlet.model.https.reports import NodeProxyReport, ProxyState, RouteReport
from swarmlet.model.https.requests import RequestCounts, RouteLoad
from swarmlet.model.listeners import HostListeners, Listener
from swarmlet.model.objects import NodeState, StoredImage, TaskState
from swarmlet.model.problems import Severity, UnlimitedLog
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleCursor
from swarmlet.model.specs import Availability, Placement, PortConfig, RestartPolicy, Role
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import DeleteNode, PutImage, UpdateSchedule

from tests.fakes.placement import with_volume
from tests.fakes.world import World, a_job, a_network, a_node, a_service
from tests.unit.control.problems.test_listing import problems

PORTS = (PortConfig(target_port=80, published_port=8000, publish_mode="host"),)
DOWN = "name-web is down: 0 of 1 tasks serve"
MIB, HOUR = 1 << 20, 3600


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("a"), a_node("b"))
    return world


def titles(world):
    return [problem.title for problem in problems(world)]


def start(world, **spec):
    world.service(a_service(**{"replicas": 1} | spec))
    world.run()
    return world.running()[0]


@pytest.mark.parametrize(
    ("restart", "ports", "seconds", "is_down"),
    [
        (RestartPolicy(condition="any"), (), 5, True),
        (RestartPolicy(condition="any", max_attempts=0), PORTS, 5, True),
        (RestartPolicy(condition="on-failure"), PORTS, 5, True),
        (RestartPolicy(condition="none"), PORTS, 5, True),
        (RestartPolicy(condition="on-failure"), (), 48 * HOUR, True),
        (RestartPolicy(condition="on-failure"), (), 600, False),
        (RestartPolicy(condition="none"), (), 48 * HOUR, False),
    ],
)
def test_exit_code_0_is_an_outage_unless_the_service_looks_like_a_one_off_task(
    world, restart, ports, seconds, is_down
):
    task = start(world, restart=restart, ports=ports)
    world.pass_time(seconds)
    world.report(task.id, TaskState.COMPLETE)
    world.run()
    assert titles(world) == [DOWN] * is_down


def test_a_service_that_has_used_up_its_restarts_with_exit_code_0_is_down(world):
    world.fates["app:1"] = TaskState.COMPLETE
    world.service(a_service(replicas=1, restart=RestartPolicy(max_attempts=1)))
    for _ in range(3):
        world.run()
        world.pass_time(400)
    assert "does not start it again" in problems(world)[0].reason


@pytest.mark.parametrize(("ports", "listed"), [(PORTS, ["name-web.1 keeps crashing"]), ((), [])])
def test_repeated_exits_with_0_are_crashes_only_if_the_service_has_ports(world, ports, listed):
    start(world, ports=ports)
    for _ in range(3):
        world.pass_time(300)
        world.report(world.running()[0].id, TaskState.COMPLETE)
        world.run()
        world.pass_time(6)
        world.run()
    assert titles(world) == listed


@pytest.mark.parametrize("state", [TaskState.RUNNING, TaskState.STARTING])
def test_a_task_that_does_not_listen_is_a_problem_after_half_a_minute(world, state):
    world.fates["app:1"] = state
    world.service(a_service(replicas=1))
    world.run()
    world.pass_time(100)
    world.report(world.wanted()[0].id, state, unready="it does not listen at port 80")
    world.pass_time(29)
    assert titles(world) == []
    world.pass_time(1)
    (problem,) = problems(world)
    assert (problem.title, problem.reason) == (DOWN, "it does not listen at port 80")


@pytest.mark.parametrize(
    ("listens", "is_listed"), [((), True), ((9,), True), ((80,), False), (None, False)]
)
def test_a_published_port_at_which_no_task_ever_listens_is_an_outage(world, listens, is_listed):
    world.report(start(world, ports=PORTS).id, TaskState.RUNNING, listens=listens)
    assert titles(world) == []
    world.pass_time(30)
    assert titles(world) == ["name-web refuses its clients"] * is_listed


def test_one_unready_task_of_three_degrades_its_service(world):
    world.report(start(world, replicas=3).id, TaskState.RUNNING, unready="HTTP 503")
    world.pass_time(30)
    assert titles(world) == ["name-web serves with only 2 of 3 tasks"]


def test_an_update_that_has_stopped_the_only_task_is_an_outage(world):
    start(world)
    world.fates["app:2"] = TaskState.STARTING
    world.update(a_service(replicas=1, image="app:2"))
    world.run()
    world.pass_time(30)
    assert titles(world) == [DOWN]


def test_a_reason_has_neither_dockers_prefix_nor_control_characters(world):
    task = start(world)
    world.report(task.id, TaskState.FAILED, err="task: non-zero exit (1): \x1b[31mno file\0")
    world.run()
    assert problems(world)[0].reason.strip() == "non-zero exit (1): no file"


def test_an_oom_kill_is_listed_for_a_quarter_of_an_hour(world):
    kills = {start(world).id: world.now, "gone": world.now}
    (problem,) = measured.memory_problems(world.store, kills, world.now)
    assert problem.title == "processes of name-web are killed for lack of memory"
    assert not list(measured.memory_problems(world.store, kills, world.now + 900 * SECOND))
    world.node_state(world.running()[0].node_id, NodeState.DOWN)
    world.run()
    assert not list(measured.memory_problems(world.store, kills, world.now))


@pytest.mark.parametrize(
    ("host", "node", "ports", "reason"),
    [
        ("a", {}, PORTS, ""),
        ("a", {"availability": Availability.PAUSE}, PORTS, ""),
        ("a", {"state": NodeState.DOWN}, (), "its nodes are down or drained: host-a"),
        ("a", {"availability": Availability.DRAIN}, (), "its nodes are down or drained: host-a"),
        ("x", {}, PORTS, "no node meets its constraints"),
        ("x", {}, (), ""),
    ],
)
def test_a_global_service_that_runs_nowhere_is_down(world, host, node, ports, reason):
    placement = Placement(constraints=(f"node.id=={host}",))
    world.service(a_service(replicas=None, placement=placement, ports=ports))
    world.run()
    world.nodes(a_node("a", **node))
    world.run()
    found = [(p.reason, p.severity) for p in problems(world) if p.service]
    assert found == [(reason, Severity.OUTAGE)] * bool(reason)


def test_a_drain_that_its_budget_holds_is_listed_after_ten_minutes(world):
    task = start(world, replicas=2, labels={"swarmlet.min-available": "2"})
    world.nodes(*(a_node(name, availability=Availability.DRAIN) for name in "ab"))
    world.run()
    assert world.task(task.id).serves
    world.pass_time(599)
    assert "work-waiting" not in [problem.kind for problem in problems(world)]
    world.pass_time(1)
    assert "swarmlet service override name-web" in problems(world)[-1].reason


def run(state, began, ended=None, times=1):
    """A run that began and ended this many seconds ago."""
    return state, began, ended, times


DONE, OPEN = RunState.COMPLETE, RunState.RUNNING
SKIPPED, STOPPED, MISSED = RunState.SKIPPED, RunState.STOPPED, RunState.MISSED


@pytest.mark.parametrize(
    ("runs", "command"),
    [
        ([run(OPEN, 40), run(SKIPPED, 30, times=3)], "stop"),
        ([run(OPEN, 30), run(SKIPPED, 20, times=2)], ""),
        ([run(OPEN, 25 * HOUR), run(SKIPPED, HOUR)], "stop"),
        ([run(OPEN, 5 * HOUR)], ""),
        ([run(OPEN, -24 * HOUR), run(SKIPPED, -25 * HOUR, times=9)], "stop"),
        ([run(OPEN, -24 * HOUR)], ""),
        ([run(DONE, 26 * HOUR, 26 * HOUR - 60), run(OPEN, 2 * HOUR)], "stop"),
        ([run(DONE, 26 * HOUR, 24 * HOUR), run(OPEN, 2 * HOUR)], ""),
        ([run(DONE, 600, 300), run(OPEN, 290), run(SKIPPED, 230, times=4)], ""),
        ([run(DONE, 29 * HOUR, 3 * HOUR), run(DONE, 9000, 8990), run(OPEN, 2 * HOUR)], "stop"),
        ([run(DONE, 29 * HOUR, 3 * HOUR), run(MISSED, 5 * HOUR), run(OPEN, 2 * HOUR)], "stop"),
        ([run(MISSED, 29 * HOUR), run(DONE, 9 * HOUR, 3 * HOUR), run(OPEN, 2 * HOUR)], ""),
        ([run(DONE, 600, 10), run(SKIPPED, 500, times=9)], ""),
        (
            [run(STOPPED, 90, 60), run(STOPPED, 60, 30), run(STOPPED, 30, 5), run(OPEN, 5)],
            "history",
        ),
        ([run(DONE, 90, 60), run(STOPPED, 30, 5)], ""),
        ([run(DONE, 900, 800), run(MISSED, 5)], "run"),
        ([run(MISSED, 5), run(OPEN, 5)], ""),
        ([run(MISSED, 50), run(DONE, 40, 30)], ""),
    ],
)
@pytest.mark.parametrize("schedule", ["@daily UTC", ""], ids=["active", "suspended"])
def test_a_scheduled_job_whose_runs_hang_or_are_missed_is_a_problem(world, runs, command, schedule):
    world.service(a_job(labels={"swarmlet.schedule": "@daily"}))
    world.pass_time(30 * HOUR)
    records = tuple(
        JobRun(
            number=number,
            state=state,
            due_at=world.now - began * SECOND,
            started_at=world.now - began * SECOND,
            ended_at=world.now - ended * SECOND if ended else 0,
            times=times,
        )
        for number, (state, began, ended, times) in enumerate(runs, 1)
    )
    cursor = ScheduleCursor(schedule=schedule)
    world.ok(UpdateSchedule(service_id="web", expect=0, cursor=cursor, runs=records))
    expected = [f"swarmlet job {command} name-web"] if command and schedule else []
    assert [problem.advice for problem in problems(world)] == expected


def judge(started, finished, errors, old=None):
    load = RouteLoad(counts=RequestCounts(started=started, finished=finished, errors=errors))
    return measured.request_problem(a_service(), {"shop.test/": load}, old)


@pytest.mark.parametrize(
    ("counts", "severity"),
    [
        ((30, 30, 30), Severity.OUTAGE),
        ((2, 2, 2), Severity.OUTAGE),
        ((30, 0, 0), Severity.OUTAGE),
        ((100, 100, 6), Severity.DEGRADED),
        ((100, 100, 5), None),
        ((1, 1, 1), None),
        ((8, 8, 1), None),
        ((20, 20, 3), None),
        ((3, 0, 0), None),
        ((500, 480, 0), None),
    ],
)
def test_the_severity_of_a_failing_route_depends_on_its_error_rate_and_count(counts, severity):
    assert getattr(judge(*counts), "severity", None) is severity


def test_only_requests_that_succeed_end_the_problem_of_a_route():
    old = judge(30, 30, 30)
    assert judge(0, 0, 0, old) == old
    assert judge(100, 100, 4, old)
    assert judge(100, 100, 2, old) is None


@pytest.mark.parametrize(
    ("size", "age", "is_listed"), [(40, 60, True), (20, 1, False), (900, 90 * 24 * HOUR, False)]
)
def test_an_unlimited_log_is_listed_if_it_would_soon_fill_the_disk(world, size, age, is_listed):
    log = UnlimitedLog(
        task_id=start(world).id, size=size * MIB, age=age * SECOND, free=20_000 * MIB
    )
    assert bool(list(measured.log_problems(world.store, a_node("a"), [log], ()))) is is_listed


@pytest.mark.parametrize(
    ("managers", "voting", "kinds"),
    [
        *((count, count, []) for count in (1, 2, 3)),
        (2, 1, ["quorum-lost"]),
        (3, 2, ["quorum-at-risk"]),
        (3, 1, ["quorum-lost"]),
        (4, 3, ["quorum-at-risk"]),
        (5, 4, []),
        (5, 3, ["quorum-at-risk"]),
    ],
)
def test_the_quorum_is_a_problem_only_if_a_manager_is_missing(world, managers, voting, kinds):
    voters = [f"m{number}" for number in range(managers)]
    world.nodes(*(a_node(name, role=Role.MANAGER) for name in voters))
    found = measured.quorum_problems(world.store, voters, voters[:voting])
    assert [problem.kind for problem in found] == kinds


@pytest.mark.parametrize(("replicas", "is_listed"), [(50, False), (58, True)])
def test_a_network_that_is_nearly_full_is_listed(world, replicas, is_listed):
    world.networks(a_network(subnet="10.9.0.0/26"))
    start(world, replicas=replicas, networks=("id-net",))
    assert titles(world) == ["network net is running out of addresses"] * is_listed


def test_a_volume_with_other_options_is_listed_while_its_task_runs(world):
    world.service(a_service(replicas=1))
    world.fates["app:1"] = TaskState.STARTING
    world.run()
    (task,) = world.store.tasks()
    world.report(task.id, TaskState.RUNNING, err="volume data already exists with other options")
    assert titles(world) == ["name-web runs with another volume than it asks for"]


@pytest.mark.parametrize(
    ("labels", "port", "is_listed"),
    [({}, 8000, True), ({}, 8001, False), ({"swarmlet.publish.override": "true"}, 8000, False)],
)
def test_a_published_port_that_a_host_program_uses_is_listed_unless_overridden(
    world, labels, port, is_listed
):
    world.networks(a_network("ingress"))
    start(world, ports=(PortConfig(target_port=80, published_port=8000),), labels=labels)
    host = HostListeners("a", "10.0.0.1", [Listener("tcp", port, "nginx")])
    assert bool(measured.port_problem(world.found("web"), [host])) is is_listed


def test_an_image_is_listed_if_its_only_layer_is_damaged_or_its_only_node_is_down(world):
    digest = "sha256:" + "a" * 64
    image = StoredImage(id=f"app@{digest}", blobs={digest: 1}, holders=("b",))
    world.ok(PutImage(image=image))
    world.service(a_service(replicas=0, image=image.id))
    for lost, count in ((digest, 1), ("another", 0)):
        found = measured.image_problems(world.store, a_node("b"), frozenset({lost}))
        assert len(list(found)) == count
    assert titles(world) == []
    world.node_state("b", NodeState.DOWN)
    node, lost = problems(world)
    assert (lost.title, lost.caused_by) == ("new tasks of name-web may find no image", (node.id,))


@pytest.mark.parametrize(
    ("ready", "faults", "title"),
    [
        (1, (), None),
        (1, ("a fault",), "u is served only in part"),
        (0, ("a fault",), "u is not served"),
    ],
)
def test_each_fault_of_a_route_is_listed(world, ready, faults, title):
    start(world)
    place = {"url": "u", "host": "h", "path": "/", "service": "name-web", "service_id": "web"}
    route = RouteReport(**place, port=1, serving_nodes=("a",), ready_tasks=ready, problems=faults)
    problem = measured.route_problem(world.store, world.found("web"), [route])
    assert (problem and problem.title) == title


@pytest.mark.parametrize(
    ("admits_nobody", "severity"), [(True, Severity.OUTAGE), (False, Severity.DEGRADED)]
)
def test_a_route_with_ready_tasks_is_down_only_if_it_admits_nobody(world, admits_nobody, severity):
    start(world)
    place = {"url": "u", "host": "h", "path": "/", "service": "name-web", "service_id": "web"}
    route = RouteReport(**place, port=1, serving_nodes=("a",), ready_tasks=1, problems=("words",))
    route = replace(route, admits_nobody=admits_nobody)
    assert measured.route_problem(world.store, world.found("web"), [route]).severity is severity


def test_a_running_proxy_is_listed_for_a_problem_but_not_for_a_hint():
    closed = NodeProxyReport(
        "a", ProxyState.RUNNING, problem="443/tcp is refused", advice="open it"
    )
    assert measured.proxy_problem(a_node("a"), closed).advice == "open it"
    assert not measured.proxy_problem(a_node("a"), NodeProxyReport("a", closed.state, hint="maybe"))


@pytest.mark.parametrize(("before", "listed"), [("bad:1", [DOWN]), ("app:1", [])])
def test_an_outage_stays_listed_while_the_update_that_should_end_it_starts(world, before, listed):
    world.fates |= {"bad:1": TaskState.FAILED, "slow:1": TaskState.STARTING}
    world.service(with_volume(a_service(replicas=1)))
    world.run()
    for image in (before, "slow:1"):
        world.pass_time(40)
        world.update(with_volume(a_service(replicas=1, image=image)))
        world.run()
    assert [title for title in titles(world) if "paused" not in title] == listed


@pytest.mark.parametrize(("seconds", "severity"), [(2, Severity.OUTAGE), (60, Severity.DEGRADED)])
def test_the_moments_between_quick_crashes_do_not_end_an_outage(world, seconds, severity):
    start(world, restart=RestartPolicy(delay=0))
    for _ in range(3):
        world.pass_time(seconds)
        world.report(world.running()[0].id, TaskState.FAILED)
        world.run()
    assert [(p.title, p.severity) for p in problems(world)] == [
        ("name-web.1 keeps crashing", severity)
    ]


def test_a_service_scaled_up_from_0_replicas_is_no_problem_while_it_starts(world):
    start(world)
    world.update(a_service(replicas=1, image="app:2"))
    world.run()
    for replicas in (0, 1):
        world.pass_time(600)
        world.fates["app:2"] = TaskState.STARTING
        world.update(a_service(replicas=replicas, image="app:2"))
        world.run()
        assert titles(world) == []


def test_an_outage_begins_with_the_first_of_its_crashes(world):
    start(world, restart=RestartPolicy(delay=0))
    world.pass_time(HOUR)
    began = world.now
    for fate in (TaskState.RUNNING, TaskState.STARTING):
        world.fates["app:1"] = fate
        world.report(world.running()[0].id, TaskState.FAILED)
        world.run()
        world.pass_time(10)
    assert [(p.title, (p.since - began) // SECOND) for p in problems(world)] == [(DOWN, 0)]


def test_an_outage_keeps_its_start_time_when_the_node_of_the_last_task_is_removed(world):
    for node in ("a", "b"):
        placement = Placement(constraints=(f"node.id=={node}",))
        (world.update if node == "b" else world.service)(a_service(replicas=1, placement=placement))
        world.run()
        world.pass_time(HOUR)
    began = world.now
    world.node_state("b", NodeState.DOWN)
    world.run()
    world.ok(DeleteNode(id="b", expect=world.store.node("b").version))
    world.run()
    world.pass_time(60)
    assert [(p.title, (p.since - began) // SECOND) for p in problems(world)] == [(DOWN, 0)]
