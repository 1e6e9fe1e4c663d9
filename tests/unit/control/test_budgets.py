"""Planned stops obey budgets and say what they wait for; without a budget, risky ones warn."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace
from swarmlet.control import evictions, lost_nodes, planned_work
from swarmlet.control.budgets import Gate, budget_of
from swarmlet.model.budgets import GROUP, MIN_AVAILABLE, NAME, Minimum
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Placement, PortConfig, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.records import OperationKind
from swarmlet.state.commands import ChangeTasks, TaskAnnotation

from tests.fakes.placement import PlacementWorld, policy
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_job, a_node, a_service
from tests.unit.control.volumes.cluster import change_group, operation

MAJORITY = {MIN_AVAILABLE.name: "majority"}
ALL_AT_ONCE = UpdateConfig(parallelism=0)
ONE_PER_NODE = Placement(max_replicas=1)


class Counting:
    """Keeps the lowest number of serving members after any command since ``watch``."""

    least = 0

    def serving(self):
        tasks = (task for task in self.store.tasks() if task.service_id != "big")
        down = self.store.down_nodes()
        return len({t.slot_key for t in tasks if t.serves and t.node_id not in down})

    def watch(self):
        self.least = self.serving()

    def do(self, *commands):
        outcomes = super().do(*commands)
        self.least = min(self.least, self.serving())
        return outcomes

    def set_unready(self, task, reason="no leader"):
        self.report(task.id, TaskState.RUNNING, unready=reason)

    def images(self):
        return sorted(task.spec.container.image for task in self.store.tasks() if task.serves)

    def lines(self, name="web"):
        return list(planned_work.notes(self.store, self.found(name), self.now))

    def override(self, name="web"):
        due = planned_work.due_tasks(self.store, self.found(name))
        annotations = [TaskAnnotation(id=task.id, is_overridden=True) for task in due]
        self.ok(*evictions.annotation_commands(annotations))


class Cluster(Counting, PlacementWorld):
    pass


class ClusterWithVolumes(Counting, VolumeWorld):
    def go_on(self):
        for _ in range(24):
            self.rest()
            self.pass_time(5)


def members(**options):
    defaults = {"labels": MAJORITY, "update": ALL_AT_ONCE, "rollback": ALL_AT_ONCE}
    return a_service(**defaults | options)


def deployed(*services, nodes=3):
    world = Cluster(nodes)
    for service in services:
        world.service(service)
    world.run()
    world.watch()
    return world


@pytest.mark.parametrize(
    ("text", "size", "minimum"),
    [("2", 5, 2), ("50%", 3, 2), ("50%", 4, 2), ("majority", 4, 3), ("majority", 5, 3)],
)
def test_a_minimum_is_rounded_up(text, size, minimum):
    assert Minimum(text).of(size) == minimum


@pytest.mark.parametrize("text", ["", "-1", "101%", "most", "1.5", "2 %"])
def test_a_wrong_minimum_is_refused(text):
    with pytest.raises(ValueError, match="a number, a percentage or majority"):
        MIN_AVAILABLE.parse(text)


def test_a_useless_budget_is_refused_and_one_that_allows_no_stop_gets_a_warning():
    assert (
        "no effect alone" in dict(GROUP.problems(members(labels={NAME.name: "a"}).spec))[NAME.name]
    )
    assert dict(GROUP.problems(a_job(labels=MAJORITY).spec))
    assert "2 of 2 must serve" in next(GROUP.warnings(members(replicas=2).spec))[1]
    assert not list(GROUP.warnings(members().spec))


@pytest.mark.parametrize("replicas", [3, None], ids=["replicated", "global"])
@pytest.mark.parametrize(("labels", "least"), [(MAJORITY, 2), ({}, 0)])
def test_an_update_and_its_rollback_keep_the_budget(replicas, labels, least):
    world = deployed(members(replicas=replicas, labels=labels))
    world.update(members(replicas=replicas, labels=labels, image="app:2"))
    assert world.finish().state is UpdateState.COMPLETED
    assert world.images() == ["app:2"] * 3
    world.roll_back()
    assert world.finish().state is UpdateState.ROLLBACK_COMPLETED
    assert (world.images(), world.least) == (["app:1"] * 3, least)


def test_a_rollback_to_a_version_without_a_budget_obeys_the_budget_of_the_undone_version():
    world = deployed(members(labels={}))
    world.update(members(image="app:2"))
    world.finish()
    world.roll_back()
    world.finish()
    assert (world.images(), world.least) == (["app:1"] * 3, 2)
    assert budget_of(world.store, world.found()) is None


def with_one_member_down():
    world = deployed(members(placement=ONE_PER_NODE))
    world.node_state("n2", NodeState.DOWN)
    world.go_on()
    world.watch()
    return world


def test_an_update_waits_for_a_missing_member_and_names_it():
    world = with_one_member_down()
    (missing,) = (task for task in world.wanted() if not task.serves)
    world.update(members(placement=ONE_PER_NODE, image="app:2"))
    world.go_on(seconds=3600, step=100)
    status = world.found().update_status
    assert (status.state, world.least) == (UpdateState.UPDATING, 2)
    assert f"name-web.{missing.slot} to serve, since 2 of 3 must serve" in status.message
    assert "swarmlet service override name-web" in world.lines()[1]
    world.node_state("n2", NodeState.READY)
    world.finish()
    assert (world.images(), world.least) == (["app:2"] * 3, 2)


@pytest.mark.parametrize("state", [NodeState.DOWN, NodeState.DISCONNECTED])
def test_a_task_that_died_with_its_host_does_not_count_for_the_budget_when_the_node_returns(state):
    world = deployed(members(placement=ONE_PER_NODE))
    world.node_state("n2", state)
    world.update(members(image="app:2", placement=ONE_PER_NODE))
    world.settle()
    world.ok(ChangeTasks(changes=tuple(lost_nodes.stop_ended(world.store, "n2", running=()))))
    world.node_state("n2", NodeState.READY)
    world.settle()
    assert {task.node_id for task in world.store.tasks() if task.serves} == {"n0", "n1"}


def test_an_update_is_not_complete_while_a_member_that_came_back_still_stops():
    ports = (PortConfig(target_port=80, published_port=80, publish_mode="host"),)
    world = deployed(members(ports=ports))
    world.node_state("n2", NodeState.DOWN)
    world.go_on(seconds=20)
    world.update(members(ports=ports, image="app:2"))
    world.go_on(seconds=20)
    world.node_state("n2", NodeState.READY)
    (old,) = world.store.tasks_on_node("n2")
    world.goal = lambda task: task.status.state if task.id == old.id else Cluster.goal(world, task)
    world.go_on()
    assert world.found().is_updating
    del world.goal
    world.finish()
    assert (world.images(), world.least) == (["app:2"] * 3, 2)


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("replicas", [3, None], ids=["replicated", "global"])
def test_of_two_drains_at_once_one_waits_until_it_is_overridden(replicas, order):
    update = UpdateConfig(parallelism=0, order=order)
    world = deployed(members(replicas=replicas, placement=ONE_PER_NODE, update=update))
    world.drain("n0")
    world.drain("n1")
    world.go_on(seconds=3600, step=30)
    assert (world.serving(), world.least) == (2, 2)
    assert "waits for" in world.lines()[1]
    world.override()
    world.go_on(seconds=600, step=30)
    assert world.places() == {"n2": 1}


@pytest.mark.parametrize("update", [None, ALL_AT_ONCE], ids=["at once", "gradually"])
@pytest.mark.parametrize(("first", "second"), [("n0", "n1"), ("n1", "n0")])
def test_two_drains_do_not_deadlock_over_the_budgets_of_two_services(first, second, update):
    shape = {"placement": ONE_PER_NODE, "update": update}
    world = deployed(members(**shape), members(service_id="db", **shape))
    world.set_unready(next(t for t in world.wanted("db") if t.node_id == "n2"))
    for node in (first, second):
        world.drain(node)
        world.go_on(seconds=10)
    world.set_unready(next(t for t in world.wanted("db") if t.node_id == "n2"), reason="")
    world.go_on()
    assert Counter(t.node_id for t in world.store.tasks() if t.serves) == {second: 2, "n2": 2}


def test_an_override_of_a_budget_expires():
    world = with_one_member_down()
    annotations = [TaskAnnotation(id=task.id, is_overridden=True) for task in world.wanted()]
    world.ok(*evictions.annotation_commands(annotations))
    world.pass_time(3600)
    world.drain("n0")
    world.go_on(seconds=600, step=30)
    assert world.least == 2


def test_a_stop_that_was_decided_before_a_member_failed_is_refused():
    world = deployed(members())
    world.update(members(image="app:2"))
    world.settle()
    world.obey()  # the successors are prepared
    late = world.orchestrate().commands
    world.report(max(world.running(), key=lambda task: task.slot).id, TaskState.FAILED)
    before = world.wanted()
    assert all(world.do(*late))
    assert (world.wanted(), world.least) == (before, 2)


def a_member(name, stack="db", **options):
    labels = MAJORITY | {NAME.name: "voters", STACK_LABEL: stack}
    return members(service_id=name, replicas=1, labels=labels, **options)


def test_services_that_name_a_budget_are_updated_in_turn():
    world = deployed(*map(a_member, "abc"))
    for name in "abc":
        world.update(a_member(name, image="app:2"))
    world.go_on()
    assert (world.images(), world.least) == (["app:2"] * 3, 2)


def test_a_shared_budget_holds_until_the_last_of_its_services_has_rolled_back():
    world = deployed(*(a_service(name, replicas=1, labels={STACK_LABEL: "db"}) for name in "abc"))
    for name in "abc":
        world.update(a_member(name, image="app:2"))
    world.go_on()
    for name in "abc":
        world.roll_back(name)
    for _ in range(30):  # each rollback ends before the next task starts
        world.settle()
        world.pass_time(60)
        world.settle()
        world.obey()
    assert (world.images(), world.least) == (["app:1"] * 3, 2)


def test_a_task_whose_successor_serves_is_stopped_although_the_budget_is_not_met():
    options = {"labels": {MIN_AVAILABLE.name: "3"}, "update": UpdateConfig(order="start-first")}
    world = deployed(members(**options))
    old, _, missing = sorted(world.wanted(), key=lambda task: task.slot)
    world.set_unready(missing)
    world.update(members(image="app:2", **options))
    world.settle()
    (successor,) = (t for t in world.wanted() if t.slot == old.slot and t.id != old.id)
    world.report(successor.id, TaskState.RUNNING)
    world.settle()
    assert not world.task(old.id).is_active


def test_another_stack_cannot_join_a_budget():
    world = deployed(*map(a_member, "abc"), a_member("d", stack="other"))
    assert budget_of(world.store, world.found("a")) == (("a", "b", "c"), 3, 2)


@pytest.mark.parametrize("broken", [1, 2, 3])
def test_a_budget_does_not_block_an_update_that_replaces_unready_members(broken):
    world = deployed(members(update=UpdateConfig(parallelism=1)))
    for task in world.wanted()[-broken:]:
        world.set_unready(task)
    world.watch()
    world.update(members(image="app:2", update=UpdateConfig(parallelism=1)))
    world.finish()
    assert (world.images(), world.least) == (["app:2"] * 3, 3 - broken)


@pytest.mark.parametrize("absence", ["starting", "node down"])
def test_a_budget_does_not_block_the_stop_of_a_task_that_is_already_unavailable(absence):
    world = deployed(members(placement=ONE_PER_NODE))
    if absence == "starting":
        world.fates["app:1"] = TaskState.STARTING
        world.report(world.wanted()[0].id, TaskState.FAILED)
        world.go_on(seconds=20)
    missing, unready, serving = sorted(world.wanted(), key=lambda task: task.slot)
    if absence == "node down":
        world.node_state(missing.node_id, NodeState.DOWN)
    world.set_unready(unready)
    gate = Gate(world.store, world.now)
    assert gate.obstacle(serving)
    assert not gate.obstacle(world.task(missing.id))


def test_a_drain_waits_minutes_before_it_stops_a_member_whose_check_times_out():
    world = with_one_member_down()
    slow = next(task for task in world.wanted() if task.node_id == "n0")
    world.set_unready(slow, "readiness check failed: no answer within 5s")
    world.drain("n0")
    world.go_on(seconds=240)
    assert world.task(slow.id).is_active
    world.go_on(seconds=120)
    assert world.places().get("n0") is None


def test_a_drain_does_not_stop_members_that_have_only_just_become_unready():
    world = deployed(members(placement=ONE_PER_NODE))
    tasks = world.wanted()
    for task in tasks:
        world.set_unready(task)
    world.drain("n0")
    world.drain("n1")
    world.go_on(seconds=20)
    assert all(world.task(task.id).is_active for task in tasks)


def test_a_rebalance_keeps_the_budget():
    world = deployed(members(replicas=6, labels={MIN_AVAILABLE.name: "5"}), nodes=1)
    world.nodes(a_node("n1"))
    world.rebalance()
    assert (world.places(), world.least) == ({"n0": 3, "n1": 3}, 5)


def test_preemption_waits_for_a_budget_and_names_it_until_it_is_overridden():
    world = deployed(members(cpus=8))
    world.deploy("big", replicas=2, cpus=8, labels=policy(priority=10))
    world.go_on()
    assert (world.places("big").total(), world.least) == (1, 2)
    (waiting,) = (task for task in world.wanted("big") if not task.node_id)
    assert waiting.status.err.endswith("preemption waits for the budget of name-web")
    assert "swarmlet service override name-web" in world.lines()[1]
    world.override()
    world.go_on()
    assert (world.places("big").total(), world.serving()) == (2, 1)


def with_own_volumes(**labels):
    world, service = ClusterWithVolumes(), with_volumes("web", "data-{{.Task.Slot}}", replicas=3)
    labels |= {"swarmlet.volumes.policy": "move"}
    world.service(replace(service, spec=replace(service.spec, labels=labels)))
    world.rest()
    world.watch()
    return world


@pytest.mark.parametrize(("labels", "least"), [(MAJORITY, 2), ({}, 1)])
def test_two_moves_of_volumes_take_turns(labels, least):
    world = with_own_volumes(**labels)
    target = world.group("data-3").primary
    for name in ("data-1", "data-2"):
        move = operation(OperationKind.MOVE, target, (name,), request_id=name)
        change_group(world, name, requested=move)
    world.go_on()
    assert [task.node_id for task in world.running()] == [target] * 3
    assert world.least == least


def test_a_stop_that_leaves_a_minority_of_tasks_with_volumes_gets_a_warning():
    world = with_own_volumes()
    first, second, _ = world.wanted()
    assert planned_work.risk_warnings(world.store, [first]) == []
    world.report(second.id, TaskState.FAILED)
    assert "leaves 1 of 3 members" in planned_work.risk_warnings(world.store, [first])[0]
    stateless = deployed(members(labels={}))
    assert planned_work.risk_warnings(stateless.store, stateless.wanted()) == []


@pytest.mark.parametrize("seed", range(20))
def test_planned_work_in_any_order_keeps_the_budget_and_ends(seed):
    rng = random.Random(seed)
    shape = {"replicas": rng.choice((3, 4, None)), "placement": rng.choice((None, ONE_PER_NODE))}
    world = deployed(members(**shape), nodes=4)
    for number in range(12):
        order = UpdateConfig(
            parallelism=rng.randint(0, 2), order=rng.choice(("stop-first", "start-first"))
        )
        match rng.choice(("update", "roll back", "drain", "drain", "activate", "rebalance")):
            case "roll back" if world.found().previous_spec:
                world.roll_back()
            case "update" | "roll back":
                world.update(members(**shape, image=f"app:{number}", update=order, rollback=order))
            case "drain":
                world.drain(f"n{rng.randrange(4)}")
            case "activate":
                world.nodes(a_node(f"n{rng.randrange(4)}"))
            case "rebalance":
                world.do(*world.plan().commands())
        for _ in range(rng.randrange(8)):
            rng.choice((world.settle, world.settle, world.obey, world.elect))()
            world.pass_time(rng.choice((0, 1, 200)))
    world.nodes(*(a_node(f"n{number}") for number in range(4)))
    world.go_on(seconds=900, step=30)
    size = shape["replicas"] or 4
    assert world.least >= size // 2 + 1
    assert world.images() == [world.found().spec.task_template.container.image] * size
