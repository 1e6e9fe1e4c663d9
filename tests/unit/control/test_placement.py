"""Strategies, preferences, affinities, measured use and preemption."""

import pytest
from msgspec.structs import replace
from swarmlet.control.evictions import annotation_commands
from swarmlet.control.placement.measured_use import usage_change
from swarmlet.model import service_labels
from swarmlet.model.dashboard import TaskUsage
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.placement import NEEDS_UPGRADE
from swarmlet.model.specs import PortConfig

from tests.fakes.placement import START_FIRST, PlacementWorld, policy, with_volume
from tests.fakes.world import a_node, a_service


@pytest.mark.parametrize(("strategy", "pending"), [("spread", 8), ("pack", 0)])
def test_200_mixed_tasks_fit_only_if_they_are_packed(strategy, pending):
    world = PlacementWorld(16)
    world.configure(strategy=strategy)
    for name, replicas, cpus in (("small", 160, 0.25), ("medium", 32, 1), ("large", 8, 4)):
        world.service(a_service(name, replicas=replicas, cpus=cpus))
        world.pass_time(1)
        world.settle()
    assert len(world.refusals()) == pending


def test_the_pack_strategy_fills_the_largest_node_unless_a_service_chooses_spread():
    world = PlacementWorld(2)
    world.nodes(a_node("big", cpus=16))
    world.configure(strategy="pack")
    world.deploy(replicas=5, cpus=4)
    world.deploy("api", labels=policy(strategy="spread"))
    assert world.places() == {"big": 4, "n0": 1}
    assert len(world.places("api")) == 3
    assert world.notes() == ["strategy pack (cluster)"]


def test_preferred_nodes_fill_in_order():
    world = PlacementWorld()
    world.deploy(cpus=4, labels=policy(prefer="node.id==n2, node.id==n0"))
    assert world.places() == {"n2": 2, "n0": 1}


@pytest.mark.parametrize("labels", [policy(strategy="pack"), policy(prefer="node.id==n0")])
def test_a_scale_down_frees_the_node_that_was_filled_last(labels):
    world = PlacementWorld(2)
    for replicas in (3, 2):
        world.deploy(replicas=replicas, cpus=4, labels=labels)
    assert world.places() == {"n0": 2}


def test_an_affinity_waits_for_its_service_and_names_it():
    world = PlacementWorld()
    world.deploy(replicas=2, labels=policy(affinity="name-db"))
    assert (
        world.refusals()[0] == "no suitable node (affinity with name-db not satisfied on 3 nodes)"
    )
    assert "there is no such service" in world.notes()[1]
    world.deploy("db", replicas=1)
    assert world.places() == dict.fromkeys(world.places("db"), 2)


def test_an_anti_affinity_binds_both_services_until_its_label_is_removed():
    world = PlacementWorld()
    world.deploy(labels=policy(anti_affinity="name-db"))
    world.deploy("db", replicas=1)
    assert world.refusals() == [
        "no suitable node (anti-affinity with name-web not satisfied on 3 nodes)"
    ]
    world.deploy()
    assert not world.refusals()


def test_anti_affinity_counts_a_task_that_is_being_replaced():
    world, labels = PlacementWorld(1), policy(anti_affinity="name-db")
    world.deploy(replicas=1, labels=labels, update=START_FIRST)
    world.service(a_service("db", replicas=1))
    world.update(a_service(replicas=1, cpus=9, labels=labels, update=START_FIRST))
    world.run()
    assert not world.places("db")


@pytest.mark.parametrize(("kind", "beside"), [("soft_affinity", 2), ("soft_anti_affinity", 1)])
def test_a_soft_affinity_gives_way_when_its_nodes_are_full(kind, beside):
    world = PlacementWorld(2)
    world.deploy("db", replicas=1)
    (home,) = world.places("db")
    world.deploy(replicas=2, cpus=4, labels=policy(**{kind: "name-db"}))
    assert len(world.places()) == 1
    world.deploy(replicas=3, cpus=4, labels=policy(**{kind: "name-db"}))
    assert (world.places()[home], world.places().total()) == (beside, 3)


def test_an_affinity_name_resolves_to_the_service_of_the_same_stack_first():
    world = PlacementWorld()
    for name in ("db", "shop_db"):
        service = a_service(name, replicas=1)
        world.service(replace(service, spec=replace(service.spec, name=name)))
    world.deploy(replicas=1, labels=policy(affinity="db") | {STACK_LABEL: "shop"})
    assert world.places() == world.places("shop_db") != world.places("db")


def measure(world, gigabytes):
    used = {task.id: TaskUsage(memory=int(gigabytes * 2**30)) for task in world.wanted()}
    notes = [note for task in world.wanted() if (note := usage_change(world.store, task, used))]
    world.ok(*annotation_commands(notes))
    return len(notes)


def test_measured_use_fills_nodes_and_leaves_no_task_pending():
    world = PlacementWorld(2)
    world.configure(strategy="pack", resources="measured")
    world.deploy(replicas=1)
    assert (measure(world, 3), measure(world, 3.5)) == (1, 0)
    world.deploy(replicas=3)
    assert world.places() == {"n0": 2, "n1": 1}
    world.deploy(replicas=8)
    assert world.places() == {"n0": 4, "n1": 4}


