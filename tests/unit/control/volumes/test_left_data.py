"""Tasks without a volume policy prefer the node with their data, and data they leave is listed."""

import pytest
from msgspec.structs import replace
from swarmlet.control.placement.rebalancer import RebalancePlan
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.volumes import grouping, left_data, operations, user_requests
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.model.problems import ProblemKind
from swarmlet.model.specs import Availability, Placement, PortConfig, UpdateConfig
from swarmlet.model.volumes.requests import NodeVolume
from swarmlet.state import formats
from swarmlet.state.commands import DeleteNode, DeleteService, NoteVolumeData

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_service, result_of
from tests.unit.control.volumes.cluster import wait
from tests.unit.control.volumes.test_default_policy import (
    choose,
    deploy,
    parted_by_an_update,
    service,
    with_database,
)
from tests.unit.control.volumes.test_volumes import notes

NODES = ("n1", "n2", "n3")
HOST_PORT = (PortConfig(target_port=80, published_port=80, publish_mode="host"),)


def database(ident="web", *, replicas=1, source="data", labels=None, **settings):
    """A service that writes to a volume; ``settings`` are those of ``a_service``."""
    mounts = with_volumes(ident, source).spec.task_template.container.mounts
    service = a_service(ident, replicas=replicas, labels=labels, **settings)
    template = service.spec.task_template
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(service, spec=replace(service.spec, name="db", task_template=template))


def crowded(service, home="n1"):
    """A service's first task runs on ``home``, which the scheduler would now choose last."""
    world = VolumeWorld()
    world.history_limit(0)
    others = [node_id for node_id in NODES if node_id != home]
    for node_id in others:
        world.availability(node_id, Availability.PAUSE)
    world.service(service)
    world.service(a_service("other", replicas=3))
    world.rest()
    world.write()
    for node_id in others:
        world.availability(node_id, Availability.ACTIVE)
    wait(world, 120)
    return world


def nodes_by_slot(world):
    return {t.slot: t.node_id for t in world.store.tasks() if t.serves and t.service_name == "db"}


def change(world, service):
    world.update(service)
    for _ in range(8):
        wait(world, 10)


def crash(world):
    for task in world.running():
        world.report(task.id, TaskState.FAILED)
    wait(world, 10)


def drain(world, node_id):
    world.availability(node_id, Availability.DRAIN)
    wait(world, 10)
    wait(world, 10)


def problems(world):
    found = result_of(find_problems(world.store, world.now))
    return [problem for problem in found if problem.kind is ProblemKind.DATA_LEFT_BEHIND]


def left_on(world):
    return [node_id for left in left_data.find_all(world.store) for node_id in left.left_on]


def stranded(**settings):
    """A world whose service has left its data on n1, which is active again; and its new node."""
    world = crowded(database(**settings))
    drain(world, "n1")
    world.write()
    world.availability("n1", Availability.ACTIVE)
    return world, nodes_by_slot(world)[1]


def test_the_advice_names_the_node_with_the_newest_data_that_was_left_behind():
    world = crowded(database())
    drain(world, "n1")
    second = nodes_by_slot(world)[1]
    drain(world, second)
    (problem,) = problems(world)
    assert f"--from host-{second} --force" in problem.advice


# The node with the data is preferred.


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"update": UpdateConfig(order="start-first")},
        {"ports": HOST_PORT},
        {"placement": Placement(max_replicas=1)},
    ],
    ids=["plain", "start-first", "host-port", "one-per-node"],
)
def test_an_update_keeps_a_task_on_the_node_with_its_data(settings):
    world = crowded(database(**settings))
    change(world, database(image="app:2", **settings))
    [task] = world.running()
    assert (task.node_id, task.spec.container.image) == ("n1", "app:2")
    assert not problems(world)


def test_a_start_first_update_that_needs_another_node_reports_the_data_it_leaves_behind():
    settings = {"ports": HOST_PORT, "update": UpdateConfig(order="start-first")}
    world = crowded(database(**settings))
    change(world, database(image="app:2", **settings))
    assert [task.spec.container.image for task in world.running()] == ["app:2"]
    assert left_on(world) == ["n1"]


def test_a_task_that_keeps_failing_does_not_escape_to_an_empty_volume():
    world = crowded(database())
    world.history_limit(20)
    for _ in range(7):
        crash(world)
        assert nodes_by_slot(world) == {1: "n1"}


def test_a_service_returns_to_its_data_after_it_was_scaled_to_zero():
    world = crowded(database())
    change(world, database(replicas=0))
    assert not world.store.tasks_of_service("web")
    change(world, database())
    assert nodes_by_slot(world) == {1: "n1"}


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_a_service_that_is_created_again_returns_to_its_data(name):
    world = crowded(database())
    world.ok(DeleteService(id="web"))
    wait(world, 3600)
    again = database("again")
    world.service(replace(again, spec=replace(again.spec, name=name)))
    world.rest()
    assert [task.node_id for task in world.store.active_tasks("again")] == ["n1"]
    assert not problems(world)


