"""The state machine runs each slot of a job once, and no more tasks at a time than it allows."""

import pytest
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import ReplicatedJob, ServiceMode
from swarmlet.state import task_claims
from swarmlet.state.commands import CreateTasks, DeleteTasks, NewTask

from tests.fakes.world import a_job, a_node, a_service, counted
from tests.unit.state.checked import CheckedWorld, with_spec


@pytest.fixture
def world():
    world = CheckedWorld()
    world.nodes(a_node("n1"))
    world.service(a_job(total=5, at_a_time=2))
    return world


def test_a_command_with_two_tasks_for_one_slot_creates_only_the_first(world):
    tasks = NewTask(id="first", slot=1), NewTask(id="second", slot=1)
    world.ok(CreateTasks(service_id="web", spec_version=world.found().spec_version, tasks=tasks))
    assert [task.id for task in world.wanted()] == ["first"]


def test_tasks_created_by_earlier_commands_count_for_a_jobs_concurrency_limit(world):
    created = [world.create(f"task{slot}", slot=slot) is not None for slot in (1, 2, 3)]
    assert created == [True, True, False]


def test_a_job_with_zero_completions_and_zero_concurrency_is_complete(world):
    world.service(a_job("none", total=0, at_a_time=0))
    assert world.create("task", "none", slot=1) is None
    assert task_claims.has_completed(world.store, world.found("none"))


def test_only_a_task_that_is_assigned_to_a_live_node_may_be_running(world):
    assert not task_claims.may_run(world.store, world.create("task", slot=1, node_id="n1"))
    task = world.place("task", "n1")
    assert task_claims.may_run(world.store, task)
    world.node_state("n1", NodeState.DOWN)
    assert not task_claims.may_run(world.store, task)
    world.store.delete_node("n1")
    assert not task_claims.may_run(world.store, task)


def test_a_completed_task_finishes_its_slot_in_a_job_but_not_in_a_service(world):
    world.service(a_service("app"))
    for name in ("web", "app"):
        world.start(name, "n1", name, slot=1)
        world.report(name, TaskState.COMPLETE)
        assert task_claims.is_done(world.found(name), world.task(name)) is (name == "web")


def test_a_node_that_is_gone_has_no_resources_to_claim():
    assert task_claims.node_inventory(None).choose(counted("gpu", 1)) is None


def test_an_update_of_a_job_begins_its_next_execution(world):
    world.service(a_job(total=5, at_a_time=2, image="app:2"))
    assert world.found().job_status.iteration == 1


def test_a_slot_is_taken_as_soon_as_a_task_is_planned_for_it(world):
    first, second = (world.create(name, slot=slot).slot_key for slot, name in enumerate("ab", 1))
    world.ok(DeleteTasks(ids=("a", "b")))
    slots = task_claims.JobSlots(world.store, world.found())
    slots.occupy(first)
    assert (slots.is_available(first), slots.is_available(second)) == (False, True)


def test_a_job_with_unset_completions_and_concurrency_runs_nothing_and_is_complete(world):
    mode = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=None, total_completions=None))
    job = with_spec(world.found(), mode=mode)
    assert task_claims.JobSlots(world.store, job).capacity == 0
    assert task_claims.has_completed(world.store, job)
