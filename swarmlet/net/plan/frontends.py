"""Virtual addresses and published ports of a service: the chains that they lead to."""

from collections.abc import Collection
from typing import Final

import msgspec

from swarmlet.model.forwarding import PublishedPort, ServiceRecord, TaskRecord
from swarmlet.model.networks import is_address
from swarmlet.net.plan.balancing import WeightedBackend, dnat_statement, split_traffic
from swarmlet.net.plan.constants import EMPTY, PUBLISHED
from swarmlet.net.plan.ruleset import NftChain
from swarmlet.net.plan.topology import Topology
from swarmlet.net.plan.traffic import holding_chain
from swarmlet.runtime.checkpoints import paced

Backends = tuple[WeightedBackend, ...]

PROTOCOLS: Final = frozenset({"tcp", "udp", "sctp"})


#: A task, and its addresses by network: one at least.
TaskAddresses = tuple[TaskRecord, dict[str, str]]


class Frontends(msgspec.Struct, frozen=True, kw_only=True):
    """What clients ask a service for, and who answers.

    ``balanced`` are the backends of each virtual address and port. ``vips``, ``ports`` and (at one
    address of a host) ``ports_at`` say which of the ``chains`` each goes to. ``udp_targets`` has,
    of published ports for UDP, the backends' port. ``held`` has, as keys, the services whose
    clients wait for a backend.
    """

    balanced: dict[str, Backends] = msgspec.field(default_factory=dict[str, Backends])
    chains: dict[str, NftChain] = msgspec.field(default_factory=dict[str, NftChain])
    vips: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    ports: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    ports_at: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    udp_targets: dict[str, int] = msgspec.field(default_factory=dict[str, int])
    held: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    problems: list[str] = msgspec.field(default_factory=list[str])


def build_frontends(
    topology: Topology, service: ServiceRecord | None, tasks: Collection[TaskAddresses]
) -> Frontends:
    """Those of a service, for which these of its tasks may answer."""
    service_frontends = Frontends()
    if service is None or not service.id.isalnum():
        return service_frontends
    serving = [
        (task, addresses)
        for task, addresses in paced(tasks)
        if task.serving and (task.weight or task.canary_weight) > 0 and task.node in topology.ready
    ]
    for attachment in service.attachments:
        vip, network = attachment.address, attachment.network_id
        if network in topology.networks and is_address(vip):
            name = f"v_{service.id}_{network}"
            backends = split_traffic(_backends(topology, serving, network), service.canary_share)
            service_frontends.vips[vip] = f"goto {name}"
            service_frontends.balanced[vip] = backends
            service_frontends.chains[name] = _vip_chain(backends, sticky=service.sticky)
            if service.on_demand and not backends:
                _hold(service_frontends, service, name, published=False)
    outlet = _published_backends(topology, service, serving) if service.ports else ()
    outlet = split_traffic(outlet, service.canary_share)
    for port in service.ports:
        for address in service.ipv4_addresses:
            _publish(service_frontends, service, address, port, outlet)
    return service_frontends


def _publish(
    service_frontends: Frontends,
    service: ServiceRecord,
    address: str,
    port: PublishedPort,
    backends: Backends,
) -> None:
    frontend = f"{port.protocol} . {port.published}"
    if port.protocol not in PROTOCOLS or (address and not is_address(address)):
        service_frontends.problems.append(
            f"port {frontend} at {address or 'all addresses'}: not valid"
        )
        return
    port_map = service_frontends.ports
    if address:
        port_map, frontend = service_frontends.ports_at, f"{address} . {frontend}"
    if frontend in port_map:
        service_frontends.problems.append(
            f"port {frontend}: service {service.name} publishes it twice"
        )
        return
    name = "p_" + frontend.replace(" . ", "_").replace(".", "_")
    port_map[frontend] = f"goto {name}"
    service_frontends.balanced[frontend] = backends
    service_frontends.chains[name] = _port_chain(port, backends, sticky=service.sticky)
    if service.on_demand and not backends:
        _hold(service_frontends, service, name, published=True)
    if port.protocol == "udp":
        service_frontends.udp_targets[frontend] = port.target


def _hold(frontends: Frontends, service: ServiceRecord, chain: str, *, published: bool) -> None:
    frontends.chains[chain] = holding_chain(service.id, published=published)
    frontends.held[service.id] = ""


def _backends(topology: Topology, serving: Collection[TaskAddresses], network: str) -> Backends:
    return tuple(
        WeightedBackend(address, task.weight or task.canary_weight, not task.weight)
        for task, addresses in paced(serving)
        if (address := addresses.get(network)) and topology.can_reach(task.node, network)
    )


def _published_backends(
    topology: Topology, service: ServiceRecord, serving: Collection[TaskAddresses]
) -> Backends:
    """Where published ports lead: to each task in the first of its networks that is not internal.

    In the service's order of networks. While those change, a task from before may be in none of
    them: then it is reached by one of its own.
    """
    order = {
        attachment.network_id: index
        for index, attachment in enumerate(service.attachments)
        if attachment.network_id in topology.networks
    }

    def rank(network: str) -> tuple[bool, bool, int, str]:
        internal = topology.networks[network].internal
        return network not in order, internal, order.get(network, 0), network

    preferred = min(order, key=rank, default="")
    return tuple(
        WeightedBackend(addresses[network], task.weight or task.canary_weight, not task.weight)
        for task, addresses in paced(serving)
        for network in (preferred if preferred in addresses else min(addresses, key=rank),)
        if topology.can_reach(task.node, network)
    )


def _vip_chain(backends: Backends, *, sticky: bool) -> NftChain:
    """Without backends a virtual address stays what it was sent to, and is refused as not live."""
    return NftChain((dnat_statement(backends, sticky=sticky),) if backends else ())


def _port_chain(port: PublishedPort, backends: Backends, *, sticky: bool) -> NftChain:
    if not backends:
        return NftChain((f"ct mark set ct mark or {EMPTY:#x}",))
    dnat = dnat_statement(backends, sticky=sticky, port=port.target)
    return NftChain(
        (f"ct mark set ct mark or {PUBLISHED:#x}", f"meta l4proto {port.protocol} {dnat}")
    )