def test_a_rebalance_relieves_a_node_that_is_full_by_measured_use():
    world = PlacementWorld()
    world.deploy(labels=policy(strategy="pack", resources="measured"))
    measure(world, 3)
    world.rebalance()
    assert world.places() == {"n0": 2, "n1": 1}
    assert not world.plan().moves


def test_preemption_evicts_few_low_priority_tasks_and_reserves_the_room_across_an_election():
    world = PlacementWorld(1)
    world.deploy("api", cpus=1)
    world.deploy("batch", cpus=1, labels=policy(priority=-1))
    world.service(a_service(replicas=1, cpus=4, labels=policy(priority=5)))
    world.settle()
    assert world.events() == [
        f"name-batch.{slot} (priority -1) is preempted on host-n0 by name-web.1 (priority 5)"
        for slot in (2, 3)
    ]
    world.report(next(iter(world.store.stopping_tasks("batch"))).id, TaskState.SHUTDOWN)
    world.elect()
    world.settle()
    assert world.wanted()[0].status.err == "waiting for other tasks to stop on host-n0"
    world.run()
    assert [world.places(name).total() for name in ("web", "api", "batch")] == [1, 3, 1]
    assert not world.events()
    assert "is preempted" in world.notes("batch")[-1]


@pytest.mark.parametrize(
    ("other", "cpus"),
    [
        (a_service("db", replicas=1, cpus=4), 4),
        (a_service("db", replicas=1, cpus=8), 9),
        (a_service("db", replicas=1, cpus=8, labels=policy(priority=5)), 1),
        (a_service("db", replicas=None, cpus=8), 1),
        (with_volume(a_service("db", replicas=1, cpus=8)), 1),
    ],
    ids=["there is room", "it would not help", "same priority", "global", "local data"],
)
def test_nothing_is_preempted_needlessly_or_from_a_protected_service(other, cpus):
    world = PlacementWorld(1)
    world.service(other)
    world.run()
    before = world.wanted("db")
    world.deploy(replicas=1, cpus=cpus, labels=policy(priority=5))
    assert world.wanted("db") == before


def test_a_service_inherits_the_priority_of_one_that_needs_it():
    world = PlacementWorld(1)
    world.deploy("cache", replicas=1, cpus=8)
    world.deploy(replicas=1, labels=policy(priority=2, affinity="name-cache"))
    world.deploy("api", replicas=1, cpus=1, labels=policy(priority=1))
    assert world.places("cache") == {"n0": 1}


def test_nothing_is_preempted_while_stopping_tasks_free_enough_room():
    world = PlacementWorld(2)
    world.deploy("batch", replicas=2, cpus=8)
    world.service(a_service("batch", replicas=1, cpus=8))
    world.deploy(replicas=1, cpus=8, labels=policy(priority=1))
    assert (world.places().total(), world.events()) == (1, [])


def test_a_global_service_preempts_for_its_host_port():
    world = PlacementWorld(2)
    ports = (PortConfig(target_port=80, published_port=80, publish_mode="host"),)
    world.deploy("old", replicas=1, ports=ports)
    world.deploy(replicas=None, ports=ports, labels=policy(priority=1))
    assert (world.places().total(), world.places("old").total()) == (2, 0)


def test_a_preempting_task_is_placed_elsewhere_if_its_nominated_node_goes_down():
    world = PlacementWorld(2)
    world.deploy("batch", replicas=2, cpus=8)
    world.service(a_service(replicas=1, cpus=8, labels=policy(priority=1)))
    world.settle()
    world.node_state(world.wanted()[0].nominated_node, NodeState.DOWN)
    world.run()
    assert world.places().total() == 1


def test_preemption_is_off_with_a_note_until_all_managers_are_upgraded():
    world = PlacementWorld(1)
    world.deploy("batch", replicas=1, cpus=8)
    world.service(a_service(replicas=1, cpus=8, labels=policy(priority=1)))
    world.ok(*world.orchestrate().commands)
    world.store.format = 5
    assert NEEDS_UPGRADE in world.notes()
    world.ok(*world.schedule().commands)
    assert not world.store.stopping_tasks("batch")


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        (policy(strategy="binpack"), "one of spread, pack"),
        (policy(prefer="speed=fast"), "a constraint such as"),
        (policy(priority="9" * 5000), "a whole number from"),
        (policy(affinity="db cache"), "service names such as"),
        (policy(affinity="a," * 8 + "a"), "at most 8"),
        (policy(soft_affinity="name-web"), "is this service"),
        (policy(soft_affinity="db", anti_affinity="db"), "also in an anti-affinity"),
    ],
)
def test_an_invalid_placement_label_is_refused_and_harmless_if_stored(labels, reason):
    world = PlacementWorld(1)
    world.deploy(replicas=1, labels=labels)
    ((_, message),) = service_labels.problems(world.found().spec)
    assert reason in message
    assert world.places() == {"n0": 1}
