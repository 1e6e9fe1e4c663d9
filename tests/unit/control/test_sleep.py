"""The tasks of a service that falls asleep, wakes, or is updated while it sleeps."""

import pytest
from msgspec.structs import replace
from swarmlet.api.core.board import service_row
from swarmlet.control.health import evaluate_health
from swarmlet.control.scaling_edits import edited_spec, keep_replicas
from swarmlet.model.objects import TaskState, UpdateState
from swarmlet.tui.core.cluster import ClusterModel
from swarmlet.tui.core.resources.services import service_state

from tests.fakes.scaling import autoscaled
from tests.fakes.world import World, a_network, a_node, result_of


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


def test_only_a_new_version_wakes_it_and_is_judged_as_an_update(world):
    assert deploy(world) == []
    (task,) = deploy(world, image="broken")
    world.report(task.id, TaskState.FAILED)
    world.settle()
    assert world.found().update_status.state is UpdateState.PAUSED


@pytest.mark.parametrize(("minimum", "word"), [(0, "asleep"), (1, "")])
def test_the_dashboard_tells_a_sleeping_service_from_a_stopped_one(world, minimum, word):
    world.service(autoscaled(0, min=minimum, rate=5))
    row = service_row(world.found(), result_of(evaluate_health(world.store, world.found())))
    assert row.health.converged
    assert service_state(ClusterModel(), row).text == word


def test_the_next_task_waits_for_the_one_that_falls_asleep(world):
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
def test_without_its_labels_a_sleeping_service_wakes_and_a_stopped_one_does_not(labels, replicas):
    service = autoscaled(0, **labels)
    requested = replace(service.spec, labels={"swarmlet.scale.current": "0"})
    assert edited_spec(service, requested, 0)[0].replicas == replicas
