"""The problems for the faults of nodes, and for tasks that hang."""

import pytest
from swarmlet.control.notifications.tracker import REPORT_AFTER, ProblemTracker
from swarmlet.control.problems import measured
from swarmlet.model.node_faults import Fault, NodeFault, present_faults
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.problems import Severity
from swarmlet.model.specs import Placement, PortConfig, RestartPolicy, UpdateConfig
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats

from tests.fakes.world import World, a_job, a_network, a_node, a_service
from tests.unit.control.problems.test_listing import problems

ON_A = Placement(constraints=("node.id==a",))


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("a"), a_node("b"))
    world.fates["slow:1"] = TaskState.PREPARING
    return world


def fault_of(world, node_id, fault, reason="nft: syntax error"):
    return measured.fault_problem(world.store.node(node_id), *present_faults({fault: reason}))


def waiting(world, service_id="web"):
    return next(task for task in world.wanted(service_id) if not task.serves)


@pytest.mark.parametrize("fault", Fault)
def test_the_problem_for_each_node_fault_has_the_node_the_cause_and_advice(world, fault):
    problem = fault_of(world, "a", fault, "a {cause}")
    assert "host-a" in problem.title
    assert problem.reason == "a {cause}"
    assert problem.advice
    assert "{" not in problem.advice


def test_a_fault_that_only_a_newer_node_knows_is_listed(world):
    fault = NodeFault(name="novel", title="{} {is} odd", reason="why", advice="ask {}")
    problem = measured.fault_problem(world.store.node("a"), fault)
    assert (problem.title, problem.advice) == ("host-a {is} odd", "ask host-a")


def test_refused_network_rules_are_listed_as_the_cause_of_a_task_that_waits_for_them(world):
    world.service(a_service(image="slow:1", replicas=1, placement=ON_A))
    world.run()
    world.report(waiting(world).id, TaskState.PREPARING, err="the network is not ready")
    own, other = (fault_of(world, node_id, Fault.RULES_REFUSED) for node_id in "ab")
    outage, *_ = problems(world, own, other)
    assert (outage.reason, outage.caused_by) == ("the network is not ready", (own.id,))


def test_refused_network_rules_are_listed_as_the_cause_of_a_task_that_stays_down_after_a_boot(
    world,
):
    world.service(a_service(replicas=1, placement=ON_A))
    world.run()
    world.report(world.running()[0].id, TaskState.RUNNING, halted=True)
    world.pass_time(60)
    fault = fault_of(world, "a", Fault.RULES_REFUSED)
    assert problems(world, fault)[0].caused_by == (fault.id,)


def test_service_why_names_the_broken_nodes_that_its_tasks_or_its_clients_use(world):
    world.networks(a_network("ingress"))
    ports = (PortConfig(target_port=80, published_port=8000),)
    world.service(a_service("inner", placement=ON_A))
    world.service(a_service("outer", placement=ON_A, ports=ports))
    world.run()
    found = [fault_of(world, node_id, Fault.RULES_REFUSED) for node_id in "ab"]
    found.append(fault_of(world, "a", Fault.AUDIT_LOG))

    def notes(name):
        return list(measured.network_notes(world.store, world.found(name), found))

    [note] = notes("inner")
    assert note.startswith("node host-a cannot apply its network rules: nft: syntax error; on ")
    assert len(notes("outer")) == 2


@pytest.mark.parametrize(("level", "is_stored"), [(formats.V0_4, False), (formats.V0_5, True)])
def test_a_fault_is_stored_only_if_all_managers_can_read_it(world, monkeypatch, level, is_stored):
    found, tracker = problems(world, fault_of(world, "a", Fault.DNS_SERVER)), ProblemTracker()
    monkeypatch.setattr(type(world.store), "format", property(lambda _: level), raising=False)
    commands = [tracker.decide(world.store, found, world.now, s) for s in (0, 30, REPORT_AFTER)]
    assert any(commands) == is_stored


def start_slow_update(world, order):
    config = UpdateConfig(order=order, parallelism=1)
    world.service(a_service(replicas=2, update=config))
    world.run()
    world.update(a_service(image="slow:1", replicas=2, update=config))
    world.run()


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
def test_a_task_that_hangs_in_an_update_without_a_cause_is_listed_after_five_minutes(world, order):
    start_slow_update(world, order)
    world.pass_time(290)
    assert problems(world) == []
    world.pass_time(20)
    [problem] = problems(world)
    assert problem.title.endswith("does not start")
    assert problem.reason.startswith("it is still preparing on host-")
    assert problem.severity is Severity.WARNING  # the old task still serves
    world.fates.clear()
    world.finish()
    assert problems(world) == []


def test_a_task_that_hangs_in_an_update_is_listed_with_the_cause_that_its_node_gives(world):
    start_slow_update(world, "start-first")
    world.report(waiting(world).id, TaskState.PREPARING, err="no bridge")
    assert [problem.reason for problem in problems(world)] == ["no bridge"]


def test_a_task_that_hangs_beside_running_replicas_is_listed(world):
    world.service(a_service(replicas=2))
    world.run()
    world.fates["app:1"] = TaskState.PREPARING
    world.update(a_service(replicas=3))
    world.run()
    assert problems(world) == []
    world.pass_time(310)
    [problem] = problems(world)
    assert (problem.reason, problem.severity) == ("a task is still preparing", Severity.DEGRADED)


@pytest.mark.parametrize("state", [TaskState.ASSIGNED, TaskState.PREPARING, TaskState.STARTING])
def test_a_job_whose_task_never_runs_is_listed_as_a_problem(world, state):
    world.fates["app:1"] = state
    world.service(a_job())
    world.run()
    world.pass_time(290)
    assert problems(world) == []
    world.pass_time(400)
    [problem] = problems(world)
    assert problem.kind == "job-failed"
    assert problem.reason.startswith(f"it is still {state.api_name}")


def test_a_task_that_waits_for_its_restart_delay_is_not_reported_as_hanging(world):
    world.service(a_job(restart=RestartPolicy(condition="on-failure", delay=7200 * SECOND)))
    world.run()
    world.report(world.running()[0].id, TaskState.FAILED, err="exit 1")
    world.run()
    world.pass_time(3600)
    assert not any("does not start" in problem.title for problem in problems(world))


def test_a_task_that_does_not_stop_is_listed_unless_its_node_is_down(world):
    world.service(a_service(replicas=2, placement=ON_A))
    world.run()
    world.pass_time(3600)
    world.update(a_service(replicas=1, placement=ON_A))
    world.settle()
    world.pass_time(600)
    assert problems(world) == []
    world.pass_time(600)
    [problem] = problems(world)
    assert (problem.title, problem.severity) == ("name-web.2 does not stop", Severity.WARNING)
    world.node_state("a", NodeState.DOWN)
    assert not any("does not stop" in problem.title for problem in problems(world))
