"""The subnets that a new network must avoid, because nodes use them or route them elsewhere."""

import ipaddress
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.errors import FailedPrecondition
from swarmlet.model.networks import (
    DEFAULT_POOLS,
    DEFAULT_SUBNET_SIZE,
    NODE_POOL,
    NetworkSpec,
    find_overlap,
)
from swarmlet.state.ipam import first_free_subnet, subnets_to_avoid, with_safety_margin
from swarmlet.state.store import StoreView

#: The prefix length of the largest local link. A wider subnet is a route to many networks.
_LINK: Final = 16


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
        if length >= min(_LINK, ipaddress.IPv4Network(subnet).prefixlen):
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
