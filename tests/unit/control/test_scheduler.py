"""The scheduler: filters, ranking, spread preferences, and the errors of pending tasks."""

import pytest
from msgspec.structs import replace
from swarmlet.control import scheduler
from swarmlet.control.filters import FilterReason, explain, explain_briefly
from swarmlet.control.nodeset import NodeSet
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.objects import Network, Node, NodeState, Plugin, Task, TaskState
from swarmlet.model.specs import (
    Availability,
    Driver,
    Placement,
    PlacementPreference,
    Platform,
    PortConfig,
    RestartPolicy,
    SpreadOver,
)
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import ChangeTasks, DeleteNode, TaskChange

from tests.fakes.world import World, a_node, a_service, counted, named

HOST_PORT = PortConfig(target_port=80, published_port=8080, publish_mode="host", protocol="tcp")


def world_with(*nodes: Node) -> World:
    world = World()
    world.nodes(*nodes)
    return world


def spread(*labels: str) -> Placement:
    return Placement(
        preferences=tuple(
            PlacementPreference(spread=SpreadOver(spread_descriptor=label)) for label in labels
        )
    )


def placed(world: World, service: str = "web") -> list[str]:
    return sorted(task.node_id for task in world.wanted(service) if task.node_id)


def refusal(world: World) -> str:
    (text,) = {task.status.err for task in world.wanted() if not task.node_id}
    return text


def test_an_assigned_task_has_dockers_status_message():
    world = world_with(a_node("n0"))
    world.service(a_service(replicas=1))
    world.settle()
    (task,) = world.wanted()
    assert task.status.state is TaskState.ASSIGNED
    assert task.status.message == "scheduler assigned task to node"


def test_a_task_in_an_encrypted_network_needs_a_node_with_tunnel_keys():
    """On a node without a key, the task could reach no other task."""
    world = World()
    hidden = NetworkSpec(name="hidden", options={"encrypted": ""})
    world.networks(Network(id="id-hidden", spec=hidden))
    able = a_node("n1")
    assert able.description is not None
    key = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="
    tunnel = TunnelKeys(lanes=(key, ""))
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=2, networks=("id-hidden",)))
    world.settle()
    assert refusal(world) == "no suitable node (encrypted networks are not possible on 1 node)"
    world.nodes(replace(able, description=replace(able.description, tunnel=tunnel)))
    world.settle()
    assert placed(world) == ["n1", "n1"]


def test_the_scheduler_prefers_fewest_tasks_of_the_service_then_fewest_in_all():
    world = world_with(a_node("n0"), a_node("n1"), a_node("n2"))
    only = Placement(constraints=("node.id == n0",))
    world.service(a_service("other", replicas=3, placement=only))
    world.service(a_service(replicas=2))
    world.settle()
    assert placed(world) == ["n1", "n2"]
    world.service(a_service(replicas=3))
    world.settle()
    assert placed(world) == ["n0", "n1", "n2"]


def test_a_node_where_the_service_keeps_failing_comes_last():
    """Five failures within five minutes count; afterwards the node is ranked normally."""
    world = world_with(a_node("n0"), a_node("n1", availability=Availability.PAUSE))
    world.service(a_service(replicas=5, restart=RestartPolicy(delay=0, max_attempts=9)))
    world.settle()
    for task in world.wanted():
        world.report(task.id, TaskState.FAILED)
    world.nodes(a_node("n1"))
    world.settle()
    assert placed(world) == ["n1"] * 5
    world.pass_time(301)
    world.service(a_service(replicas=9, restart=RestartPolicy(delay=0, max_attempts=9)))
    world.settle()
    assert placed(world).count("n0") == 4


@pytest.mark.parametrize("count", [3, 12])
def test_the_scheduler_tries_the_only_node_that_has_an_image_although_it_is_the_busiest(count):
    world = world_with(a_node("home"))
    world.service(a_service("other", replicas=3))
    world.run()
    world.nodes(*(a_node(f"n{number}") for number in range(count)))
    world.service(a_service(replicas=1, restart=RestartPolicy(delay=0)))
    for _ in range(60):
        world.settle()
        (task,) = world.wanted()
        if task.node_id != "home":
            world.report(task.id, TaskState.REJECTED)
        world.pass_time(5)
    assert task.node_id == "home"


