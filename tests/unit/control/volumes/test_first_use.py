"""A new volume stays with the node of its first task, unless that node shows that it has none."""

import pytest
from msgspec.structs import replace
from swarmlet.control.health import unmet_requirements
from swarmlet.control.volumes import grouping, operations, protection, user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Availability
from swarmlet.state.commands import DeleteNode, DeleteService

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import result_of
from tests.unit.control.volumes.cluster import deployed, lose, wait
from tests.unit.control.volumes.test_protection import problems
from tests.unit.control.volumes.test_volumes import notes, places

STAY = {"volumes_policy": "stay"}
COPIES = {"volumes_copies": "2"}


def assigned(source="data", **settings):
    """A world in which the first tasks have their nodes, and no node has reported."""
    world = VolumeWorld()
    world.service(with_volumes("web", source, **STAY, **settings))
    world.settle()
    world.plan()
    world.settle()
    return world


def waiting_for(name, node_id):
    return f"volume {name} is on node host-{node_id}, which is down"


def come_back(world, node_id):
    world.node_state(node_id, NodeState.READY)
    wait(world, 10)


def create_anew(world):
    world.ok(DeleteService(id="web"))
    wait(world, 3600)
    world.service(with_volumes("new", "data", **STAY))
    world.rest()


def test_a_service_waits_for_a_node_that_was_lost_before_it_reported_and_says_how_to_go_on():
    world = assigned()
    first = world.group().primary
    lose(world, first)
    assert places(world) == [waiting_for("data", first)]
    assert "its first task may have written there" in notes(world)
    assert (
        f"start host-{first} again; only if it is lost for good, swarmlet service why"
        in problems(world)
    )
    assert "to start empty: swarmlet volume rm -f data" in notes(world)
    user_requests.require_unused(world.store, "data", force=True)
    world.ok(*user_requests.forget(world.store, "data", world.new_id))
    world.rest()
    assert [task.node_id != first for task in world.running()] == [True]


def test_a_task_that_waits_for_its_volume_is_given_no_other_reason():
    world = assigned()
    lose(world, world.group().primary)
    [task] = [task for task in world.store.tasks() if task.is_active and not task.node_id]
    for node in list(world.store.nodes()):
        world.node_state(node.id, NodeState.DOWN)
    assert result_of(unmet_requirements(world.store, task)) == ()


def test_only_the_slot_whose_node_was_lost_waits():
    world = assigned("d{{.Task.Slot}}", replicas=2)
    first, second = world.group("d1").primary, world.group("d2").primary
    lose(world, first)
    assert set(places(world)) == {waiting_for("d1", first), second}


def test_a_node_that_has_not_reported_is_removed_only_by_force_and_the_service_still_waits():
    world = assigned()
    node = world.store.node(world.group().primary)
    with pytest.raises(FailedPrecondition, match="a task may have written to volume data"):
        protection.require_dispensable(world.store, node.id)
    world.ok(DeleteNode(id=node.id, expect=node.version))
    wait(world, 10)
    assert places(world) == [f"volume data is on node {node.id}, which was removed"]
    assert "swarmlet volume rm -f data" in notes(world)


@pytest.mark.parametrize("has_written", [True, False])
def test_a_service_that_is_made_anew_waits_until_the_drained_first_node_shows_its_volumes(
    has_written,
):
    world = assigned()
    first = world.group().primary
    if has_written:
        world.disks[first].volumes["data"] = ("row",)
    lose(world, first)
    world.availability(first, Availability.DRAIN)
    create_anew(world)
    assert not world.running("new")
    come_back(world, first)
    assert (world.group().primary == first) == has_written
    assert bool(world.running("new")) != has_written


def test_a_later_rejected_task_does_not_prove_that_the_first_one_wrote_nothing():
    world = assigned()
    first = world.group().primary
    world.disks[first].volumes["data"] = ("row",)
    lose(world, first)
    create_anew(world)
    world.node_state(first, NodeState.READY)
    world.settle()
    world.report(world.wanted("new")[0].id, TaskState.REJECTED)
    for _ in range(3):
        world.plan()
    assert (world.group().primary, world.group().empty) == (first, False)


def test_a_service_does_not_wait_for_a_lost_node_that_has_rejected_its_task():
    world = assigned()
    first = world.group().primary
    world.report(world.wanted()[0].id, TaskState.REJECTED)
    world.node_state(first, NodeState.DOWN)
    wait(world, 10)
    assert [task.node_id != first for task in world.running()] == [True]


def test_a_task_that_was_placed_just_before_its_node_was_unset_keeps_the_volume_there():
    world = assigned()
    first = world.group().primary
    world.ok(operations.write(replace(world.group(), primary="")))
    world.rest()
    assert world.group().primary == first


def test_an_unreported_task_on_a_lost_node_counts_when_a_volume_is_first_looked_for():
    world = VolumeWorld()
    world.service(with_volumes("web", "data"))
    world.settle()
    (task,) = world.wanted()
    world.node_state(task.node_id, NodeState.DOWN)
    world.ok(DeleteService(id="web"))
    assert grouping.locate(world.store, "data", {}).primary == task.node_id


def test_no_copy_takes_over_while_the_tasks_wait_for_a_new_volume_on_the_lost_node():
    world = deployed(**COPIES)
    world.update(with_volumes("web", "data", "logs", **COPIES))
    while not (world.group("logs") and world.group("logs").primary):
        world.obey()
        world.plan()
        world.settle()
    lose(world)
    assert world.group().primary == "n1"
    assert "would not take over: it lacks volume logs" in problems(world)
    world.ok(*user_requests.forget(world.store, "logs", world.new_id))
    wait(world, 10)
    assert [task.node_id != "n1" for task in world.running() if task.is_active] == [True]