def test_a_task_returns_to_the_data_of_its_sidecar():
    world = VolumeWorld()
    world.history_limit(0)
    for node in list(world.store.nodes()):
        description = replace(node.description, network_version=NETWORK_VERSION)
        world.nodes(replace(node, description=description))
    world.service(a_service("web", replicas=1))
    world.service(database("helper", labels={"swarmlet.sidecar.of": "name-web"}))
    wait(world, 60)
    first = nodes_by_slot(world)
    on_first = Placement(constraints=(f"node.id=={first[1]}",))
    world.service(a_service("other", replicas=5, placement=on_first))
    change(world, a_service("web", replicas=0))
    change(world, a_service("web", replicas=1))
    assert nodes_by_slot(world) == first


def test_a_new_service_does_not_prefer_the_node_where_another_uses_a_volume_of_that_name():
    world = crowded(database())
    world.service(with_volumes("second", "data"))
    world.rest()
    assert [task.node_id != "n1" for task in world.store.active_tasks("second")] == [True]
    assert not problems(world)


@pytest.mark.parametrize("source", ["data", "data-{{.Task.Slot}}"])
def test_each_replica_keeps_its_own_volume(source):
    world = VolumeWorld()
    world.history_limit(0)
    world.service(database(replicas=3, source=source))
    world.rest()
    first = nodes_by_slot(world)
    assert sorted(first.values()) == list(NODES)
    world.service(
        a_service("other", replicas=5, placement=Placement(constraints=(f"node.id=={first[1]}",)))
    )
    for replicas in (1, 0, 3):
        change(world, database(replicas=replicas, source=source))
        assert not problems(world)
    assert nodes_by_slot(world) == first


def test_a_replica_that_was_drained_onto_anothers_node_returns_to_its_data_at_an_update():
    world = VolumeWorld()
    world.service(database(replicas=3))
    world.rest()
    first = nodes_by_slot(world)
    drain(world, "n1")
    [problem] = problems(world)
    assert "volume move" not in problem.advice
    world.availability("n1", Availability.ACTIVE)
    change(world, database(replicas=3, image="app:2"))
    assert nodes_by_slot(world) == first
    assert not problems(world)


def test_a_rebalance_moves_no_task_away_from_its_data():
    world = crowded(database(replicas=3))
    plan = RebalancePlan(world.store, [world.found()])
    list(plan.compute())
    assert (plan.moves, plan.skipped) == ([], {"db": "its data is local"})


def test_with_an_older_manager_a_task_finds_its_data_from_the_history_of_its_slot():
    world = VolumeWorld()
    world.store.format = world.store.effective_format = formats.V0_4
    world.do = lambda *commands: [world.ok_in_format(formats.V0_4, *commands)] * len(commands)
    world.service(database())
    world.rest()
    first = nodes_by_slot(world)
    world.service(
        a_service("other", replicas=5, placement=Placement(constraints=(f"node.id=={first[1]}",)))
    )
    crash(world)
    assert nodes_by_slot(world) == first
    assert not world.store.volume_uses


# Data that was left behind.


def test_data_that_a_drain_leaves_behind_is_listed_with_its_cause_and_remedies():
    world = crowded(database())
    drain(world, "n1")
    [problem] = problems(world)
    assert problem.title == "db has left data of volume data behind"
    assert problem.service == "db"
    assert problem.reason.endswith("the other data on host-n1 (availability drain)")
    assert "swarmlet volume move data host-n1 --from host-n1 --force" in problem.advice
    assert "swarmlet volume rm --node host-n1 data" in problem.advice


def test_left_data_is_still_reported_after_crashes_scaling_to_zero_and_a_new_deployment():
    world, node_id = stranded()
    crash(world)
    change(world, database(replicas=0))
    assert left_on(world) == ["n1"]
    world.ok(DeleteService(id="web"))
    wait(world, 3600)
    assert not problems(world)
    world.service(database("again"))
    world.rest()
    assert (nodes_by_slot(world), left_on(world)) == ({1: node_id}, ["n1"])


def test_what_a_successor_wrote_during_an_outage_is_listed_when_the_first_task_is_back():
    world = crowded(database())
    world.node_state("n1", NodeState.DOWN)
    wait(world, 60)
    [successor] = [task for task in world.running() if task.node_id != "n1"]
    [problem] = problems(world)
    assert problem.caused_by == ("node-down/n1",)
    world.node_state("n1", NodeState.READY)
    wait(world, 10)
    assert left_on(world) == [successor.node_id]
    crash(world)
    assert (nodes_by_slot(world), left_on(world)) == ({1: "n1"}, [successor.node_id])


def test_data_of_a_task_from_before_the_upgrade_is_reported_as_left_when_its_node_is_lost():
    world = crowded(database())
    world.store.volume_uses.rows.clear()
    world.node_state("n1", NodeState.DOWN)
    wait(world, 60)
    assert left_on(world) == ["n1"]


def test_data_left_behind_is_no_problem_for_a_service_with_policy_none():
    none = {"swarmlet.volumes.policy": "none"}
    world, _ = stranded(labels=none)
    assert not world.store.volume_uses
    world, _ = stranded()
    change(world, database(labels=none))
    assert not problems(world)