def test_preferences_spread_over_zones_before_nodes():
    """Zone a has one node and zone b two; each zone gets half of the tasks."""
    world = world_with(
        a_node("n0", labels={"zone": "a"}), *(a_node(f"n{i}", labels={"zone": "b"}) for i in (1, 2))
    )
    world.service(a_service(replicas=4, placement=spread("node.labels.zone")))
    world.settle()
    assert placed(world) == ["n0", "n0", "n1", "n2"]


def test_several_spread_preferences_apply_level_by_level():
    """Equal shares for each zone, then for each rack in it. A missing label is a value too."""
    labels = [("a", "1"), ("a", "2"), ("a", "2"), ("b", "1")]
    world = world_with(
        *(a_node(f"n{i}", labels={"zone": z, "rack": r}) for i, (z, r) in enumerate(labels)),
        a_node("n4"),
    )
    world.service(a_service(replicas=12, placement=spread("node.labels.zone", "node.labels.rack")))
    world.settle()
    counts = [placed(world).count(f"n{i}") for i in range(5)]
    assert counts == [2, 1, 1, 4, 4]


def test_tasks_go_to_other_zones_when_one_is_full():
    world = world_with(
        a_node("n0", labels={"zone": "a"}, cpus=1), a_node("n1", labels={"zone": "b"}, cpus=8)
    )
    world.service(a_service(replicas=4, cpus=1, placement=spread("node.labels.zone")))
    world.settle()
    assert placed(world) == ["n0", "n1", "n1", "n1"]


@pytest.mark.parametrize(
    ("node", "service", "words"),
    [
        (a_node("n", state=NodeState.DOWN), a_service(), "1 node not available for new tasks"),
        (a_node("n", cpus=2), a_service(cpus=3), "insufficient resources on 1 node"),
        (
            a_node("n"),
            a_service(placement=Placement(constraints=("node.id == x",))),
            "scheduling constraints not satisfied on 1 node",
        ),
        (
            a_node("n"),
            a_service(placement=Placement(platforms=(Platform(architecture="arm64"),))),
            "unsupported platform on 1 node",
        ),
        (
            a_node("n"),
            a_service(placement=Placement(max_replicas=1)),
            "max replicas per node limit exceed",
        ),
        (a_node("n"), a_service(ports=(HOST_PORT,)), "host-mode port already in use on 1 node"),
    ],
)
def test_each_filter_rejects_a_node_with_dockers_message(node, service, words):
    world = world_with(node)
    assert isinstance(service, type(a_service()))
    world.service(service)
    world.settle()
    assert refusal(world) == f"no suitable node ({words})"
    pending = next(task for task in world.wanted() if not task.node_id)
    assert pending.status.state is TaskState.PENDING
    assert pending.status.message == "pending task scheduling"


def test_a_pending_task_counts_nodes_by_reason_with_the_commonest_first():
    world = world_with(
        a_node("n0", availability=Availability.DRAIN),
        a_node("n1", availability=Availability.PAUSE),
        a_node("n2", labels={"disk": "ssd"}, cpus=1),
        *(a_node(f"n{i}") for i in (3, 4, 5)),
    )
    only = Placement(constraints=("node.labels.disk == ssd",))
    world.service(a_service(replicas=1, cpus=2, placement=only))
    world.settle()
    assert refusal(world) == (
        "no suitable node (scheduling constraints not satisfied on 3 nodes; "
        "2 nodes not available for new tasks; insufficient resources on 1 node)"
    )


def test_without_nodes_the_error_is_only_no_suitable_node():
    world = World()
    world.service(a_service(replicas=1))
    world.settle()
    assert refusal(world) == "no suitable node"


