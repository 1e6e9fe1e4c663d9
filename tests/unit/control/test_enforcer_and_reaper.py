"""Evicting tasks from unfit nodes, deleting ended tasks, and which changes trigger both."""

import pytest
from swarmlet.control import dirty, enforcer
from swarmlet.control.decision import Decision, WakeupTimers
from swarmlet.control.orchestrator import Orchestrator
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import (
    Availability,
    Placement,
    Platform,
    RestartPolicy,
)
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import ChangeTasks, DeleteNode, DeleteService
from swarmlet.state.store import ChangeSet

from tests.fakes.world import START, World, a_node, a_service, counted, named


@pytest.fixture
def world():
    world = World()
    world.nodes(*(a_node(f"n{i}", labels={"zone": "a"}) for i in range(2)))
    placement = Placement(constraints=("node.labels.zone == a",), platforms=(Platform(os="linux"),))
    world.service(a_service(replicas=2, placement=placement))
    world.run()
    return world


def leaving(world: World, node_id: str = "n0") -> int:
    decision = enforcer.decide(world.store, [node_id], world.now)
    return sum(len(getattr(command, "changes", ())) for command in decision.commands)


def test_a_node_that_meets_the_constraints_keeps_its_tasks(world):
    assert leaving(world) == 0
    world.nodes(a_node("n0", labels={"zone": "A", "more": "b"}))
    assert leaving(world) == 0


def test_a_task_is_evicted_when_its_node_loses_its_generic_resource(world):
    """If only a count shrinks, the youngest task is evicted."""
    world.nodes(a_node("n2", generic=(*named("gpu", "a", "b"), *counted("ssd", 2))))
    world.service(a_service("gpu", replicas=2, generic=(*counted("gpu", 1), *counted("ssd", 1))))
    world.run()
    world.nodes(a_node("n2", generic=(*named("gpu", "b", "c"), *counted("ssd", 2))))
    (command,) = enforcer.decide(world.store, ["n2"], world.now).commands
    assert isinstance(command, ChangeTasks)
    (change,) = command.changes
    assert world.task(change.id).generic_resources[0] == named("gpu", "a")[0]
    world.nodes(a_node("n2", generic=(*named("gpu", "a", "b"), *counted("ssd", 1))))
    assert leaving(world, "n2") == 1


@pytest.mark.parametrize("state", [NodeState.DISCONNECTED, NodeState.UNKNOWN])
def test_a_suspect_or_unknown_node_keeps_its_tasks(world, state):
    world.node_state("n0", state)
    assert leaving(world) == 0


def test_a_down_node_keeps_its_running_tasks(world):
    world.node_state("n0", NodeState.DOWN)
    assert leaving(world) == 0


def test_a_down_node_that_is_drained_loses_its_tasks(world):
    world.nodes(a_node("n0", availability=Availability.DRAIN))
    world.node_state("n0", NodeState.DOWN)
    assert leaving(world) == 1


def test_a_down_node_loses_the_tasks_that_had_not_started(world):
    world.service(a_service("late", replicas=3))
    world.settle()
    begun = [t.status.state is TaskState.RUNNING for t in world.store.tasks_on_node("n0")]
    assert set(begun) == {True, False}
    world.node_state("n0", NodeState.DOWN)
    assert leaving(world) == begun.count(False)


def test_tasks_of_a_down_node_are_orphaned_after_a_day(world):
    """Their addresses are then free, even if the node never returns and is never removed."""
    down_at = world.now
    world.node_state("n0", NodeState.DOWN)
    world.run()
    (task,) = [t for t in world.store.tasks_on_node("n0") if not t.status.state.ended]
    world.pass_time(3600)
    decision = enforcer.decide(world.store, ["n0"], world.now)
    assert decision.commands == ()
    assert decision.again == {"n0": down_at + enforcer.ORPHANED_AFTER}
    world.now = Instant(down_at + enforcer.ORPHANED_AFTER)
    world.run()
    assert world.task(task.id).status.state is TaskState.ORPHANED
    assert enforcer.decide(world.store, ["n0"], world.now) == Decision()


@pytest.mark.parametrize(
    ("availability", "expected"), [(Availability.DRAIN, 1), (Availability.PAUSE, 0)]
)
def test_drain_evicts_tasks_and_pause_does_not(world, availability, expected):
    world.nodes(a_node("n0", labels={"zone": "a"}, availability=availability))
    world.run()
    assert len(world.store.tasks_on_node("n0")) == 1
    assert sum(not task.is_active for task in world.store.tasks_on_node("n0")) == expected


def test_a_task_is_evicted_when_its_node_changes_label_or_platform(world):
    world.nodes(a_node("n0", labels={"zone": "b"}))
    assert leaving(world) == 1
    world.nodes(a_node("n1", labels={"zone": "a"}, platform=Platform(os="windows")))
    assert leaving(world, "n1") == 1


def test_a_node_with_less_capacity_than_is_reserved_evicts_no_task():
    world = World()
    world.nodes(a_node("n0", cpus=4))
    world.service(a_service(replicas=1, cpus=3))
    world.run()
    world.nodes(a_node("n0", cpus=1))
    assert leaving(world) == 0


# --- history --------------------------------------------------------------------------------------


def crash(world: World, times: int) -> None:
    for _ in range(times):
        world.pass_time(10)
        world.run()
        for task in world.running():
            world.report(task.id, TaskState.FAILED)
        world.run()
    world.pass_time(10)
    world.run()


def history(world: World) -> int:
    return sum(not task.is_active for task in world.store.tasks())


