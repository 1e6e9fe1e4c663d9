"""Reports about nodes that cannot reach each other, and the operations refused for them."""

import pytest
from msgspec.structs import replace
from swarmlet.control import connectivity, roles
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.volumes import notes, settings, user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.records import OperationKind
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_network, a_service, result_of
from tests.unit.net.clusters import keys

NAT = {"behind_nat": True}


def cluster(**descriptions: dict) -> VolumeWorld:
    """Three nodes with tunnels, n1 to n3."""
    world = VolumeWorld()
    for node in list(world.store.nodes()):
        fields = {"network_version": 1, "tunnel": keys(node.number)} | descriptions.get(node.id, {})
        change = NodeChange(id=node.id, description=replace(node.description, **fields))
        world.ok(ChangeNodes(changes=(change,)))
    return world


@pytest.mark.parametrize(
    ("descriptions", "reason"),
    [
        ({"n1": {"unreached": ("n2", "removed")}}, "4789/udp"),
        ({"n1": NAT | {"unreached": ("n2",)}}, "4793/udp"),
        ({"n1": {"unreached_tunnels": ("n2", "removed")}}, "4793/udp and 4794/udp"),
        ({"n1": {"unreached_tunnels": ("n2",)}, "n2": {"unreached": ("n1",)}}, "4789/udp"),
        ({"n1": NAT, "n2": NAT}, "both are behind NAT"),
        ({"n1": NAT, "n2": {"tunnel": None}}, "host-n2 has no WireGuard"),
        ({"n1": NAT, "n2": {"network_version": 0}}, "host-n2 runs an older release"),
    ],
)
def test_an_unreachable_pair_is_reported_under_both_nodes_while_they_are_ready(
    descriptions, reason
):
    world = cluster(**descriptions)
    gaps = connectivity.find_gaps(world.store)
    assert {node: set(others) for node, others in gaps.items()} == {"n1": {"n2"}, "n2": {"n1"}}
    assert reason in gaps["n2"]["n1"]
    world.node_state("n2", NodeState.DOWN)
    assert not connectivity.find_gaps(world.store)


@pytest.mark.parametrize(("replicas", "lines"), [(1, 0), (3, 2)])
def test_service_notes_list_unreachable_nodes_of_its_network(replicas, lines):
    world = cluster(n1=NAT, n2=NAT)
    world.networks(a_network("back"))
    world.service(a_service("web", replicas=replicas, networks=("back",)))
    world.rest()
    assert len(list(connectivity.service_notes(world.store, world.found()))) == lines
    listed = [problem.id for problem in result_of(find_problems(world.store, world.now))]
    assert listed == ["service-unreachable/name-web"] * bool(lines)


@pytest.mark.parametrize(("options", "lines"), [({}, 0), ({"encrypted": ""}, 3)])
def test_a_dead_tunnel_concerns_only_services_in_encrypted_networks(options, lines):
    world = cluster(n1={"unreached_tunnels": ("n2", "n3")})
    network = a_network("back")
    world.networks(replace(network, spec=replace(network.spec, options=options)))
    world.service(a_service("web", replicas=3, networks=("back",)))
    world.rest()
    assert len(list(connectivity.service_notes(world.store, world.found()))) == lines
    assert not connectivity.isolated_nodes(world.store)


def test_a_node_behind_nat_cannot_be_promoted():
    with pytest.raises(FailedPrecondition, match="behind NAT"):
        roles.check_promotion(cluster(n1=NAT).store.node("n1"))


def test_a_volume_cannot_move_between_two_nodes_behind_nat():
    world = cluster(n1=NAT, n2=NAT)
    world.disks["n1"].volumes["data"] = ("first",)
    world.service(with_volumes("web", "data", volumes_policy="move"))
    world.rest()
    group = world.group("data")
    assert settings.choose_target(world.store, group, OperationKind.COPY, lambda _: True) == "n3"
    with pytest.raises(FailedPrecondition, match="both are behind NAT"):
        user_requests.move(world.store, group, world.store.node("n2"), "r")


def test_a_drain_blocked_by_nat_reports_the_reason():
    world = cluster(n1=NAT, n2=NAT, n3=NAT)
    world.disks["n1"].volumes["data"] = ("first",)
    world.service(with_volumes("web", "data", volumes_policy="move"))
    world.rest()
    world.availability("n1", Availability.DRAIN)
    world.rest()
    [line] = notes.progress(world.store, world.group("data"))
    assert "behind NAT" in line


@pytest.mark.parametrize(
    ("networks", "nodes"), [(("net",), {"n1", "n2"}), ((), {"n1", "n2", "n3"})]
)
def test_a_node_that_reaches_no_other_is_the_last_choice_for_tasks_in_networks(networks, nodes):
    world = cluster(n3={"unreached": ("n1", "n2")})
    world.networks(a_network())
    world.service(a_service(replicas=6, networks=networks))
    world.run()
    assert {task.node_id for task in world.running()} == nodes
