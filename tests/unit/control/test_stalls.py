"""Which tasks get a successor while their down node is awaited, and which keep their slot."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding, stalls
from swarmlet.model.objects import NodeState, NodeStatus, Task, TaskState
from swarmlet.model.specs import Availability, UpdateConfig
from swarmlet.state import formats
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.fakes.world import World, a_job, a_node, a_service
from tests.unit.control.volumes.test_default_policy import with_database


def start(service=None) -> tuple[World, Task]:
    """Three nodes with one service, and its first task."""
    world = World()
    world.nodes(*(a_node(node_id) for node_id in ("n0", "n1", "n2")))
    world.service(service or a_service(replicas=1))
    world.run()
    return world, next(iter(world.store.tasks()))


def going_down(world: World, node_id: str) -> ChangeNodes:
    status = NodeStatus(state=NodeState.DOWN, addr="10.0.0.1", since=world.now, awaited=True)
    return ChangeNodes(changes=(NodeChange(id=node_id, status=status),))


def stall(world: World, node_id: str) -> None:
    world.pass_time(1)
    world.ok(going_down(world, node_id))
    world.run()


def started_in_slot(world: World, first: Task) -> list[Task]:
    """The other tasks of a task's slot that were ever started."""
    tasks = world.store.tasks_in_slot(first.slot_key)
    return [task for task in tasks if task.running_at and task.id != first.id]


def test_a_single_replica_is_not_replaced_if_its_stalled_node_comes_back():
    world, first = start()
    stall(world, first.node_id)
    world.node_state(first.node_id, NodeState.READY)
    world.run()
    assert list(world.store.tasks()) == [first]


def test_a_single_replica_is_replaced_once_its_node_is_silent_for_longer_than_a_stall():
    world, first = start()
    stall(world, first.node_id)
    world.node_state(first.node_id, NodeState.DOWN)
    world.run()
    assert len(started_in_slot(world, first)) == 1


@pytest.mark.parametrize(
    "service",
    [
        pytest.param(a_service(replicas=2), id="replicas"),
        pytest.param(a_service(replicas=1, update=UpdateConfig(order="start-first")), id="order"),
        pytest.param(
            a_service(replicas=1, labels={"swarmlet.volumes.failover-after": "10s"}), id="own timer"
        ),
    ],
)
def test_tasks_that_may_run_twice_are_replaced_at_once_when_their_node_stalls(service):
    world, first = start(service)
    stall(world, first.node_id)
    assert len(started_in_slot(world, first)) == 1


def test_a_halted_task_is_not_replaced_while_its_stalled_node_may_have_restarted_it():
    world, first = start()
    world.report(first.id, TaskState.RUNNING, halted=True)
    stall(world, first.node_id)
    assert not started_in_slot(world, first)

    world.node_state(first.node_id, NodeState.DOWN)
    world.run()
    assert len(started_in_slot(world, first)) == 1


@pytest.mark.parametrize("is_updated", [False, True])
def test_a_new_task_is_not_replaced_while_its_stalled_node_may_have_started_it(is_updated):
    world = World()
    world.nodes(*(a_node(node_id) for node_id in ("n0", "n1", "n2")))
    world.service(a_service(replicas=1))
    world.settle()
    (first,) = world.store.tasks()
    if is_updated:
        world.update(a_service(replicas=1, image="app:2"))
        world.settle()
    stall(world, first.node_id)
    assert not started_in_slot(world, first)

    world.node_state(first.node_id, NodeState.DOWN)
    world.run()
    assert len(started_in_slot(world, first)) == 1


def test_an_update_does_not_wait_for_a_stalled_node_whose_successor_was_never_started():
    world, first = start()
    node = world.store.node(first.node_id)
    world.nodes(replace(node, spec=replace(node.spec, availability=Availability.PAUSE)))
    world.update(a_service(replicas=1, image="app:2"))
    world.settle()
    (held,) = (task for task in world.wanted() if task.desired is TaskState.READY)
    stall(world, held.node_id)
    world.pass_time(6)
    world.run()
    assert len(started_in_slot(world, first)) == 1


def test_draining_a_stalled_node_as_service_why_advises_replaces_its_task_at_once():
    world, first = start()
    stall(world, first.node_id)
    node = world.store.node(first.node_id)
    (note,) = stalls.notes(world.store, world.found())
    assert note.endswith(f"swarmlet node drain {node.display_name}")
    assert forwarding.peer_record(node).may_be_stalled

    world.nodes(replace(node, spec=replace(node.spec, availability=Availability.DRAIN)))
    world.run()
    assert len(started_in_slot(world, first)) == 1
    assert not list(stalls.notes(world.store, world.found()))
    assert not forwarding.peer_record(world.store.node(node.id)).may_be_stalled


def test_service_why_promises_no_replacement_for_a_task_that_stays_with_its_volume():
    world, home = with_database()
    stall(world, home)
    assert not list(stalls.notes(world.store, world.found("db")))


@pytest.mark.parametrize("update_is_first", [False, True])
@pytest.mark.parametrize("outcome", [NodeState.READY, NodeState.DOWN])
def test_an_update_starts_no_replacement_while_the_old_task_may_run_on_a_stalled_node(
    update_is_first, outcome
):
    world, first = start()
    if not update_is_first:
        stall(world, first.node_id)
    world.update(a_service(replicas=1, image="app:2"))
    world.settle()
    if update_is_first:
        stall(world, first.node_id)
    world.run()
    assert not started_in_slot(world, first)

    world.node_state(first.node_id, outcome)
    world.run()
    assert [task.spec.container.image for task in started_in_slot(world, first)] == ["app:2"]


def test_a_replacement_whose_own_node_stalls_is_not_replaced_at_once_either():
    world, first = start()
    world.node_state(first.node_id, NodeState.DOWN)
    world.run()
    (second,) = started_in_slot(world, first)
    stall(world, second.node_id)
    assert started_in_slot(world, first) == [second]


def test_scaling_down_to_one_during_a_stall_keeps_a_task_on_a_live_node():
    world, first = start(a_service(replicas=2))
    stall(world, first.node_id)
    world.update(a_service(replicas=1))
    world.run()
    assert sum(task.node_id != first.node_id for task in world.wanted()) == 1
    assert not list(stalls.notes(world.store, world.found()))


def test_a_job_does_not_run_again_while_its_node_may_only_be_stalled():
    world, first = start(a_job())
    stall(world, first.node_id)
    world.pass_time(20)
    world.run()
    assert not started_in_slot(world, first)
    status = replace(world.store.node(first.node_id).status, awaited=False)
    world.ok(ChangeNodes(changes=(NodeChange(id=first.node_id, status=status),)))
    world.run()
    assert len(started_in_slot(world, first)) == 1


def test_a_node_is_not_recorded_as_merely_stalled_while_a_manager_is_older():
    world, first = start()
    change = formats.downgrade(going_down(world, first.node_id), formats.V0_4)
    world.ok(change)
    assert not world.store.node(first.node_id).is_awaited
