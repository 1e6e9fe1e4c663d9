"""Which of two tasks in a slot stays when a down node returns: the original or its successor."""

from collections import Counter

import pytest
from msgspec.structs import replace
from swarmlet.api.core import filters, service_status
from swarmlet.control import health, lost_nodes
from swarmlet.model.objects import Credentials, NodeState, Task, TaskState, TaskStatus
from swarmlet.model.specs import (
    Availability,
    Placement,
    PlacementPreference,
    Replicated,
    RestartPolicy,
    ServiceMode,
    SpreadOver,
)
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import (
    ChangeNodes,
    ChangeTasks,
    DeleteNode,
    NodeChange,
    ReportTasks,
    TaskReport,
)

from tests.fakes.wire import wire
from tests.fakes.world import World, a_node, a_service, result_of

SETTLED = lost_nodes.SETTLED_AFTER / SECOND


@pytest.fixture
def world():
    """A cluster of three nodes whose only task runs on n0."""
    world = World()
    world.nodes(*(a_node(node_id) for node_id in ("n0", "n1", "n2")))
    world.service(a_service(replicas=1, placement=Placement(constraints=("node.id==n0",))))
    world.run()
    anywhere = a_service(replicas=1)
    world.service(anywhere)
    world.run()
    return world


def original(world: World) -> Task:
    return min(world.running(), key=lambda task: task.created_at)


def lose(world: World, node_id: str = "n0") -> Task:
    """Mark a node down, and return the successor of its task as soon as that is placed."""
    world.pass_time(1)
    world.node_state(node_id, NodeState.DOWN)
    world.settle()
    return max(world.wanted(), key=lambda task: task.created_at)


def survivors(world: World) -> list[str]:
    """Run until settled, and return the IDs of the remaining tasks."""
    world.run()
    assert [task.id for task in world.wanted()] == [task.id for task in world.running()]
    return [task.id for task in world.wanted()]


def test_the_task_of_a_returning_node_stays_though_its_successor_runs(world):
    first = original(world)
    second = lose(world)
    world.run()
    assert second.node_id != "n0"
    assert {task.id for task in world.running()} == {first.id, second.id}
    world.pass_time(60)
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [first.id]


@pytest.mark.parametrize("fate", ["drained", "removed"])
def test_the_successor_stays_if_the_down_node_is_drained_or_removed(world, fate):
    successor = lose(world)
    world.run()
    node = world.store.node("n0")
    if fate == "drained":
        world.nodes(replace(node, spec=replace(node.spec, availability=Availability.DRAIN)))
    else:
        world.ok(DeleteNode(id="n0", expect=node.version))
    world.do(*world.orchestrate().commands)  # before the enforcer has looked
    world.run()
    assert [task.id for task in world.wanted()] == [successor.id]


def test_the_task_of_a_returning_node_stays_if_its_successor_is_only_placed(world):
    first = original(world)
    lose(world)
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [first.id]


def test_a_successor_that_ran_for_five_minutes_keeps_the_slot(world):
    second = lose(world)
    world.run()
    due = world.orchestrate().wake_at
    assert due == world.task(second.id).running_at + lost_nodes.SETTLED_AFTER
    world.now = due
    world.run()
    assert [task.id for task in world.wanted()] == [second.id]
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [second.id]


YEAR = 365 * 24 * 3600


@pytest.mark.parametrize("jump", [-10 * YEAR, -YEAR, -60, YEAR])
def test_the_task_of_a_returning_node_stays_if_a_wrong_clock_dated_its_successor(world, jump):
    first = original(world)
    world.jump(jump)
    lose(world)
    world.run()
    assert len(world.running()) == 2
    world.jump(-jump)
    world.run()
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [first.id]


def test_the_task_of_a_returning_node_stays_if_it_was_dated_in_the_future(world):
    world.jump(YEAR)
    world.service(a_service(replicas=1, image="app:2"))
    world.run()
    first = original(world)
    world.jump(-YEAR)
    lose(world, first.node_id)
    world.run()
    assert len(world.running()) == 2
    world.node_state(first.node_id, NodeState.READY)
    assert survivors(world) == [first.id]


