"""The tasks of a service that falls asleep, wakes, or is updated while it sleeps."""

import pytest
from msgspec.structs import replace
from swarmlet.control.scaling_edits import keep_replicas
from swarmlet.model.objects import TaskState, UpdateState

from tests.fakes.scaling import autoscaled
from tests.fakes.world import World, a_network, a_node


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


def test_the_next_task_waits_for_the_one_that_falls_asleep(world):
    world.service(autoscaled(1, min=0, max=1))
    world.run()
    for replicas in (0, 1):
        world.service(autoscaled(replicas, min=0, max=1))
        world.settle()
    assert [task.desired for task in world.store.active_tasks("web")] == [TaskState.READY]
    world.run()
    assert len(world.running()) == 1
