"""A node that stands still, or is cut off: which of two tasks stays when it is back."""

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

from tests.fakes.world import World, a_node, a_service, result_of

SETTLED = lost_nodes.SETTLED_AFTER / SECOND


@pytest.fixture
def world():
    """One task, on n0, and two nodes without."""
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
    """The node is down; returns the successor of its task, as soon as that is placed."""
    world.pass_time(1)
    world.node_state(node_id, NodeState.DOWN)
    world.settle()
    return max(world.wanted(), key=lambda task: task.created_at)


def stay(world: World) -> list[str]:
    """The tasks that are left when all is done."""
    world.run()
    assert [task.id for task in world.wanted()] == [task.id for task in world.running()]
    return [task.id for task in world.wanted()]


def test_the_original_stays_though_its_successor_runs(world):
    first = original(world)
    second = lose(world)
    world.run()
    assert second.node_id != "n0"
    assert {task.id for task in world.running()} == {first.id, second.id}
    world.pass_time(60)
    world.node_state("n0", NodeState.READY)
    assert stay(world) == [first.id]


@pytest.mark.parametrize("fate", ["drained", "removed"])
def test_the_successor_runs_on_if_the_lost_node_is_given_up(world, fate):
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


def test_the_original_stays_while_its_successor_is_placed(world):
    first = original(world)
    lose(world)
    world.node_state("n0", NodeState.READY)
    assert stay(world) == [first.id]


def test_a_successor_that_ran_for_long_has_the_slot_for_good(world):
    second = lose(world)
    world.run()
    due = world.orchestrate().wake_at
    assert due == world.task(second.id).running_at + lost_nodes.SETTLED_AFTER
    world.now = due
    world.run()
    assert [task.id for task in world.wanted()] == [second.id]
    world.node_state("n0", NodeState.READY)
    assert stay(world) == [second.id]


YEAR = 365 * 24 * 3600


@pytest.mark.parametrize("jump", [-10 * YEAR, -YEAR, -60, YEAR])
def test_the_original_stays_if_a_wrong_clock_dated_its_successor(world, jump):
    first = original(world)
    world.jump(jump)
    lose(world)
    world.run()
    assert len(world.running()) == 2
    world.jump(-jump)
    world.run()
    world.node_state("n0", NodeState.READY)
    assert stay(world) == [first.id]


def test_the_original_stays_if_a_clock_that_was_ahead_dated_it(world):
    world.jump(YEAR)
    world.service(a_service(replicas=1, image="app:2"))
    world.run()
    first = original(world)
    world.jump(-YEAR)
    lose(world, first.node_id)
    world.run()
    assert len(world.running()) == 2
    world.node_state(first.node_id, NodeState.READY)
    assert stay(world) == [first.id]


@pytest.mark.parametrize("jump", [-YEAR, -3600, 600, 2 * 24 * 3600, 10 * YEAR])
def test_five_minutes_must_really_pass_after_a_jump_of_the_clock(world, jump):
    """So it is with a new leader, whose clock may be another."""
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


def test_the_history_keeps_the_tasks_that_ended_last_whatever_their_dates(world):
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
    assert stay(world) == [first.id]


def test_what_a_reboot_ended_is_not_started_beside_its_successor(world):
    second = lose(world)
    assert lost_nodes.stop_ended(world.store, "n0", running=()) == []
    world.run()
    (stop,) = lost_nodes.stop_ended(world.store, "n0", running=())
    assert lost_nodes.stop_ended(world.store, "n0", running=(stop.id,)) == []
    world.ok(ChangeTasks(changes=(stop,)))
    world.node_state("n0", NodeState.READY)
    assert stay(world) == [second.id]


def test_a_task_without_a_process_gives_way_to_one_that_runs(world):
    first = original(world)
    second = lose(world)
    world.run()
    halted = TaskStatus(state=TaskState.RUNNING, at=world.now, halted=True)
    world.ok(ReportTasks(node_id="n0", reports=(TaskReport(first.id, halted),)))
    world.node_state("n0", NodeState.READY)
    assert stay(world) == [second.id]


def test_the_oldest_of_three_stays(world):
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
    assert stay(world) == [first.id]


def test_a_standstill_uses_up_no_attempt(world):
    world.service(a_service(replicas=1, restart=RestartPolicy(max_attempts=1)))
    world.run()
    first = original(world)
    for _ in range(3):
        lose(world, first.node_id)
        world.run()
        world.node_state(first.node_id, NodeState.READY)
        assert stay(world) == [first.id]


@pytest.mark.parametrize(
    ("condition", "end"), [("none", TaskState.FAILED), ("on-failure", TaskState.COMPLETE)]
)
def test_the_restart_policy_judges_the_original_that_stayed(world, condition, end):
    """Its stopped successor is the newer task, but says nothing of how the slot ended."""
    world.service(a_service(replicas=1, restart=RestartPolicy(condition=condition)))
    world.run()
    first = original(world)
    lose(world, first.node_id)
    world.run()
    world.node_state(first.node_id, NodeState.READY)
    assert stay(world) == [first.id]
    world.pass_time(60)
    world.report(first.id, end)
    for limit in (5, 1):
        world.history_limit(limit)
        world.pass_time(60)
        assert stay(world) == []
        (reason,) = result_of(health.evaluate_health(world.store, world.found())).reasons
        assert reason.task.id == first.id


def test_a_successor_that_failed_is_remembered_while_the_node_is_down(world):
    """Else one followed another, though the service asks for no restart."""
    world.history_limit(0)
    world.service(a_service(replicas=1, restart=RestartPolicy(condition="none")))
    world.run()
    second = lose(world)
    world.report(second.id, TaskState.FAILED)
    world.pass_time(10)
    world.run()
    assert [task.id for task in world.wanted()] == [original(world).id]
    assert world.task(second.id).status.state is TaskState.FAILED


def test_a_slot_that_is_not_wanted_any_more_has_nothing_to_come_back_to(world):
    lose(world)
    world.run()
    old = world.found().spec
    none = replace(old, mode=ServiceMode(replicated=Replicated(replicas=0)))
    world.service(replace(world.found(), spec=none))
    world.run()
    world.node_state("n0", NodeState.READY)
    assert stay(world) == []


def test_a_node_that_left_is_not_waited_for(world):
    node = world.store.node("n0")
    assert node is not None
    assert node.description is not None
    left = replace(node.description, credentials=Credentials())
    world.ok(ChangeNodes(changes=(NodeChange(id="n0", description=left),)))
    second = lose(world)
    world.run()
    assert [task.id for task in world.wanted()] == [second.id]


def test_new_tasks_are_spread_as_if_the_lost_ones_were_gone(world):
    """Else they would flee the zone of the lost node, though it has room."""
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


def test_a_global_task_goes_on_with_its_node(world):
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


def test_users_see_one_task_in_a_slot(world):
    first = original(world)
    second = lose(world)
    world.run()
    shown = lost_nodes.displayed_task(world.store, world.task(first.id))
    assert (shown.desired, shown.status.err) == (TaskState.SHUTDOWN, lost_nodes.MAY_RUN)
    assert lost_nodes.displayed_task(world.store, world.task(second.id)) is world.task(second.id)
    asked = {"service": ("web",), "desired-state": ("running",)}
    assert [task.id for task in filters.filter_tasks(world.store, asked) if task] == [second.id]
    counted = result_of(service_status.task_counts_to_json(world.found(), world.store))
    assert (counted["RunningTasks"], counted["DesiredTasks"]) == (1, 1)
