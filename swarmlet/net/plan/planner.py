"""What a node's kernel must hold so that the cluster's tasks reach each other: a pure function.

The same records and the same host give the same plan, so nothing is remembered: a node that
restarts, or whose state somebody destroyed, gets back to where it was.
"""

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import compress, count
from operator import is_not
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.networks import NodeAddressKind, node_address
from swarmlet.net.plan import bridge_filtering, downgrade, filtering, sets, traffic, tunnels
from swarmlet.net.plan.balancing import FEW_BACKENDS, WeightedBackend
from swarmlet.net.plan.client_limits import ClientLimit, client_limits, limit_chains
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.links import LinkState, Routes
from swarmlet.net.plan.revisions import DictRevision, diff
from swarmlet.net.plan.routing import plan_links
from swarmlet.net.plan.ruleset import BRIDGE_TABLE, IP_TABLE, NftTable
from swarmlet.net.plan.services import ServicePlans, plan_services
from swarmlet.net.plan.topology import Bridge, Topology, bridge_of, checked
from swarmlet.runtime.checkpoints import paced


class BasePlanInputs(NamedTuple):
    """All that a frame depends on. ``sealed``: other nodes may have to get encrypted packets."""

    topology: Topology
    control_port: int
    host: HostNetworkFacts
    local: sets.LocalAddresses
    sealed: bool


class BasePlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a plan holds whatever runs on other nodes."""

    basis: BasePlanInputs | None = None
    links: LinkState = LinkState()
    ip: NftTable = IP_TABLE
    bridge: NftTable = BRIDGE_TABLE
    bridges: dict[str, Bridge] = msgspec.field(default_factory=dict[str, Bridge])


class ForwardingPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What the kernel must hold. ``balanced`` are the backends of each virtual address and port.

    ``problems`` say what was left out: records that contradict each other, or that need what is not
    here. ``tables``, ``frame`` and ``parts`` are what it was made of.
    """

    links: LinkState = LinkState()
    rules: dict[str, NftTable] = msgspec.field(default_factory=dict[str, NftTable])
    bridges: dict[str, Bridge] = msgspec.field(default_factory=dict[str, Bridge])
    balanced: dict[str, tuple[WeightedBackend, ...]] = msgspec.field(
        default_factory=dict[str, tuple[WeightedBackend, ...]]
    )
    limits: tuple[ClientLimit, ...] = ()
    problems: tuple[str, ...] = ()
    tables: ForwardingTables = ForwardingTables()
    frame: BasePlan = BasePlan()
    parts: ServicePlans = ServicePlans()

    @property
    def live(self) -> Mapping[str, str]:
        """Addresses of the tasks that are not known to be dead, as keys."""
        return self.parts.whole.live


_NO_PLAN: Final = ForwardingPlan()


#: Tasks that take some 15 ms to plan from scratch.
MANY_TASKS: Final = 1000


def is_large(*versions: ForwardingTables) -> bool:
    """Whether work on plans of these records may take too long for one step of an event loop."""
    return any(
        len(tables.tasks) > MANY_TASKS
        or (len(tables.tasks) > FEW_BACKENDS and any(s.sticky for s in tables.services.values()))
        for tables in versions
    )


def build_plan(
    tables: ForwardingTables, host: HostNetworkFacts, before: ForwardingPlan = _NO_PLAN
) -> ForwardingPlan:
    """The plan of node ``tables.me``; an empty one while that is not known.

    The plan ``before`` only saves work: what did not change is taken from it, so that the cost is
    that of the change.
    """
    if not tables.me:
        return ForwardingPlan(tables=tables)
    peers, networks = tuple(tables.peers.values()), tuple(tables.networks.values())
    topology = checked(tables.me, tables.data_port, peers, networks, host.tunnel, host.underlay_mtu)
    new_parts = plan_services(topology, tables, before.parts)
    tasks = new_parts.whole
    basis = BasePlanInputs(topology, tables.control_port, host, tasks.local, bool(tasks.sealed))
    frame = before.frame if before.frame.basis == basis else _frame(basis)
    clients = tasks.frontends
    ip = traffic.with_meters(frame.ip, tasks.metered.values())
    chains = clients.chains
    if clients.held and not host.can_log:
        chains = traffic.without_log(chains)
    same_services = before.tables.me and tables.services is before.tables.services
    limits = before.limits if same_services else client_limits(paced(tables.services.values()))
    return ForwardingPlan(
        links=_links(frame, tasks.routes, before),
        rules={
            "ip": replace(
                ip,
                sets=ip.sets | sets.service_sets(tasks.live, clients),
                chains=ip.chains | limit_chains(limits) | chains,
            ),
            "bridge": frame.bridge,
        },
        bridges=frame.bridges,
        balanced=clients.balanced,
        limits=limits,
        problems=(
            *topology.problems,
            *new_parts.disputes,
            *clients.problems,
            *tunnels.tunnel_problems(topology, host.no_tunnel, tasks.sealed),
        ),
        tables=tables,
        frame=frame,
        parts=new_parts,
    )


