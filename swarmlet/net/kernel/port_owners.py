"""Maps the ports of swarmlet's bridges to containers, by what the engine reports.

A container that may set up its own links can give itself any address; what the engine gave it, it
cannot change. Pure.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.net.kernel.rtnetlink import UNKNOWN_NAMESPACE
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, PortOwner


class Sandbox(NamedTuple):
    """A container: its network namespace, and what it was given at the bridges it is plugged into.

    The namespace is an open file of it; ``endpoints`` are by the names of bridges.
    """

    namespace: int
    endpoints: Mapping[str, PortOwner]


class PortOwners:
    """Remembers each port's owner, by the interface's number: the kernel uses none twice."""

    def __init__(self) -> None:
        self._by_port: dict[int, PortOwner] = {}

    def extend_facts(self, facts: HostNetworkFacts) -> HostNetworkFacts:
        """The host's facts, with the owners that are known."""
        ports = {
            name: replace(port, owner=self._by_port.get(port.number))
            for name, port in facts.ports.items()
        }
        return replace(facts, ports=ports)

    def register(
        self,
        ports: Mapping[str, BridgePort],
        namespaces: Iterable[tuple[int, Mapping[str, PortOwner]]],
    ) -> bool:
        """Take in guests, by the numbers of their namespaces; says whether a port's was missing."""
        owner_by_link = {
            (number, bridge): owner
            for number, owners in namespaces
            if number != UNKNOWN_NAMESPACE
            for bridge, owner in owners.items()
        }
        identified = {
            port.number: owner
            for port in ports.values()
            if port.number not in self._by_port
            and (owner := owner_by_link.get((port.namespace, port.bridge))) is not None
        }
        self._by_port |= identified
        return bool(identified)

    def retain(self, ports: Mapping[str, BridgePort]) -> None:
        """Know nothing any more of ports that are not among these."""
        present = {port.number for port in ports.values()}
        self._by_port = {
            number: owner for number, owner in self._by_port.items() if number in present
        }


def unowned_ports(ports: Mapping[str, BridgePort]) -> dict[str, BridgePort]:
    """Those whose owner is not known."""
    return {name: port for name, port in ports.items() if port.owner is None}