def test_an_unchanged_pending_reason_is_not_written_again():
    world = world_with(a_node("n0", state=NodeState.DOWN))
    world.service(a_service(replicas=2))
    world.settle()
    world.pass_time(10)
    assert world.schedule().commands == ()


@pytest.mark.parametrize(
    ("reasons", "words"),
    [
        (["NOT_READY"], "nodes not available for new tasks"),
        (
            ["CONSTRAINT", "NOT_READY", "CONSTRAINT", "RESOURCES"],
            "insufficient resources; scheduling constraints not satisfied",
        ),
    ],
)
def test_a_brief_explanation_names_the_reasons_without_counts(reasons, words):
    assert explain_briefly(FilterReason[name] for name in reasons) == f"no suitable node ({words})"


def test_only_the_first_pending_tasks_get_node_counts_in_their_error():
    world = world_with(a_node("n0", cpus=60))
    world.service(a_service(replicas=60 + scheduler.DETAILED_TASKS + 1, cpus=1))
    world.ok(*world.orchestrate().commands)
    world.ok(*world.schedule().commands)
    *first, last = sorted(world.store.unassigned(), key=lambda task: task.slot)
    assert {t.status.err for t in first} == {"no suitable node (insufficient resources on 1 node)"}
    assert last.status.err == "no suitable node (insufficient resources)"


def test_missing_plugins_are_named():
    assert explain([FilterReason.PLUGIN] * 2) == "no suitable node (missing plugin on 2 nodes)"
    world = World()
    node = a_node("n0")
    assert node.description is not None
    about = replace(node.description, plugins=(Plugin("Log", "json-file"),))
    world.nodes(replace(node, description=about))
    service = a_service(replicas=1)
    template = replace(service.spec.task_template, log_driver=Driver(name="gelf"))
    world.service(replace(service, spec=replace(service.spec, task_template=template)))
    world.settle()
    assert refusal(world) == "no suitable node (missing plugin on 1 node)"


def test_a_global_task_is_checked_on_its_node_only():
    world = world_with(a_node("n0", cpus=1), a_node("n1", cpus=4))
    world.service(a_service(replicas=None, cpus=2))
    world.settle()
    first, second = world.wanted()
    assert first.status.err == "no suitable node (insufficient resources on 1 node)"
    assert second.status.state is TaskState.ASSIGNED


def test_generic_resources_are_counted_and_assigned_to_tasks():
    """This holds for named resources and for counted ones."""
    world = world_with(
        a_node("n0", generic=named("gpu", "a", "b")), a_node("n1", generic=counted("gpu", 1))
    )
    world.service(a_service(replicas=4, generic=counted("gpu", 1)))
    world.settle()
    assert placed(world) == ["n0", "n0", "n1"]
    assert refusal(world) == "no suitable node (insufficient resources on 2 nodes)"
    held = [task.generic_resources for task in world.wanted() if task.node_id]
    assert sorted(held, key=repr) == sorted(
        [named("gpu", "a"), named("gpu", "b"), counted("gpu", 1)], key=repr
    )
    first = next(task for task in world.wanted() if task.generic_resources == named("gpu", "b"))
    world.report(first.id, TaskState.FAILED)
    world.settle()
    assert named("gpu", "b") in [task.generic_resources for task in world.wanted()]


def test_a_task_may_ask_for_a_resource_by_name():
    """The task waits for that resource, although others are free."""
    world = world_with(*(a_node(f"n{i}", generic=named("gpu", f"{i}", "x")) for i in range(3)))
    world.service(a_service("other", replicas=1, generic=named("gpu", "1")))
    world.service(a_service(replicas=2, generic=named("gpu", "1")))
    world.settle()
    assert placed(world, "other") == ["n1"]
    assert refusal(world) == "no suitable node (insufficient resources on 3 nodes)"
    world.service(a_service("other", replicas=0))
    world.run()
    assert placed(world) == ["n1"]


