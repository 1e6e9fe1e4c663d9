"""The subnets that new networks and nodes must avoid, because machines rely on them."""

import ipaddress
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.errors import FailedPrecondition
from swarmlet.model import address_conflicts
from swarmlet.model.networks import (
    DEFAULT_POOLS,
    DEFAULT_SUBNET_SIZE,
    LINK_LENGTH,
    NODE_ADDRESSES,
    NODE_POOL,
    NetworkSpec,
    find_overlap,
)
from swarmlet.state.allocator import free_node_number
from swarmlet.state.ipam import covers_half, first_free_subnet, subnets_to_avoid, with_safety_margin
from swarmlet.state.store import StoreView

#: How each subnet in the nodes' range begins. A join need not parse the others of all nodes.
_NODE_PREFIX: Final = NODE_POOL.removesuffix("0.0/16")


class _HostSubnet(NamedTuple):
    subnet: str
    hostname: str


def reserved_subnets(view: StoreView, spec: NetworkSpec) -> tuple[str, ...]:
    """The nodes' own subnets, which the automatic choice of a network's subnet must avoid.

    Raises FailedPrecondition if no subnet is left, and names the node that is in the way.
    """
    if spec.addresses.subnet:
        return ()
    cluster = view.cluster
    pools = (cluster.address_pools if cluster else ()) or DEFAULT_POOLS
    size = cluster.subnet_size if cluster else DEFAULT_SUBNET_SIZE
    host_subnets = list(_host_subnets(view))
    networks = [network.subnet for network in view.networks()]
    avoided_subnets = subnets_to_avoid(
        pools, size, sorted({route.subnet for route in host_subnets}), networks
    )
    if first_free_subnet(pools, size, [*networks, *avoided_subnets, NODE_POOL]):
        return with_safety_margin(pools, size, avoided_subnets, networks)
    reason = f"no free /{size} is left in {', '.join(pools)} for network {spec.name}"
    advice = "choose a subnet that nobody uses (--subnet, or ipam in a stack file)"
    conflicts = [
        route
        for route in host_subnets
        if route.subnet in avoided_subnets and find_overlap(route.subnet, [*pools])
    ]
    if not conflicts:
        raise FailedPrecondition(reason, advice=f"remove unused networks, or {advice}")
    widest = min(conflicts, key=lambda route: ipaddress.IPv4Network(route.subnet).prefixlen)
    raise FailedPrecondition(
        f"{reason}: node {widest.hostname} has an address in {widest.subnet}, or a route to it",
        advice=f"remove that route, or {advice}",
    )


def overlap_warnings(view: StoreView, spec: NetworkSpec) -> list[str]:
    """Warnings about nodes whose routes overlap the subnet that a user chose for a network.

    Raises FailedPrecondition if the subnet would cut a node off from its own link. An overlap with
    another network is refused by the state machine, which names that network.
    """
    subnet = spec.addresses.subnet
    hits = [
        route for route in _host_subnets(view) if subnet and find_overlap(subnet, [route.subnet])
    ]
    for overlap, hostname in hits:
        length = ipaddress.IPv4Network(overlap).prefixlen
        if length >= min(LINK_LENGTH, ipaddress.IPv4Network(subnet).prefixlen):
            raise FailedPrecondition(
                f"subnet {subnet} overlaps {overlap}, which node {hostname} has an address in or "
                "a route to",
                advice="choose another subnet; if you choose none, the swarm finds a free one",
            )
    return [
        f"node {hostname} has a route to {overlap}: with this network, it can no longer reach "
        f"other machines in {subnet}"
        for overlap, hostname in hits
    ]


def require_no_conflict(view: StoreView, subnets: tuple[str, ...]) -> None:
    """Refuse a joining machine if the cluster has an address in the ``subnets`` that it uses."""
    nodes = ((node.display_name, node.number) for node in view.nodes())
    conflict = next(address_conflicts.node_conflicts(subnets, nodes), None)
    conflict = conflict or _first_network_conflict(view, subnets)
    if conflict:
        raise FailedPrecondition(conflict.message, advice=conflict.advice)


def _first_network_conflict(
    view: StoreView, subnets: tuple[str, ...]
) -> address_conflicts.AddressConflict | None:
    """A network that would hide addresses from a machine that uses ``subnets``."""
    pools = view.cluster.address_pools if view.cluster else ()
    networks = ((network.spec.name, network.subnet) for network in view.networks())
    for conflict in address_conflicts.network_conflicts(subnets, networks):
        # The admin has put the pool into this route. To refuse it would keep every machine out.
        is_chosen = any(covers_half(conflict.used, pool) for pool in pools)
        if conflict.is_harmful or not is_chosen:
            return conflict
    return None


def reserved_node_addresses(view: StoreView, subnets: tuple[str, ...]) -> tuple[str, ...]:
    """The subnets in which a new node gets no address. Its machine uses ``subnets``.

    Raises FailedPrecondition if they contain all addresses that are still free.
    """
    used = set(subnets)
    for node in view.nodes():
        reported = node.description.subnets if node.description else ()
        in_range = [subnet for subnet in reported if subnet.startswith(_NODE_PREFIX)]
        # No choice helps a member with a route to the whole range, and it must not stop all joins.
        used.update(s for s in in_range if not address_conflicts.blocks_all_numbers([s]))
    needed = tuple(sorted(s for s in used if address_conflicts.blocked_numbers([s])))
    with_margin = (*needed, address_conflicts.USUAL_GATEWAYS)
    if free_node_number(view, with_margin):
        return with_margin
    if free_node_number(view) and not free_node_number(view, needed):
        raise FailedPrecondition(
            f"no address for a further node is left in {NODE_ADDRESSES}: the machines rely on "
            f"{', '.join(needed)}",
            advice="move these routes out of that range, or make them narrower",
        )
    return needed


def _host_subnets(view: StoreView) -> Iterator[_HostSubnet]:
    """The valid IPv4 subnets that the nodes report, and the nodes' own addresses."""
    for node in sorted(view.nodes(), key=lambda node: node.hostname):
        subnets = node.description.subnets if node.description else ()
        for text in (*subnets, node.status.addr):
            try:
                subnet = ipaddress.IPv4Network(text)
            except ValueError:
                continue
            yield _HostSubnet(str(subnet), node.display_name)