def _links(frame: BasePlan, routes: Routes, before: ForwardingPlan) -> LinkState:
    """The links of a frame, with the routes to tasks."""
    fixed = frame.links.routes
    if fixed != before.frame.links.routes:
        return replace(frame.links, routes=DictRevision(fixed, (), routes))
    gone, updated = diff(before.parts.whole.routes, routes)
    if not gone and not updated:
        same_frame = frame is before.frame
        return before.links if same_frame else replace(frame.links, routes=before.links.routes)
    # A task with the address of a node had taken the place of the node's route.
    updated |= {key: fixed[key] for key in gone if key in fixed}
    return replace(frame.links, routes=DictRevision(before.links.routes, gone, updated))


def _frame(basis: BasePlanInputs) -> BasePlan:
    topology, control_port, host, local, sealed = basis
    bridges = {
        n: bridge_of(topology.networks[n], host.underlay_mtu, topology.encryption)
        for n in _local_networks(local)
    }
    encrypted = tunnels.plan_tunnel_links(topology, host.underlay_mtu, required=sealed)
    old_marks = downgrade.entry_marks(topology)
    return BasePlan(
        basis=basis,
        links=plan_links(topology, host, bridges.values(), encrypted),
        ip=replace(
            IP_TABLE,
            sets=sets.ip_sets(topology, bridges.values(), local) | old_marks.sets,
            chains=filtering.ip_chains(
                topology.data_port,
                control_port,
                host,
                vtep=node_address(topology.me),
                encrypted_vtep=(
                    node_address(topology.me, NodeAddressKind.ENCRYPTED)
                    if topology.has_tunnels
                    else ""
                ),
                encrypts_all=topology.encryption is Encryption.ON,
            )
            | filtering.nat_tunnel_chains(topology.data_port, tunnels.lanes_across_nat(topology))
            | {"published": filtering.published_ports_chain(host.ports.values())}
            | old_marks.chains,
        ),
        bridge=replace(
            BRIDGE_TABLE,
            sets=sets.bridge_sets(host, local),
            chains=bridge_filtering.bridge_chains(sorted(b.subnet for b in bridges.values())),
        ),
        bridges=bridges,
    )


def _local_networks(local: sets.LocalAddresses) -> list[str]:
    """The networks that tasks of this node are in."""
    return sorted({network for addresses in local.values() for network in addresses})


def newly_dead_addresses(old: ForwardingPlan, new: ForwardingPlan) -> AbstractSet[str]:
    """Addresses of tasks that were not known to be dead before."""
    return frozenset(diff(old.live, new.live)[0])


def removed_backends(old: ForwardingPlan, new: ForwardingPlan) -> set[str]:
    """Addresses that UDP flows may have to leave: dead, or no more a backend of what they were.

    The kernel chooses a backend when a flow begins, and a busy UDP client's flow never ends.
    """
    removed = set(newly_dead_addresses(old, new))
    for frontend, backends in old.balanced.items():
        current = new.balanced.get(frontend, ())
        if current is not backends:
            removed |= _missing(backends, current)
    return removed


def _missing(old: Sequence[WeightedBackend], new: Sequence[WeightedBackend]) -> set[str]:
    """The addresses that only ``old`` has. Backends of unchanged shards are the same objects."""

    def shared(one: Iterable[object], other: Iterable[object]) -> int:
        return next(compress(count(), map(is_not, one, other)), min(len(old), len(new)))

    head, tail = shared(old, new), shared(reversed(old), reversed(new))
    kept = {b.address for b in paced(new[head : len(new) - tail])}
    return {b.address for b in paced(old[head : len(old) - tail]) if b.address not in kept}


def udp_mappings(plan: ForwardingPlan) -> set[tuple[str, int]]:
    """UDP ports that lead to a container of this host: each with its address, or "" for all."""
    ports = plan.frame.basis.host.ports.values() if plan.frame.basis else ()
    return {
        (mapping.host_address, mapping.host_port)
        for port in ports
        if port.owner
        for mapping in port.owner.mappings
        if mapping.protocol == "udp"
    }


def opens_udp_ports(old: ForwardingPlan, new: ForwardingPlan) -> bool:
    """Whether there may be UDP flows to this host that now belong to a service.

    A port was published, leads to another port of the backends, or has its first backend.
    """
    if old.frame is not new.frame and udp_mappings(new):
        return True
    previous, current = (version.parts.whole.frontends.udp_targets for version in (old, new))
    if previous is current and old.balanced is new.balanced:
        return False
    return any(
        target != previous.get(port) or (new.balanced[port] and not old.balanced.get(port))
        for port, target in current.items()
    )
