"""Which subnet a new network gets, given the subnets and routes of the nodes."""

import pytest
from msgspec.structs import replace
from swarmlet.control.subnets import (
    overlap_warnings,
    require_no_conflict,
    reserved_node_addresses,
    reserved_subnets,
)
from swarmlet.errors import FailedPrecondition
from swarmlet.model.networks import Ipam, IpamConfig, NetworkSpec
from swarmlet.state.allocator import free_node_number
from swarmlet.state.commands import PutCluster, PutNetwork

from tests.fakes.world import World, a_network, a_node


def a_cluster(*pools: str, **subnets: tuple[str, ...]) -> World:
    """A cluster with these address pools, whose nodes have these subnets of their own."""
    world = World()
    world.history_limit(5)
    for name, host_subnets in subnets.items():
        node = a_node(name, addr="192.0.2.1")
        assert node.description is not None
        world.nodes(replace(node, description=replace(node.description, subnets=host_subnets)))
    cluster = world.store.cluster
    assert cluster is not None
    world.do(PutCluster(cluster=replace(cluster, address_pools=pools), expect=cluster.version))
    return world


def chosen(world: World, name: str = "shop") -> str:
    spec = NetworkSpec(name=name, driver="overlay")
    network = replace(a_network(name), spec=spec)
    assert world.do(PutNetwork(network=network, avoid=reserved_subnets(world.store, spec))) == [
        None
    ]
    stored = world.store.network_by_name(name)
    assert stored is not None
    return stored.subnet


@pytest.mark.parametrize(
    "wide", [("10.0.0.0/8",), ("10.0.0.0/9", "10.128.0.0/9"), ("10.0.0.0/8", "10.78.0.0/16")]
)
def test_a_wide_route_on_one_node_does_not_block_new_networks(wide):
    """The more specific subnets of any node are still avoided."""
    world = a_cluster(w7=(*wide, "10.76.0.5/32"), w8=("10.77.1.0/24",))
    assert chosen(world) == ("10.79.0.0/24" if "10.78.0.0/16" in wide else "10.78.0.0/24")


@pytest.mark.parametrize(
    ("pools", "routed", "subnet"),
    [
        ((), ("10.0.5.0/24",), "10.76.0.0/24"),
        ((), ("10.76.200.7/32",), "10.77.0.0/24"),
        ((), ("10.64.0.0/10", "10.128.0.0/9", "10.0.5.0/24"), "10.1.0.0/24"),
        (("10.0.0.0/15",), (), "10.0.0.0/24"),
        (("10.0.0.0/15",), ("10.0.5.0/24",), "10.1.0.0/24"),
        (("10.0.0.0/16",), ("10.0.0.0/24",), "10.0.1.0/24"),
    ],
)
def test_subnets_keep_as_much_distance_from_hosts_as_the_pools_allow(pools, routed, subnet):
    assert chosen(a_cluster(*pools, w7=routed)) == subnet


def test_a_wide_route_is_avoided_while_there_is_room_beside_it():
    assert chosen(a_cluster(w7=("10.0.0.0/9",))) == "10.128.0.0/24"


def test_the_error_for_exhausted_pools_names_the_node_in_the_way():
    """It names the widest subnet, or else blames the cluster's own networks."""
    quarters = tuple(f"172.30.{third}.0/18" for third in (0, 64, 128, 192))
    world = a_cluster("172.30.0.0/16", w7=quarters[:3], w8=(*quarters[3:], "192.168.0.0/16"))
    with pytest.raises(FailedPrecondition, match="shop: node host-w7 has an address in"):
        chosen(world)
    world = a_cluster("172.30.0.0/24")
    chosen(world, "first")
    with pytest.raises(FailedPrecondition, match=r"172.30.0.0/24 for network shop$") as refused:
        chosen(world)
    assert "remove unused networks" in refused.value.advice


def spec_with(subnet: str) -> NetworkSpec:
    return NetworkSpec(name="shop", ipam=Ipam(config=(IpamConfig(subnet=subnet),)))


def test_a_chosen_subnet_that_a_node_routes_elsewhere_is_warned_of():
    """The warning names the node. A subnet that the node itself is in is refused."""
    world = a_cluster(w7=("10.0.0.0/8", "10.0.0.5/32"), w8=("10.3.0.0/24",))
    (warning,) = overlap_warnings(world.store, spec_with("10.7.0.0/24"))
    assert warning.startswith("node host-w7 has a route to 10.0.0.0/8")
    assert overlap_warnings(world.store, spec_with("172.30.0.0/24")) == []
    world = a_cluster(w7=("10.0.0.0/8", "10.0.0.5/32", "172.17.0.0/16"), w8=("10.3.0.0/24",))
    for subnet in ("172.17.9.0/24", "10.0.0.0/24", "10.3.0.0/25", "10.3.0.0/16", "192.0.2.0/28"):
        with pytest.raises(FailedPrecondition, match="has an address in"):
            overlap_warnings(world.store, spec_with(subnet))


@pytest.mark.parametrize(
    ("used", "number"),
    [
        ("100.64.0.0/24", 256),
        ("100.64.48.16/31", 18),  # the addresses of two nodes in a tunnel
        ("100.64.64.16/32", 16),
        ("100.64.0.0/16", 16),
        ("100.64.0.0/10", 16),
        ("100.64.nonsense", 16),
    ],
)
def test_a_new_nodes_address_avoids_other_nodes_subnets_unless_they_cover_the_whole_range(
    used, number
):
    store = a_cluster(w1=(used,)).store
    assert free_node_number(store, reserved_node_addresses(store, ())) == number


def test_a_machine_may_join_with_a_route_to_the_pool_but_not_with_a_gateway_in_a_network():
    world = a_cluster("10.5.0.0/16")
    assert chosen(world) == "10.5.0.0/24"
    require_no_conflict(world.store, ("10.5.0.0/16", "10.0.0.0/8"))
    with pytest.raises(FailedPrecondition, match="network shop"):
        require_no_conflict(world.store, ("10.5.0.1/32",))