@pytest.mark.parametrize("jump", [-YEAR, -3600, 600, 2 * 24 * 3600, 10 * YEAR])
def test_a_clock_jump_does_not_shorten_the_five_minutes_before_a_lost_task_is_stopped(world, jump):
    """The same holds for a new leader, whose clock may differ."""
    first = original(world)
    lose(world)
    world.run()
    world.jump(jump)
    world.pass_time(SETTLED - 10)
    world.run()
    assert world.task(first.id).is_active
    world.pass_time(10)
    world.run()
    assert not world.task(first.id).is_active


def test_task_history_keeps_the_tasks_that_ended_last_despite_clock_jumps(world):
    stopped = []
    for number in range(2, 12):
        stopped += [task.id for task in world.running()]
        world.jump(-YEAR)
        world.service(a_service(replicas=1, image=f"app:{number}"))
        world.run()
        world.pass_time(3600)
    world.jump(11 * YEAR)
    world.run()
    assert {t.id for t in world.store.tasks() if t.status.state.ended} == set(stopped[-4:])


def test_a_task_that_no_other_node_can_run_waits_for_its_node(world):
    first = original(world)
    world.nodes(*(a_node(node_id, cpus=0) for node_id in ("n1", "n2")))
    world.service(a_service(replicas=1, placement=Placement(constraints=("node.id==n0",))))
    lose(world)
    world.run()
    world.pass_time(10 * SETTLED)
    world.run()
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [first.id]


def test_a_task_ended_by_a_reboot_is_not_restarted_beside_its_successor(world):
    second = lose(world)
    assert [c.desired for c in lost_nodes.stop_ended(world.store, "n0", running=())] == [None]
    world.run()
    (stop,) = lost_nodes.stop_ended(world.store, "n0", running=())
    assert lost_nodes.stop_ended(world.store, "n0", running=(stop.id,)) == []
    world.ok(ChangeTasks(changes=(stop,)))
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [second.id]


def test_a_halted_task_of_a_returning_node_gives_way_to_its_running_successor(world):
    first = original(world)
    second = lose(world)
    world.run()
    halted = TaskStatus(state=TaskState.RUNNING, at=world.now, halted=True)
    world.ok(ReportTasks(node_id="n0", reports=(TaskReport(first.id, halted),)))
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [second.id]


def test_a_task_that_restarted_while_its_node_was_cut_off_stays_when_the_node_returns(world):
    first = original(world)
    world.report(first.id, TaskState.RUNNING, halted=True)
    lose(world)
    world.ok(ChangeTasks(changes=tuple(lost_nodes.stop_ended(world.store, "n0", [first.id]))))
    for task in world.store.tasks():
        if task.id != first.id:
            world.report(task.id, TaskState.RUNNING)
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [first.id]


def test_the_oldest_of_three_tasks_in_a_slot_stays_when_their_nodes_return(world):
    first = original(world)
    second = lose(world)
    world.run()
    lose(world, world.task(second.id).node_id)
    world.run()
    assert len(world.running()) == 3
    world.node_state(world.task(second.id).node_id, NodeState.READY)
    world.run()
    assert {task.id for task in world.wanted()} == {first.id, second.id}
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == [first.id]


def test_a_node_outage_uses_up_no_restart_attempt(world):
    world.service(a_service(replicas=1, restart=RestartPolicy(max_attempts=1)))
    world.run()
    first = original(world)
    for _ in range(3):
        lose(world, first.node_id)
        world.run()
        world.node_state(first.node_id, NodeState.READY)
        assert survivors(world) == [first.id]