@pytest.mark.parametrize(("kept", "expected"), [(5, 4), (2, 1), (0, 0), (-1, 8)])
def test_ended_tasks_are_kept_up_to_the_history_limit(kept, expected):
    """The running task counts towards the limit, as in Swarm."""
    world = World()
    world.history_limit(kept)
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=1))
    crash(world, 8)
    assert history(world) == expected


def test_task_history_keeps_enough_tasks_to_count_max_attempts():
    """The restart policy counts ended tasks: they must be there."""
    world = World()
    world.history_limit(1)
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=1, restart=RestartPolicy(max_attempts=3)))
    crash(world, 10)
    assert world.wanted() == []
    assert history(world) == 4


def test_a_completed_task_is_not_restarted_even_with_a_history_limit_of_zero():
    world = World()
    world.history_limit(0)
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=1, restart=RestartPolicy(condition="none")))
    world.run()
    world.report(world.wanted()[0].id, TaskState.COMPLETE)
    for _ in range(3):
        world.run()
        world.pass_time(10)
    assert (world.wanted(), history(world)) == ([], 1)


def test_recent_failures_are_kept_for_the_restart_rate_limit_and_deleted_later():
    world = World()
    world.history_limit(1)
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=1, restart=RestartPolicy(delay=0)))
    for _ in range(4):
        world.run()
        world.report(world.wanted()[0].id, TaskState.FAILED)
    world.run()
    assert history(world) == 4
    decision = world.reap()
    assert decision.wake_at == START + 3 * SECOND
    world.pass_time(3)
    world.run()
    assert history(world) == 0


def test_tasks_of_a_removed_service_are_deleted_only_after_they_stop(world):
    world.ok(DeleteService(id="web"))
    world.settle()
    assert len(list(world.store.tasks())) == 2
    first, second = world.store.tasks()
    world.report(first.id, TaskState.SHUTDOWN)
    world.settle()
    assert [task.id for task in world.store.tasks()] == [second.id]


def test_tasks_of_a_removed_service_on_down_nodes_are_deleted_at_once(world):
    world.node_state("n0", NodeState.DOWN)
    world.node_state("n1", NodeState.DOWN)
    world.ok(DeleteService(id="web"))
    world.settle()
    assert list(world.store.tasks()) == []


def test_tasks_of_a_removed_node_are_deleted_and_replaced(world):
    node = world.store.node("n0")
    assert node is not None
    world.ok(DeleteNode(id="n0", expect=node.version))
    world.run()
    assert {task.node_id for task in world.store.tasks()} == {"n1"}
    assert len(world.running()) == 2


# --- what is dirty --------------------------------------------------------------------------------


def test_a_node_change_marks_its_services_and_slots_dirty(world):
    world.service(a_service("everywhere", replicas=None))
    world.service(a_service("nowhere", replicas=0))
    world.store.take_change()
    world.node_state("n0", NodeState.DOWN)
    change = world.store.take_change()
    assert Orchestrator(world.new_id, 1).update(world.store, change) == {"web", "everywhere"}
    assert dirty.dirty_nodes(world.store, change) == {"n0"}
    assert len(dirty.dirty_slots(world.store, change)) == 1


@pytest.mark.parametrize("availability", [Availability.ACTIVE, Availability.DRAIN])
def test_a_node_drained_during_a_task_placement_is_checked_for_evictions_again(world, availability):
    world.service(a_service("more", replicas=1))
    world.ok(*world.orchestrate().commands)
    placement = world.schedule()
    world.nodes(*(a_node(node.id, availability=availability) for node in world.store.nodes()))
    world.store.take_change()
    world.ok(*placement.commands)
    (placed,) = world.wanted("more")
    expected = {placed.node_id} if availability is Availability.DRAIN else set()
    assert dirty.dirty_nodes(world.store, world.store.take_change()) == expected


def test_a_service_update_marks_all_its_slots_for_reconciliation(world):
    world.store.take_change()
    world.service(a_service(replicas=2, image="app:2"))
    change = world.store.take_change()
    assert Orchestrator(world.new_id, 1).update(world.store, change) == {"web"}
    assert dirty.dirty_slots(world.store, change) == {("web", 1, ""), ("web", 2, "")}


def test_a_changed_cluster_setting_marks_every_slot_for_the_reaper(world):
    change = ChangeSet()
    change.cluster = True
    assert len(dirty.dirty_slots(world.store, change)) == 2


def test_the_reaper_sleeps_through_the_steps_of_a_first_task_and_wakes_at_its_end(world):
    world.service(a_service("more", replicas=1))
    world.store.take_change()
    world.ok(*world.orchestrate().commands)
    world.ok(*world.schedule().commands)
    (task,) = world.wanted("more")
    world.report(task.id, TaskState.RUNNING)
    assert not dirty.concerns_reaper(world.store, world.store.take_change())
    world.report(task.id, TaskState.FAILED)
    assert dirty.concerns_reaper(world.store, world.store.take_change())


def test_the_reaper_wakes_for_a_new_task_in_a_slot_with_a_history(world):
    ended = world.running()[0]
    world.report(ended.id, TaskState.FAILED)
    world.ok(*world.orchestrate().commands)
    (successor,) = (task for task in world.wanted() if task.slot == ended.slot)
    change = ChangeSet()
    change.tasks[successor.id] = successor
    assert dirty.concerns_reaper(world.store, change)


def test_wakeup_timers_keep_the_deadlines_of_ids_that_a_decision_did_not_cover():
    timers = WakeupTimers()
    soon, late = START, Instant(START + 2 * SECOND)
    timers.schedule(["a", "b"], Decision(again={"a": late, "b": soon}, wake_at=soon))
    timers.schedule(["c"], Decision())
    assert timers.wake_at == soon
    assert timers.due(soon) == {"b"}
    timers.schedule(["b"], Decision())
    assert timers.wake_at == late
