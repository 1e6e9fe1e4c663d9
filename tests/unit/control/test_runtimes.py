"""A task runs only where its runtime is."""

import pytest
from msgspec.structs import replace
from swarmlet.control import admission
from swarmlet.control.service_notes import service_notes
from swarmlet.errors import FailedPrecondition
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.model.objects import Node, Plugin, Service, TaskState
from swarmlet.model.specs import Role
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.fakes.deployers import shop_spec, shop_world
from tests.fakes.world import World, a_job, a_node, a_service
from tests.unit.control.access.test_confinement import write
from tests.unit.control.volumes.cluster import deployed


def node_with(node_id: str, *runtimes: str) -> Node:
    node, plugins = a_node(node_id), tuple(Plugin("Runtime", name) for name in runtimes)
    return replace(node, description=replace(node.description, plugins=plugins, network_version=1))


def under(runtime: str, service: Service) -> Service:
    template = service.spec.task_template
    container = replace(template.container, labels={"swarmlet.runtime": runtime})
    spec = replace(service.spec, task_template=replace(template, container_spec=container))
    return replace(service, spec=spec)


def lose_runtimes(world: World, node_id: str) -> None:
    change = NodeChange(id=node_id, description=node_with(node_id).description)
    world.ok(ChangeNodes(changes=(change,)))


@pytest.fixture
def world():
    world = World()
    world.nodes(node_with("older"), node_with("plain", "runc"), node_with("safe", "runc", "runsc"))
    return world


@pytest.mark.parametrize(
    "service", [a_service(), a_service(replicas=None), a_job(at_a_time=3), a_job(total=None)]
)
def test_tasks_of_every_mode_go_only_to_nodes_with_their_runtime(world, service):
    world.service(under("runsc", service))
    world.settle()
    assert {task.node_id for task in world.wanted()} == {"safe"}
    assert ("runtime", "runsc is on host-safe") in service_notes(world.store, world.found())


@pytest.mark.parametrize("replicas", [3, None])
def test_a_sidecars_runtime_decides_the_nodes_of_its_group(world, replicas):
    world.service(a_service(replicas=replicas))
    world.service(under("runsc", a_service("side", labels={"swarmlet.sidecar.of": "name-web"})))
    world.run()
    assert {task.node_id for task in world.wanted() + world.wanted("side")} == {"safe"}
    assert world.running("side")


@pytest.mark.parametrize("runtime", ["kata", "stored by an older manager"])
def test_a_task_waits_for_a_runtime_that_no_node_has(world, runtime):
    world.service(under(runtime, a_service(replicas=1)))
    world.run()
    (task,) = world.wanted()
    assert task.status.err == "no suitable node (missing runtime on 3 nodes)"
    notes = dict(service_notes(world.store, world.found()))
    assert f"has the runtime {runtime} (they have runc, runsc)" in notes["runtime"]


def test_tasks_leave_a_node_that_lost_their_runtime(world):
    world.service(under("runsc", a_service(replicas=1)))
    world.run()
    world.nodes(node_with("new", "runsc"))
    lose_runtimes(world, "safe")
    world.run()
    assert [task.node_id for task in world.running()] == ["new"]


def test_a_node_that_went_back_to_an_older_release_is_not_told_to_start_its_task(world):
    world.service(under("runsc", a_service(replicas=1)))
    world.settle()
    (task,) = world.wanted()
    assert build_assignment(world.store, task).desired is TaskState.RUNNING
    lose_runtimes(world, "safe")
    assert build_assignment(world.store, task).desired is TaskState.SHUTDOWN


def test_an_update_to_a_mistyped_runtime_is_refused(world):
    world.service(a_service(replicas=None))
    world.run()
    with pytest.raises(FailedPrecondition, match="has the runtime rusnc"):
        admission.check(world.store, under("rusnc", world.found()).spec, world.found(), {})
    assert not admission.check(world.store, under("runsc", world.found()).spec, world.found(), {})


def test_a_missing_runtime_is_a_warning_for_a_new_service_unless_a_node_is_required_now(world):
    spec = under("kata", a_service()).spec
    (warning,) = admission.check(world.store, spec, None, {})
    assert "has the runtime kata" in warning
    with pytest.raises(FailedPrecondition, match="has the runtime kata"):
        admission.check(world.store, spec, None, {}, needs_node=True)


def test_an_update_to_a_runtime_that_the_node_of_its_volume_lacks_is_refused():
    world = deployed()
    world.nodes(node_with("safe", "runsc"))
    spec = under("runsc", world.found()).spec
    with pytest.raises(FailedPrecondition, match="lacks the runtime runsc"):
        admission.check(world.store, spec, world.found(), {})
    opted_out = replace(spec, labels={"swarmlet.volumes.policy": "none"})
    for free in (opted_out, under("runsc", a_service()).spec):
        assert not admission.check(world.store, free, world.found(), {})


def test_a_deployers_update_to_a_runtime_that_only_managers_have_is_refused():
    world = shop_world()
    world.nodes(replace(node_with("safe", "runsc"), role=Role.MANAGER))
    write(world, shop_spec())
    world.run()
    with pytest.raises(FailedPrecondition, match="has the runtime runsc"):
        admission.check(world.store, under("runsc", world.found()).spec, world.found(), {})


def test_a_runtime_is_refused_unless_every_node_with_a_replicas_volume_has_it():
    world = deployed("d{{.Task.Slot}}", replicas=3, volumes_policy="stay")
    spec = under("runsc", world.found()).spec
    world.nodes(node_with("n1", "runsc"), node_with("n2", "runsc"))
    with pytest.raises(FailedPrecondition, match="on host-n3, which lacks the runtime runsc"):
        admission.check(world.store, spec, world.found(), {})
    world.nodes(node_with("n3", "runsc"))
    assert not admission.check(world.store, spec, world.found(), {})
