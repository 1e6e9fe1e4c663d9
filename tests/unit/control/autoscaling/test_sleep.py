"""The tasks of a service that falls asleep, wakes, or is updated while it sleeps."""

import pytest
from msgspec.structs import replace
from swarmlet.api.core.dashboard import service_row
from swarmlet.control import reboots
from swarmlet.control.autoscaling.edits import edited_spec, keep_replicas
from swarmlet.control.autoscaling.sleepers import data_nodes
from swarmlet.control.health import evaluate_health
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources.services import service_state
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.reboots import PROGRESS, Reboot
from swarmlet.model.specs import Availability
from swarmlet.model.update_states import UpdateState

from tests.fakes.placement import START_FIRST, PlacementWorld, policy, with_volume
from tests.fakes.scaling import autoscaled, rescale, scale_labels
from tests.fakes.world import World, a_network, a_node, a_service, result_of


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("a"))
    world.networks(a_network())
    world.service(autoscaled(0, min=0, max=1))
    return world


def deploy(world, **container):
    service = world.found()
    template = service.spec.task_template
    template = replace(template, container_spec=replace(template.container, **container))
    spec = replace(service.spec, task_template=template).with_replicas(1)
    world.update(replace(service, spec=keep_replicas(service.spec, spec)))
    world.settle()
    return list(world.store.active_tasks("web"))


def test_only_a_new_version_wakes_a_sleeping_service_and_is_monitored_as_an_update(world):
    assert deploy(world) == []
    (task,) = deploy(world, image="broken")
    world.report(task.id, TaskState.FAILED)
    world.settle()
    assert world.found().update_status.state is UpdateState.PAUSED


@pytest.mark.parametrize(("minimum", "word"), [(0, "asleep"), (1, "")])
def test_the_dashboard_distinguishes_a_sleeping_service_from_a_stopped_one(world, minimum, word):
    world.service(autoscaled(0, min=minimum, rate=5))
    row = service_row(world.found(), result_of(evaluate_health(world.store, world.found())))
    assert row.health.converged
    assert service_state(ClusterModel(), row).text == word


def test_a_waking_service_waits_for_its_last_task_to_stop(world):
    world.service(autoscaled(1, min=0, max=1))
    world.run()
    for replicas in (0, 1):
        world.service(autoscaled(replicas, min=0, max=1))
        world.settle()
    assert [task.desired for task in world.store.active_tasks("web")] == [TaskState.READY]
    world.run()
    assert len(world.running()) == 1


@pytest.mark.parametrize(
    ("labels", "replicas"),
    [({"min": 0, "max": 2}, 2), ({"min": 0, "rate": 5}, 1), ({"min": 1, "rate": 5}, 0)],
)
def test_removing_autoscaling_wakes_a_sleeping_service_but_not_a_stopped_one(labels, replicas):
    service = autoscaled(0, **labels)
    requested = replace(service.spec, labels={"swarmlet.scale.current": "0"})
    assert edited_spec(service, requested, 0)[0].replicas == replicas


def test_a_waking_start_first_service_does_not_wait_for_its_last_task():
    world = sleeping_world(update=START_FIRST)
    for replicas in (1, 0, 1):
        world.run()
        rescale(world, replicas)
        world.settle()
    assert [task.desired for task in world.wanted()] == [TaskState.RUNNING]


def sleeping_world(nodes=1, adapt=lambda service: service, labels=None, **options):
    world, labels = PlacementWorld(nodes), scale_labels(min=0, max=1) | (labels or {})
    world.networks(a_network())
    world.service(
        adapt(a_service(replicas=0, labels=labels, networks=(a_network().id,), **options))
    )
    return world


@pytest.mark.parametrize(("minimum", "running"), [(1, (1, 2)), (3, (0, 4))])
def test_a_waking_service_preempts_replicas_that_autoscaling_added_to_another(minimum, running):
    world = sleeping_world(cpus=4)
    labels = scale_labels(min=minimum, max=9, cpu="50%")
    world.deploy("api", replicas=4, cpus=2, labels=labels)
    rescale(world, 1)
    world.run()
    assert (len(world.running()), len(world.running("api"))) == running


def test_only_the_first_task_of_a_waking_service_preempts():
    world = sleeping_world(cpus=2, labels=scale_labels(max=3))
    world.deploy("api", replicas=4, cpus=2, labels=scale_labels(max=9, cpu="50%"))
    rescale(world, 3)
    world.run()
    assert (len(world.running()), len(world.running("api"))) == (1, 3)


def test_a_waking_service_preempts_a_canary():
    world = sleeping_world(cpus=4)
    options = {"replicas": 1, "cpus": 4, "labels": {"swarmlet.update.steps": "10%:manual,100%"}}
    world.deploy("api", **options)
    world.update(a_service("api", image="app:2", **options))
    world.run()
    rescale(world, 1)
    world.run()
    assert [task.spec.container.image for task in world.running("api")] == ["app:1"]
    assert world.running()


@pytest.mark.parametrize(
    ("needs", "moves"),
    [({"cpus": 8}, 0), ({"labels": policy(anti_affinity="name-api")}, 0), ({"cpus": 1}, 1)],
)
def test_a_rebalance_leaves_a_sleeping_service_a_node_to_wake_on(needs, moves):
    world = sleeping_world(**needs)
    world.deploy("api", replicas=2, cpus=4)
    world.nodes(a_node("n1"))
    assert len(world.plan().moves) == moves


@pytest.mark.parametrize(("state", "node"), [(NodeState.READY, "n0"), (NodeState.DOWN, "n1")])
def test_a_service_wakes_on_the_node_of_its_local_volume(state, node):
    world = sleeping_world(adapt=with_volume)
    rescale(world, 1)
    world.run()
    nodes = data_nodes(world.store, world.found())
    rescale(world, 0, data_nodes=nodes)
    world.deploy("api")
    world.nodes(a_node("n1"))
    world.node_state("n0", state)
    rescale(world, 1, data_nodes=nodes)
    world.run()
    assert world.places() == {node: 1}


def test_a_service_that_wakes_during_the_reboot_of_its_datas_node_waits_for_it():
    world = sleeping_world(adapt=with_volume)
    rescale(world, 1)
    world.run()
    nodes = data_nodes(world.store, world.found())
    rescale(world, 0, data_nodes=nodes)
    world.run()
    world.nodes(a_node("n1"))
    node = world.store.node("n0")
    outlook = reboots.outlook(world.store, node, world.now)
    assert outlook.interrupted == ["name-web, which cannot wake meanwhile"]
    assert [gap.kind for gap in outlook.gaps] == ["cannot-wake"]
    assert not reboots.outlook(world.store, world.store.node("n1"), world.now).held
    labels = {PROGRESS.name: Reboot(availability="active", held=outlook.held).encode()}
    for availability, places in ((Availability.DRAIN, []), (Availability.ACTIVE, ["n0"])):
        spec = replace(node.spec, labels=labels, availability=availability)
        world.nodes(replace(node, spec=spec))
        rescale(world, 1, data_nodes=nodes)
        world.run()
        assert [task.node_id for task in world.running()] == places
