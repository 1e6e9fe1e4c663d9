"""Which ports a task inherits, and what the managers do about a task that does not serve."""

import pytest
from msgspec.structs import replace
from swarmlet.control import health, serving
from swarmlet.control.forwarding import task_record
from swarmlet.control.placement.rebalancer import is_unsettled
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.model import service_labels
from swarmlet.model.objects import ContainerStatus, TaskState
from swarmlet.model.serving import COMMAND, EXPOSE, HTTP, TIMEOUT
from swarmlet.model.specs import PortConfig, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import DeleteService

from tests.fakes.routes import routed, routing_world
from tests.fakes.world import World, a_job, a_network, a_node, a_service, result_of
from tests.unit.stack.stacks import stack_of


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("n0"))
    world.fates["slow"] = TaskState.STARTING
    return world


def report(world, task, state=TaskState.RUNNING, **fields):
    world.report(task.id, state, **fields)


def inherited(world) -> dict[int, tuple[int, ...]]:
    tasks = sorted(world.wanted(), key=lambda task: task.spec_version)
    return {t.slot: build_assignment(world.store, t).serving.inherited for t in tasks}


def with_container_labels(spec, labels):
    container = replace(spec.task_template.container, labels=labels)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def test_after_a_rollback_a_task_inherits_the_ports_of_the_restored_version(world):
    world.service(a_service(replicas=1))
    world.run()
    report(world, world.wanted()[0], listens=(80,))
    world.update(a_service(replicas=1, image="app:2"))
    world.finish()
    assert inherited(world) == {1: (80,)}
    report(world, world.wanted()[0], listens=(80, 9000))
    world.roll_back()
    world.settle()
    assert inherited(world) == {1: (80,)}
    world.ok(DeleteService(id="web"))
    assert not world.store.listened


def test_a_task_must_listen_at_the_new_target_of_a_published_port(world):
    def publishing(target, image):
        port = PortConfig(target_port=target, published_port=8080, publish_mode="ingress")
        return a_service(replicas=1, image=image, ports=(port,))

    world.networks(a_network("ingress"))
    world.service(old := publishing(80, "app:1"))
    world.run()
    report(world, world.wanted()[0], listens=(80,))
    world.update(new := publishing(8000, "slow"))
    world.run()
    assert 8000 in inherited(world)[1]
    (warning,) = serving.warnings(world.store, new.spec, old.spec)
    assert "listens on 80 and on 8000" in warning


def test_a_task_inherits_the_ports_of_its_slot_or_in_a_new_slot_of_all_tasks(world):
    world.service(a_service(replicas=2))
    world.run()
    for task in world.wanted():
        report(world, task, listens=(80,) if task.slot == 1 else ())
    world.update(a_service(replicas=3, image="slow", update=UpdateConfig(parallelism=0)))
    world.run()
    assert inherited(world) == {1: (80,), 2: (), 3: (80,)}


def rule_of_last(world):
    task = max(world.wanted(), key=lambda task: task.id)
    return build_assignment(world.store, task).serving


@pytest.mark.parametrize(
    ("order", "target", "has_stand_in"),
    [("start-first", 80, True), ("start-first", 90, False), ("stop-first", 80, False)],
)
def test_an_old_task_covers_for_a_new_one_only_if_it_listens_at_the_published_port(
    world, order, target, has_stand_in
):
    def publishing(target, image):
        port = PortConfig(target_port=target, published_port=8080, publish_mode="ingress")
        update = UpdateConfig(parallelism=1, order=order)
        return a_service(replicas=1, image=image, ports=(port,), update=update)

    world.networks(a_network("ingress"))
    world.service(publishing(80, "app:1"))
    world.run()
    report(world, world.wanted()[0], listens=(80,))
    world.update(publishing(target, "slow"))
    world.run()
    assert rule_of_last(world).has_stand_in is has_stand_in


def test_the_second_replica_of_a_new_service_may_stand_by_and_gets_no_clients():
    world = routing_world()
    world.fates["app:1"] = TaskState.STARTING
    service = routed("web", "shop.test")
    world.service(replace(service, spec=service.spec.with_replicas(2)))
    world.run()
    active, standby = world.wanted()
    assert not rule_of_last(world).standby_ports
    summary = serving.listener_summary(world.store, "web")
    world.pass_time(20)
    report(world, active, listens=(8080,))
    assert serving.listener_summary(world.store, "web") != summary
    rule = rule_of_last(world)
    assert (rule.standby_ports, rule.standby_after) == ((8080,), 50 * SECOND)
    report(world, standby, listens=(), stands_by=True)
    assert result_of(health.evaluate_health(world.store, world.found())).converged
    assert not task_record(world.store, world.task(standby.id)).serving
    (note,) = serving.standby_notes(world.store, world.found())
    assert ".2 counts as a standby" in note


@pytest.mark.parametrize(("second", "standby_ports"), [((), (80,)), ((80,), ())])
def test_in_an_update_a_task_may_stand_by_only_if_the_service_had_a_standby(
    world, second, standby_ports
):
    world.service(a_service(replicas=2))
    world.run()
    first, other = world.wanted()
    report(world, other, listens=())
    report(world, first, listens=(80,))
    report(world, other, listens=second)
    world.update(a_service(replicas=2, image="slow"))
    world.run()
    report(world, other, listens=(80,))  # it takes over
    assert rule_of_last(world).standby_ports == standby_ports
    world.ok(DeleteService(id="web"))
    assert not world.store.exclusive_ports