def test_left_behind_data_stops_being_a_problem_when_its_volume_or_its_node_is_removed():
    world, _ = stranded()
    world.ok(left_data.note_removed(world.store, "data", "n1"))
    assert not problems(world)
    world, _ = stranded()
    world.ok(DeleteNode(id="n1", expect=world.store.node("n1").version))
    assert not problems(world)


@pytest.mark.parametrize(
    ("listings", "is_gone"),
    [
        ({"n1": [NodeVolume(name="data")]}, False),
        ({}, False),
        ({"n1": [NodeVolume(name="data", size=0)]}, True),
        ({"n1": [NodeVolume(name="other")]}, True),
        ({"n2": [NodeVolume(name="data", storage="nfs")]}, True),
    ],
    ids=["has-files", "not-asked", "empty", "removed", "shared-storage"],
)
def test_left_data_is_forgotten_only_when_its_node_confirms_that_it_is_gone(listings, is_gone):
    world, _ = stranded()
    command = left_data.note_gone(left_data.find(world.store, "data"), listings)
    assert command == (NoteVolumeData(name="data", gone_from=("n1",)) if is_gone else None)


def test_the_advised_move_brings_the_data_back_and_ends_the_problem():
    world, other = stranded()
    first, second = world.disks["n1"].volumes["data"], world.disks[other].volumes["data"]
    choice = user_requests.DataChoice("n1", world.disks["n1"].listed(), force=True)
    node = world.store.node("n1")
    world.ok(
        operations.write(
            user_requests.move_from(world.store, world.locate("data"), node, choice, "r")
        )
    )
    assert not problems(world)
    wait(world, 10)
    assert (nodes_by_slot(world), world.disks["n1"].volumes["data"]) == ({1: "n1"}, first)
    assert world.disks[other].aside == [second]
    assert not world.store.volume_uses


# A policy that is added afterwards.

MOVE = {"swarmlet.volumes.policy": "move"}


@pytest.mark.parametrize("labels", [None, {"swarmlet.volumes.policy": "none"}])
def test_a_new_policy_restarts_nothing_and_reports_the_data_left_on_another_node(labels):
    world, node_id = stranded(labels=labels)
    [task] = world.running()
    change(world, database(labels=MOVE))
    assert [running.id for running in world.running()] == [task.id]
    assert (world.group().primary, left_on(world)) == (node_id, ["n1"])
    assert "volume data has data on host-n1 that the service does not use" in notes(world)

    world.availability("n1", Availability.PAUSE)
    drain(world, node_id)
    assert world.group().primary not in {"n1", node_id}
    change(world, database(labels=MOVE, replicas=0))
    assert left_on(world) == ["n1"]


@pytest.mark.parametrize("founded_with", ["none", "move"])
def test_turning_the_default_policy_on_restarts_nothing_and_still_reports_left_behind_data(
    founded_with,
):
    world, first = with_database(founded_with)
    choose(world, "none")
    drain(world, first)
    world.availability(first, Availability.ACTIVE)
    [task] = world.store.active_tasks("db")
    assert left_on(world) == [first]
    choose(world, "move")
    wait(world, 60)
    assert list(world.store.active_tasks("db")) == [task]
    assert (world.group().primary, left_on(world)) == (task.node_id, [first])


def test_scaled_up_replicas_return_to_the_first_data_and_a_drain_reports_it_as_left_behind():
    world, first = with_database()
    for replicas in (0, 2):
        deploy(world, service("db", replicas=replicas))
    assert first in {task.node_id for task in world.store.active_tasks("db")}
    assert not left_on(world)
    drain(world, first)
    assert left_on(world) == [first]


def test_nobody_is_advised_to_delete_data_that_another_service_still_uses():
    world, home = parted_by_an_update()
    [problem] = problems(world)
    assert "swarmlet volume" not in problem.advice
    assert f"allow only host-{home}" in problem.advice
    assert "swarmlet.volumes.policy to none" in problem.advice

    deploy(world, service("web", on=home))
    assert home not in left_on(world)
    assert not world.group().apart


def test_a_policy_for_a_service_without_tasks_waits_for_a_choice_even_if_a_node_is_down():
    world, node_id = stranded()
    change(world, database(replicas=0))
    world.node_state("n1", NodeState.DOWN)
    change(world, database(labels=MOVE))
    assert world.group().candidates == ("n1", node_id)
    assert not world.running()


@pytest.mark.parametrize(
    ("sizes", "primary"),
    [({"n1": 0, "n2": None}, "n2"), ({"n1": 0, "n2": 0}, ""), ({"n1": 0}, "n1")],
)
def test_an_empty_volume_is_ignored_when_the_node_with_the_data_is_chosen(sizes, primary):
    listings = {node: [NodeVolume(name="data", size=size)] for node, size in sizes.items()}
    group = grouping.locate(VolumeWorld().store, "data", listings)
    assert (group.primary, group.candidates) == (primary, ())
