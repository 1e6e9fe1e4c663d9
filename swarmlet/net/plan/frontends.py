"""Builds the chains for a service's frontends: its virtual addresses and published ports."""

from collections.abc import Collection

import msgspec

from swarmlet.model.forwarding import PublishedPort, ServiceRecord, TaskRecord, named_member
from swarmlet.model.networks import is_address
from swarmlet.net.plan.balancing import WeightedBackend, dnat_rule, split_traffic
from swarmlet.net.plan.constants import EMPTY, PROTOCOL_NUMBERS, PUBLISHED
from swarmlet.net.plan.ruleset import Goto, MarkConnection, NftChain, balancing_rules, key_text
from swarmlet.net.plan.topology import Topology
from swarmlet.net.plan.traffic import holding_chain
from swarmlet.runtime.checkpoints import paced

Backends = tuple[WeightedBackend, ...]

#: The protocol and number of a published port, after the host's address if it has only one.
PortKey = tuple[str | int, ...]

#: A task with its addresses by network. It has at least one.
TaskAddresses = tuple[TaskRecord, dict[str, str]]


class Frontends(msgspec.Struct, frozen=True, kw_only=True):
    """The virtual addresses and published ports of services, with their chains and backends.

    ``balanced`` has the backends of each frontend, by its key as text. ``vips``, ``ports`` and
    ``ports_at`` (ports on one host address) map frontends to ``chains``. ``udp_targets`` has the
    target port of each published UDP port. The keys of ``held`` are the services that a waiting
    client wakes.
    """

    balanced: dict[str, Backends] = {}
    chains: dict[str, NftChain] = {}
    vips: dict[str, Goto] = {}
    ports: dict[PortKey, Goto] = {}
    ports_at: dict[PortKey, Goto] = {}
    udp_targets: dict[str, int] = {}
    held: dict[str, str] = {}
    problems: list[str] = []


def serving_nodes(topology: Topology, tasks: Collection[TaskAddresses]) -> frozenset[int]:
    """The nodes that get a service's clients: the ready ones, and stalled ones as a last resort."""
    if not topology.stalled:
        return topology.ready
    if any(task.takes_clients and task.node in topology.ready for task, _ in paced(tasks)):
        return topology.ready
    return topology.ready | topology.stalled


def build_frontends(
    topology: Topology, service: ServiceRecord | None, tasks: Collection[TaskAddresses]
) -> Frontends:
    """Build the frontends of a service, with the serving ones of ``tasks`` as backends."""
    frontends = Frontends()
    if service is None or not service.id.isalnum():
        return frontends
    nodes = serving_nodes(topology, tasks)
    usable = [
        (task, addresses)
        for task, addresses in paced(tasks)
        if (task.weight or task.canary_weight) > 0 and task.node in nodes
    ]
    serving = [pair for pair in usable if pair[0].serving]
    for attachment in service.attachments:
        vip, network = attachment.address, attachment.network_id
        if network in topology.networks and is_address(vip):
            name = f"v_{service.id}_{network}"
            member = [] if serving else named_member(service, attachment, [t for t, _ in usable])
            targets = serving or [pair for pair in usable if pair[0] in member]
            backends = split_traffic(_backends(topology, targets, network), service.canary_share)
            frontends.vips[vip] = Goto(name)
            frontends.balanced[vip] = backends
            frontends.chains[name] = _vip_chain(backends, sticky=service.sticky)
            if member:  # the node's proxy waits at this address for a task that serves
                rules = frontends.chains[name].rules
                frontends.chains[name] = NftChain(("fib saddr type local return", *rules))
            if service.lets_clients_wait and not backends:
                _hold(frontends, service, name, published=False)
    published = serving
    # Clients from outside are better off waiting for a successor than refused by a starting one.
    if not serving and not service.lets_clients_wait:
        published = [pair for pair in usable if pair[0].fills_in]
    groups = service.port_groups
    published_backends = _published_backends(topology, service, published) if groups else ()
    published_backends = split_traffic(published_backends, service.canary_share)
    for group in groups:
        for port in group.ports:
            for address in group.ipv4_addresses:
                _publish(frontends, service, address, port, published_backends)
    return frontends


def _publish(
    frontends: Frontends,
    service: ServiceRecord,
    address: str,
    port: PublishedPort,
    backends: Backends,
) -> None:
    key: PortKey = (port.protocol, port.published)
    if port.protocol not in PROTOCOL_NUMBERS or (address and not is_address(address)):
        frontends.problems.append(
            f"port {key_text(key)} at {address or 'all addresses'}: not valid"
        )
        return
    port_map = frontends.ports
    if address:
        port_map, key = frontends.ports_at, (address, *key)
    frontend = key_text(key)
    if key in port_map:
        frontends.problems.append(f"port {frontend}: service {service.name} publishes it twice")
        return
    name = "_".join(map(str, ("p", *key))).replace(".", "_")
    port_map[key] = Goto(name)
    frontends.balanced[frontend] = backends
    frontends.chains[name] = _port_chain(port, backends, sticky=service.sticky)
    if service.lets_clients_wait and not backends:
        _hold(frontends, service, name, published=True)
    if port.protocol == "udp":
        frontends.udp_targets[frontend] = port.target


def _hold(frontends: Frontends, service: ServiceRecord, chain: str, *, published: bool) -> None:
    frontends.chains[chain] = holding_chain(service, published=published)
    if service.on_demand:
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
    """The backends of published ports: each task's address in the first non-internal network.

    The order is the service's. An old task that is in none of these networks uses one of its own.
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
    """The chain of a virtual address. Without backends it is empty, and later rules refuse."""
    return NftChain(balancing_rules(dnat_rule(backends, sticky=sticky)) if backends else ())


def _port_chain(port: PublishedPort, backends: Backends, *, sticky: bool) -> NftChain:
    if not backends:
        return NftChain((MarkConnection(EMPTY),))
    dnat = dnat_rule(backends, sticky=sticky, protocol=port.protocol, port=port.target)
    return NftChain((MarkConnection(PUBLISHED), *balancing_rules(dnat)))
