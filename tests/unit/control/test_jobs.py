"""Jobs: each slot is filled until one of its tasks has completed."""

import pytest
from msgspec.structs import replace
from swarmlet.model.basic_labels import ALWAYS, ON_CHANGE, RERUN
from swarmlet.model.defaults import runs_again
from swarmlet.model.objects import NodeState, Task, TaskState
from swarmlet.model.specs import Availability, NetworkAttachment, Placement, RestartPolicy
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import CreateTasks, DeleteNode, NewTask

from tests.fakes.world import World, a_job, a_node, a_service

COMPLETE, FAILED, SHUTDOWN = TaskState.COMPLETE, TaskState.FAILED, TaskState.SHUTDOWN


@pytest.fixture
def world():
    world = World()
    world.nodes(*(a_node(f"n{i}") for i in range(3)))
    return world


def running(world: World) -> list[int]:
    return sorted(task.slot for task in world.running())


def done(world: World) -> list[int]:
    """Numbers of the completed tasks, as the API shows them."""
    tasks = world.store.tasks_of_service("web")
    return sorted(task.number for task in tasks if task.status.state is COMPLETE)


def end(world: World, slot: int, state: TaskState = COMPLETE) -> Task:
    """End the running task of a slot with a state."""
    [task] = [task for task in world.running() if task.slot == slot]
    world.report(task.id, state)
    world.run()
    return world.task(task.id)


def end_all(world: World) -> None:
    while world.running():
        end(world, world.running()[0].slot)


def test_a_job_runs_max_concurrent_tasks_until_all_have_completed(world):
    world.service(a_job(total=5, at_a_time=2))
    world.run()
    assert running(world) == [1, 2]
    end(world, 2)
    assert running(world) == [1, 3]
    end_all(world)
    assert done(world) == [0, 1, 2, 3, 4]
    assert world.orchestrate().commands == ()


def test_a_failed_job_task_is_retried_after_the_delay_while_other_slots_run(world):
    world.service(a_job(total=3, at_a_time=1, restart=RestartPolicy(delay=5 * SECOND)))
    world.run()
    end(world, 1, FAILED)
    assert running(world) == [2]
    end(world, 2)
    assert running(world) == [3]
    world.pass_time(5)
    world.run()
    assert running(world) == [3]
    end(world, 3)
    assert running(world) == [1]
    end(world, 1)
    assert done(world) == [0, 1, 2]


def test_a_job_slot_is_retried_only_up_to_max_attempts(world):
    """The first try and two more. The other slot is not affected."""
    policy = RestartPolicy(condition="on-failure", delay=0, max_attempts=2)
    world.service(a_job(total=2, at_a_time=1, restart=policy))
    for _ in range(3):
        world.run()
        end(world, 1, FAILED)
    end(world, 2)
    world.pass_time(1000)
    world.run()
    assert not world.running()
    assert done(world) == [1]


def test_without_restarts_a_failure_is_final(world):
    world.service(a_job(total=1, restart=RestartPolicy(condition="none")))
    world.run()
    end(world, 1, FAILED)
    world.pass_time(1000)
    world.run()
    assert not world.running()


def test_restart_condition_any_does_not_rerun_a_completed_job_task(world):
    """``any`` is Docker's default; a task that completed is never started again."""
    world.service(a_job(total=1, restart=RestartPolicy(condition="any", delay=0)))
    world.run()
    end(world, 1)
    world.pass_time(1000)
    world.run()
    assert not world.running()


def test_a_lost_node_reruns_its_running_job_tasks_elsewhere_but_not_completed_ones(world):
    world.service(a_job(total=3, at_a_time=3))
    world.run()
    lost, other = world.running()[:2]
    assert lost.node_id != other.node_id
    end(world, other.slot)
    world.node_state(other.node_id, NodeState.DOWN)
    world.node_state(lost.node_id, NodeState.DOWN)
    world.run()
    assert lost.slot in running(world)
    assert other.slot not in running(world)


def test_a_job_task_is_not_rerun_while_its_node_is_briefly_down(world):
    world.service(a_job(total=1))
    world.run()
    [task] = world.running()
    world.node_state(task.node_id, NodeState.DOWN)
    world.run()
    world.pass_time(10)
    world.run()
    world.node_state(task.node_id, NodeState.READY)
    world.run()
    assert list(world.store.tasks()) == [world.task(task.id)]
    assert world.task(task.id).is_active


def test_a_lost_job_task_that_completed_stops_its_replacement(world):
    world.service(a_job(total=1))
    world.run()
    [lost] = world.running()
    world.node_state(lost.node_id, NodeState.DOWN)
    world.run()
    world.wait()
    world.run()
    [second] = [task for task in world.running() if task.id != lost.id]
    world.node_state(lost.node_id, NodeState.READY)
    world.report(lost.id, COMPLETE)
    world.run()
    assert world.task(second.id).status.state is SHUTDOWN
    assert done(world) == [0]


def test_a_job_task_on_a_drained_node_is_replaced_only_after_it_stops(world):
    """A job never exceeds its concurrency, and never has two tasks in a slot."""
    world.service(a_job(total=1))
    world.run()
    [task] = world.running()
    world.nodes(a_node(task.node_id, availability=Availability.DRAIN))
    world.settle()
    assert world.task(task.id).desired is SHUTDOWN
    assert world.wanted() == []
    world.run()
    assert running(world) == [1]