def test_an_update_whose_task_never_opens_its_port_fails_with_advice(world):
    update = UpdateConfig(parallelism=1, order="start-first")
    world.service(a_service(replicas=1, update=update))
    world.run()
    world.update(a_service(replicas=1, image="slow", update=update))
    world.run()
    new = max(world.wanted(), key=lambda task: task.id)
    report(world, new, TaskState.STARTING, unready="it does not listen at port 80")
    reason = world.finish().reason
    assert "use stop-first" in reason
    assert "swarmlet.ready.listen=false" in reason


@pytest.mark.parametrize(("replicas", "left"), [(2, [2, 3]), (1, [2])])
def test_scaling_down_removes_a_task_that_does_not_serve_first(world, replicas, left):
    world.service(a_service(replicas=3))
    world.run()
    report(world, world.wanted()[0], unready="readiness check failed")
    world.service(a_service(replicas=replicas))
    world.run()
    assert [task.slot for task in world.wanted()] == left


def test_the_tasks_of_a_job_need_not_listen_anywhere(world):
    world.service(a_job("web"))
    world.settle()
    assert build_assignment(world.store, world.wanted()[0]).serving is None


@pytest.mark.parametrize(("labels", "seconds"), [({}, 300), ({TIMEOUT.name: "1h"}, 3600)])
def test_a_changing_unready_message_does_not_postpone_the_timeout_of_an_update(
    world, labels, seconds
):
    world.service(a_service(replicas=1))
    world.run()
    world.update(a_service(replicas=1, image="slow", labels=labels))
    world.run()
    began = world.now
    while world.found().is_updating and world.now - began < 2 * seconds * SECOND:
        report(world, world.wanted()[0], TaskState.STARTING, unready=f"at {world.now}")
        world.settle()
        world.pass_time(10)
    assert (world.now - began) // SECOND == seconds + 10
    assert "it did not serve in time: at " in world.found().update_status.message


@pytest.mark.parametrize(("pid", "fails"), [(0, False), (7, True)])
def test_an_explicit_ready_timeout_also_limits_the_wait_for_the_health_check(world, pid, fails):
    world.service(a_service(replicas=1))
    world.run()
    world.update(a_service(replicas=1, image="slow", labels={TIMEOUT.name: "10s"}))
    world.run()
    report(world, world.wanted()[0], TaskState.STARTING, container=ContainerStatus("c", pid))
    for _ in range(3):
        world.pass_time(10)
        world.settle()
    assert world.found().is_paused is fails


@pytest.mark.parametrize("recovers", [True, False])
def test_an_update_waits_for_a_new_task_that_stops_serving(world, recovers):
    update = UpdateConfig(parallelism=1, delay=10 * SECOND)
    world.service(a_service(replicas=2, update=update))
    world.run()
    world.update(a_service(replicas=2, image="app:2", update=update))
    world.run()
    (new,) = (task for task in world.wanted() if task.spec.container.image == "app:2")
    report(world, new, unready="it is busy")
    world.pass_time(60)
    world.run()
    assert [task.spec.container.image for task in world.wanted() if task.serves] == ["app:1"]
    assert world.found().update_status.message.endswith(f"task {new.id}: it is busy")
    if recovers:
        report(world, new)
    assert world.finish().state is (UpdateState.COMPLETED if recovers else UpdateState.PAUSED)


def test_an_unready_task_keeps_running_without_traffic_and_its_service_is_unsettled():
    world = routing_world()
    world.service(routed("web", "shop.test"))
    world.run()
    task = world.wanted()[0]
    report(world, task, listens=(8080,))
    assert task_record(world.store, world.task(task.id)).listens == (8080,)
    report(world, task, listens=(8080,), unready="it is busy")
    world.run()
    state = result_of(health.evaluate_health(world.store, world.found()))
    assert (state.converged, state.counts.running, state.others) == (False, 2, {"unready": 1})
    assert state.main_reason.message == "it is busy"
    assert not task_record(world.store, world.task(task.id)).serving
    assert is_unsettled(world.store, world.found())
    assert world.task(task.id).is_active


def test_a_readiness_check_warns_of_older_nodes(world):
    node = a_node("n1")
    world.nodes(replace(node, description=replace(node.description, checks_readiness=True)))
    spec = a_service().spec
    assert not list(serving.warnings(world.store, spec))
    (warning,) = serving.warnings(world.store, with_container_labels(spec, {COMMAND.name: "true"}))
    assert "n0" in warning
    assert "n1" not in warning


@pytest.mark.parametrize(
    ("labels", "problem"),
    [
        ({HTTP.name: "/ready"}, "write 8080/ready"),
        ({HTTP.name: "80/ready", COMMAND.name: "true"}, "one readiness check"),
    ],
)
def test_a_check_that_cannot_run_is_refused(labels, problem):
    ((_, reason),) = service_labels.problems(with_container_labels(a_service().spec, labels))
    assert problem in reason


@pytest.mark.parametrize(
    "text", ["ready", "0/ready", "70000/", "/a b", "/\r\nHost: x", "http://x/"]
)
def test_a_malformed_path_is_refused(text):
    assert HTTP.problem({HTTP.name: text})


@pytest.mark.parametrize(
    ("ports", "label", "warns"),
    [
        ("[80, 53/udp, 90-91]", "80,90-91", False),
        ("[53/udp]", None, False),
        ("[1-999]", None, True),
    ],
)
def test_expose_of_a_stack_file_declares_its_tcp_ports(ports, label, warns):
    stack = stack_of(f"services:\n  web: {{image: x, expose: {ports}}}\n")
    assert (stack.services[0]["Labels"].get(EXPOSE.name), bool(stack.warnings)) == (label, warns)
