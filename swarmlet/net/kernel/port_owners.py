"""Maps the ports of swarmlet's bridges to containers, by what the engine reports.

A privileged container can take any address, but cannot change the engine's records. Pure.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.net.kernel.rtnetlink import UNKNOWN_NAMESPACE
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, PortOwner


class Sandbox(NamedTuple):
    """A container's network ``namespace`` as a file descriptor, and its addresses by bridge."""

    namespace: int
    endpoints: Mapping[str, PortOwner]


class PortOwners:
    """The container behind each bridge port, by interface index, which is never reused."""

    def __init__(self) -> None:
        self._by_port: dict[int, PortOwner] = {}

    def extend_facts(self, facts: HostNetworkFacts) -> HostNetworkFacts:
        """A copy of ``facts`` in which each bridge port has its container, if known."""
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
        """Match bridge ports to containers by network namespace; return whether any is new."""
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
        """Delete the entries of bridge ports that no longer exist."""
        present = {port.number for port in ports.values()}
        self._by_port = {
            number: owner for number, owner in self._by_port.items() if number in present
        }


def unowned_ports(ports: Mapping[str, BridgePort]) -> dict[str, BridgePort]:
    return {name: port for name, port in ports.items() if port.owner is None}