@pytest.mark.parametrize("change", ["image", "total"])
def test_a_changed_job_runs_again(world, change):
    world.service(a_job(total=2, at_a_time=1))
    world.run()
    end(world, 1)
    [old] = world.running()
    began = world.found().job_status
    world.pass_time(1)
    world.update(a_job(total=2, at_a_time=1, image="app:2") if change == "image" else a_job())
    status = world.found().job_status
    assert began is not None
    assert status is not None
    assert (status.iteration, status.began_at) == (began.iteration + 1, world.now)
    assert world.found().update_status is None
    world.settle()
    assert world.task(old.id).desired is TaskState.REMOVE
    assert len(world.wanted()) <= 1  # the old one takes room until it has stopped
    world.run()
    assert {task.job_iteration for task in world.running()} == {1}
    end_all(world)
    assert done(world) == ([0, 0, 1] if change == "image" else [0, 0, 1, 2])  # with its history


@pytest.mark.parametrize("labels", [{}, {"a": "b"}, {RERUN.name: ALWAYS}])
def test_any_update_runs_a_job_again(world, labels):
    """As in Docker: stacks are deployed again to migrate a database."""
    world.service(a_job(total=2))
    world.run()
    end_all(world)
    world.update(a_job(total=2, labels=labels))
    world.run()
    assert running(world) == [1, 2]
    assert {task.job_iteration for task in world.running()} == {1}


def test_a_rerun_on_change_job_runs_again_only_when_it_changes(world):
    once = {RERUN.name: ON_CHANGE}
    world.service(a_job(total=1, labels=once))
    world.run()
    end_all(world)
    before = world.found().job_status
    world.update(a_job(total=1, labels=once))
    world.update(a_job(total=1, labels={**once, "a": "b"}))
    world.run()
    assert (world.found().job_status, world.running()) == (before, [])
    world.update(a_job(total=1, image="app:2", labels=once))
    world.run()
    assert running(world) == [1]


def test_moving_networks_into_the_task_template_does_not_rerun_a_job():
    spec, networks = a_job(labels={RERUN.name: ON_CHANGE}).spec, (NetworkAttachment(target="a"),)
    beside = replace(spec, networks=networks)
    within = replace(spec, task_template=replace(spec.task_template, networks=networks))
    assert not runs_again(beside, within)
    assert runs_again(spec, within)


def test_a_job_rollback_runs_the_previous_spec_again(world):
    world.service(a_job(total=1))
    world.run()
    world.update(a_job(total=1, image="app:2"))
    world.run()
    world.roll_back()
    world.run()
    [task] = world.running()
    assert (task.spec.container.image, task.job_iteration) == ("app:1", 2)
    status = world.found().update_status
    assert status is not None
    assert status.message == "rollback completed"
    assert not status.state.in_progress


def test_stale_job_tasks_from_a_former_leader_are_dropped(world):
    """A deposed leader's tasks would exceed the concurrency, or repeat completed work."""
    world.service(a_job(total=3, at_a_time=2))
    world.run()
    end(world, 1)
    version = world.found().spec_version
    late = [NewTask(id=f"late{slot}", slot=slot) for slot in (1, 2, 3, 4)]
    world.ok(CreateTasks(service_id="web", spec_version=version, tasks=tuple(late)))
    assert running(world) == [2, 3]
    assert not any(task.id.startswith("late") for task in world.store.tasks())


def test_a_completed_task_of_the_current_execution_is_never_reaped(world):
    """This holds whatever else happened in its slot, and whatever the history limit is."""
    world.service(a_job(total=1))
    world.run()
    [lost] = world.running()
    world.node_state(lost.node_id, NodeState.DOWN)
    world.run()
    world.node_state(lost.node_id, NodeState.READY)
    world.report(lost.id, COMPLETE)
    world.run()
    world.history_limit(0)
    world.pass_time(100)
    world.run()
    assert [task.id for task in world.store.tasks()] == [lost.id]
    world.update(a_job(total=1, image="app:2"))
    world.run()
    end(world, 1)
    world.pass_time(100)
    world.run()
    assert [task.job_iteration for task in world.store.tasks()] == [1]


# --- global jobs ----------------------------------------------------------------------------------


def test_a_global_job_completes_once_on_each_node_that_fits(world):
    world.nodes(a_node("n3", labels={"disk": "ssd"}), a_node("n4", labels={"disk": "ssd"}))
    world.service(a_job(total=None, placement=Placement(constraints=("node.labels.disk==ssd",))))
    world.run()
    assert sorted(task.node_id for task in world.running()) == ["n3", "n4"]
    for task in world.running():
        world.report(task.id, COMPLETE)
    world.run()
    assert not world.running()


def test_a_node_that_joins_gets_a_task_of_a_global_job(world):
    world.service(a_job(total=None))
    world.run()
    for task in world.running():
        world.report(task.id, COMPLETE)
    world.nodes(a_node("n9"))
    world.run()
    assert [task.node_id for task in world.running()] == ["n9"]


def test_a_drained_node_runs_a_global_job_once_it_is_active(world):
    world.nodes(a_node("n0", availability=Availability.DRAIN))
    world.service(a_job(total=None))
    world.run()
    assert sorted(task.node_id for task in world.running()) == ["n1", "n2"]
    world.nodes(a_node("n0"))
    world.run()
    assert sorted(task.node_id for task in world.running()) == ["n0", "n1", "n2"]


def test_a_removed_node_leaves_nothing_of_a_global_job(world):
    world.service(a_job(total=None))
    world.run()
    for task in world.running():
        world.report(task.id, COMPLETE)
    node = world.store.node("n0")
    assert node is not None
    world.ok(DeleteNode(id="n0", expect=node.version))
    world.run()
    assert {task.node_id for task in world.store.tasks()} == {"n1", "n2"}


def test_a_job_and_a_service_run_side_by_side(world):
    world.service(a_service("api", replicas=2))
    world.service(a_job(total=2))
    world.run()
    assert len(world.running("api")) == 2
    assert running(world) == [1, 2]
