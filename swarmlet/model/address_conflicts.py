"""Finds the addresses of a cluster that a machine needs for something else, such as its gateway.

Every node has routes to the cluster's nodes and networks. These routes hide any other machine that
has one of their addresses.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.networks import (
    LAN_LENGTH,
    LINK_LENGTH,
    NODE_ADDRESSES,
    NodeAddressKind,
    node_address,
    node_number,
)

#: The start of the nodes' range, where providers put gateways and resolvers. New nodes leave it
#: free, so that a machine of such a provider can join later.
USUAL_GATEWAYS: Final = "100.64.0.0/28"

_NODES: Final = ipaddress.IPv4Network(NODE_ADDRESSES)
_NUMBERS: Final = _NODES.num_addresses // len(NodeAddressKind)


class AddressConflict(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A subnet that a machine needs (``used``) overlaps a node's or a network's (``taken``)."""

    used: str
    taken: str
    node: str = ""
    network: str = ""

    @property
    def is_harmful(self) -> bool:
        """Whether the machine's subnet is a LAN or smaller. A wider one may be mostly unused."""
        return ipaddress.IPv4Network(self.used).prefixlen >= LAN_LENGTH

    @property
    def message(self) -> str:
        if self.node:
            owner = f"node {self.node} has the address {self.taken} inside the cluster"
        else:
            owner = f"the cluster's network {self.network} has the subnet {self.taken}"
        return f"{describe_use(self.used)}, but {owner}"

    @property
    def advice(self) -> str:
        if self.node:
            return (
                f"node {self.node} gets another address if it leaves and joins again; first read "
                '"Address ranges" in docs/hosts.md, so that no data is lost'
            )
        return (
            f"give this machine other addresses, or create network {self.network} again with "
            "another --subnet"
        )


def describe_use(subnet: str) -> str:
    return f"this machine relies on {subnet.removesuffix('/32')} (an address, route or resolver)"


def valid_subnets(texts: Iterable[str]) -> Iterator[ipaddress.IPv4Network]:
    """Parse the subnets that a machine has reported, and skip what is no IPv4 subnet."""
    for text in texts:
        with suppress(ValueError):
            yield ipaddress.IPv4Network(text)


def blocked_numbers(subnets: Iterable[str]) -> int:
    """A bit for each node number that has one of its addresses in these subnets.

    A route that is wider than a link blocks none: like a default route, it says nothing about which
    addresses are in use. The state machine calls this, so another rule needs a new format.
    """
    blocked = 0
    for subnet in valid_subnets(subnets):
        if subnet.prefixlen >= LINK_LENGTH and subnet.overlaps(_NODES):
            count = min(subnet.num_addresses, _NUMBERS)
            blocked |= ((1 << count) - 1) << node_number(str(subnet.network_address))
    return blocked


def blocks_all_numbers(subnets: Iterable[str]) -> bool:
    return (blocked_numbers(subnets) | 1).bit_count() == _NUMBERS  # no node has the number 0


def node_conflicts(
    subnets: Iterable[str], nodes: Iterable[tuple[str, int]]
) -> Iterator[AddressConflict]:
    """The conflicts of a machine's subnets with nodes, each given by its name and number."""
    in_range = list(valid_subnets(subnet for subnet in subnets if blocked_numbers([subnet])))
    for name, number in sorted(nodes):
        if not number:
            continue  # such a node has no addresses
        for used in in_range:
            for kind in NodeAddressKind:
                address = node_address(number, kind)
                if ipaddress.IPv4Address(address) in used:
                    yield AddressConflict(used=str(used), taken=address, node=name)


def network_conflicts(
    subnets: Iterable[str], networks: Iterable[tuple[str, str]]
) -> Iterator[AddressConflict]:
    """The conflicts of a machine's subnets with networks, each given by its name and subnet."""
    parsed = list(valid_subnets(subnets))
    for name, subnet in sorted(networks):
        for taken in valid_subnets([subnet]):
            for used in parsed:
                if used.prefixlen >= min(LINK_LENGTH, taken.prefixlen) and used.overlaps(taken):
                    yield AddressConflict(used=str(used), taken=subnet, network=name)


def worst_conflict(subnets: tuple[str, ...], tables: ForwardingTables) -> AddressConflict | None:
    """A conflict of a node's subnets with its cluster; a harmful one if there is any."""
    nodes = ((peer.hostname or peer.id, peer.number) for peer in tables.peers.values())
    networks = ((network.name, network.subnet) for network in tables.networks.values())
    conflicts = (*node_conflicts(subnets, nodes), *network_conflicts(subnets, networks))
    return max(conflicts, key=lambda conflict: conflict.is_harmful, default=None)