@pytest.mark.parametrize(
    ("condition", "end"), [("none", TaskState.FAILED), ("on-failure", TaskState.COMPLETE)]
)
def test_the_restart_policy_applies_to_the_exit_of_the_task_that_survived_an_outage(
    world, condition, end
):
    """Its stopped successor is the newer task, but does not show how the slot ended."""
    world.service(a_service(replicas=1, restart=RestartPolicy(condition=condition)))
    world.run()
    first = original(world)
    lose(world, first.node_id)
    world.run()
    world.node_state(first.node_id, NodeState.READY)
    assert survivors(world) == [first.id]
    world.pass_time(60)
    world.report(first.id, end)
    for limit in (5, 1):
        world.history_limit(limit)
        world.pass_time(60)
        assert survivors(world) == []
        (reason,) = result_of(health.evaluate_health(world.store, world.found())).reasons
        assert reason.task.id == first.id


def test_a_failed_successor_is_not_reaped_while_the_lost_node_is_down(world):
    """Otherwise successors would follow each other despite restart condition none."""
    world.history_limit(0)
    world.service(a_service(replicas=1, restart=RestartPolicy(condition="none")))
    world.run()
    second = lose(world)
    world.report(second.id, TaskState.FAILED)
    world.pass_time(10)
    world.run()
    assert [task.id for task in world.wanted()] == [original(world).id]
    assert world.task(second.id).status.state is TaskState.FAILED


def test_a_lost_task_does_not_resume_after_its_service_was_scaled_to_zero(world):
    lose(world)
    world.run()
    old = world.found().spec
    none = replace(old, mode=ServiceMode(replicated=Replicated(replicas=0)))
    world.service(replace(world.found(), spec=none))
    world.run()
    world.node_state("n0", NodeState.READY)
    assert survivors(world) == []


def test_the_task_of_a_node_that_left_the_cluster_is_stopped_at_once(world):
    node = world.store.node("n0")
    assert node is not None
    assert node.description is not None
    left = replace(node.description, credentials=Credentials())
    world.ok(ChangeNodes(changes=(NodeChange(id="n0", description=left),)))
    second = lose(world)
    world.run()
    assert [task.id for task in world.wanted()] == [second.id]


def test_spreading_over_zones_ignores_tasks_on_down_nodes(world):
    """Otherwise new tasks would avoid the lost node's zone, although it has room."""
    zones = {"n0": "a", "n1": "a", "n2": "b"}
    world.nodes(*(a_node(node_id, labels={"zone": zone}) for node_id, zone in zones.items()))
    even = PlacementPreference(spread=SpreadOver(spread_descriptor="node.labels.zone"))
    world.service(a_service("even", replicas=8, placement=Placement(preferences=(even,))))
    world.run()
    world.node_state("n0", NodeState.DOWN)
    world.run()
    world.service(a_service("even", replicas=10, placement=Placement(preferences=(even,))))
    world.run()
    living = Counter(task.node_id for task in world.running("even") if task.node_id != "n0")
    assert living == {"n1": 5, "n2": 5}


def test_a_global_task_resumes_when_its_node_returns(world):
    world.service(a_service("agent", replicas=None))
    world.run()
    before = {task.id for task in world.wanted("agent")}
    world.node_state("n0", NodeState.DOWN)
    world.run()
    world.pass_time(2 * SETTLED)
    world.run()
    world.node_state("n0", NodeState.READY)
    world.run()
    assert {task.id for task in world.running("agent")} == before


def test_the_api_shows_a_lost_task_as_shut_down_and_counts_only_its_successor(world):
    first = original(world)
    second = lose(world)
    world.run()
    shown = lost_nodes.displayed_task(world.store, world.task(first.id))
    assert (shown.desired, shown.status.err) == (TaskState.SHUTDOWN, lost_nodes.MAY_RUN)
    assert lost_nodes.displayed_task(world.store, world.task(second.id)) is world.task(second.id)
    criteria = {"service": ("web",), "desired-state": ("running",)}
    assert [task.id for task in filters.filter_tasks(world.store, criteria) if task] == [second.id]
    counted = wire(result_of(service_status.task_counts(world.found(), world.store)))
    assert (counted["RunningTasks"], counted["DesiredTasks"]) == (1, 1)