def test_a_task_that_needs_any_gpu_does_not_take_one_that_another_requests_by_name():
    world = world_with(a_node("n0", generic=named("gpu", "a", "b")))
    world.service(a_service("any", replicas=1, generic=counted("gpu", 1)))
    world.do(*world.orchestrate().commands)
    world.service(a_service("that", replicas=1, generic=named("gpu", "a")))
    world.do(*world.orchestrate().commands)
    world.do(*world.schedule().commands)
    assert (placed(world, "any"), placed(world, "that")) == (["n0"], ["n0"])


def test_a_spread_preference_may_use_any_constraint_key():
    world = world_with(a_node("n0", addr="10.0.0.1"), *(a_node(f"n{i}") for i in (1, 2)))
    world.service(a_service(replicas=6, placement=spread("node.hostname")))
    world.settle()
    assert placed(world) == sorted(["n0", "n1", "n2"] * 2)


def test_a_port_stays_taken_until_the_task_has_ended():
    world = world_with(a_node("n0"))
    world.service(a_service(replicas=1, ports=(HOST_PORT,)))
    world.run()
    old = world.wanted()[0]
    world.ok(ChangeTasks(changes=(TaskChange(id=old.id, desired=TaskState.SHUTDOWN),)))
    world.settle()
    assert refusal(world) == "no suitable node (host-mode port already in use on 1 node)"
    world.report(old.id, TaskState.SHUTDOWN)
    world.settle()
    assert placed(world) == ["n0"]


def test_ties_between_nodes_are_broken_differently_for_each_service():
    """Each of fifty services is placed alone in a cluster of five equal nodes."""
    chosen = set()
    for number in range(50):
        world = world_with(*(a_node(f"n{i}") for i in range(5)))
        world.service(a_service(f"s{number}", replicas=1))
        world.settle()
        chosen.update(placed(world, f"s{number}"))
    assert len(chosen) == 5


def test_the_scheduler_places_only_the_requested_tasks():
    world = world_with(a_node("n0"))
    world.service(a_service(replicas=3))
    world.do(*world.orchestrate().commands)
    task = world.wanted()[1]
    decision = scheduler.decide(world.store, world.now, tasks=[task.id, "unknown"])
    (command,) = decision.commands
    assert isinstance(command, ChangeTasks)
    assert [change.id for change in command.changes] == [task.id]


def test_an_uncommitted_placement_does_not_change_the_node_set():
    """The node set follows the store; a proposal that fails must leave no trace in it."""
    world = world_with(a_node("n0", cpus=2))
    world.service(a_service(replicas=2, cpus=1, ports=()))
    world.do(*world.orchestrate().commands)
    nodes = NodeSet.from_view(world.store)
    first = scheduler.decide(world.store, world.now, nodes=nodes)
    assert first.commands
    assert nodes.loads == NodeSet.from_view(world.store).loads
    assert scheduler.decide(world.store, world.now, nodes=nodes) == first


def test_a_node_set_follows_nodes_that_come_and_go():
    world = world_with(a_node("n0"), a_node("n1"))
    world.service(a_service(replicas=4, cpus=1, ports=(HOST_PORT,)))
    world.run()
    nodes = NodeSet()
    nodes.update(world.store, world.store.take_change())
    for task in world.running():
        world.report(task.id, TaskState.FAILED)
    nodes.update(world.store, world.store.take_change())
    assert nodes.loads == NodeSet.from_view(world.store).loads
    node = world.store.node("n0")
    assert node is not None
    world.ok(DeleteNode(id="n0", expect=node.version))
    world.settle()
    nodes.update(world.store, world.store.take_change())
    assert nodes.loads == NodeSet.from_view(world.store).loads


def test_a_task_is_placed_while_it_waits_for_its_restart_delay():
    """Its image is then ready when it may start."""
    world = world_with(a_node("n0"))
    world.service(a_service(replicas=1, restart=RestartPolicy(delay=60 * SECOND)))
    world.run()
    world.report(world.wanted()[0].id, TaskState.FAILED)
    world.run()
    (held,) = world.wanted()
    assert _where(held) == ("n0", TaskState.READY)


def _where(task: Task) -> tuple[str, TaskState]:
    return task.node_id, task.status.state
