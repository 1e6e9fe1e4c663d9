"""Computes the kernel state that a node needs so that the cluster's tasks reach each other.

The same records and host facts give the same plan. So a node needs no history to recover from a
restart, or from changes by other programs.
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
from swarmlet.net.plan import filtering, sets, traffic, tunnels
from swarmlet.net.plan.balancing import FEW_BACKENDS, WeightedBackend
from swarmlet.net.plan.client_limits import ClientLimit, client_limits, limit_chains
from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.links import LinkState, Routes
from swarmlet.net.plan.network_policies import plan as network_policy
from swarmlet.net.plan.revisions import DictRevision, diff
from swarmlet.net.plan.routing import plan_links
from swarmlet.net.plan.ruleset import BRIDGE_TABLE, IP_TABLE, NftChain, NftTable
from swarmlet.net.plan.services import ServicePlans, plan_services
from swarmlet.net.plan.topology import Bridge, Topology, bridge_of, cached_topology
from swarmlet.runtime.checkpoints import paced


class BasePlanInputs(NamedTuple):
    """The inputs of :class:`BasePlan`. ``needs_tunnels``: nodes may exchange encrypted packets."""

    topology: Topology
    control_port: int
    host: HostNetworkFacts
    local: sets.LocalAddresses
    needs_tunnels: bool


class BasePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a forwarding plan that does not depend on the tasks of other nodes."""

    inputs: BasePlanInputs | None = None
    links: LinkState = LinkState()
    ip: NftTable = IP_TABLE
    bridge: NftTable = BRIDGE_TABLE
    bridges: dict[str, Bridge] = {}


class ForwardingPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The desired kernel state. ``balanced`` has the backends of each virtual address and port.

    ``problems`` describe records that were skipped because they conflict or need something missing.
    ``tables``, ``base`` and ``parts`` are its inputs, kept so that the next plan can reuse them.
    """

    links: LinkState = LinkState()
    rules: dict[str, NftTable] = {}
    bridges: dict[str, Bridge] = {}
    balanced: dict[str, tuple[WeightedBackend, ...]] = {}
    limits: tuple[ClientLimit, ...] = ()
    problems: tuple[str, ...] = ()
    tables: ForwardingTables = ForwardingTables()
    base: BasePlan = BasePlan()
    parts: ServicePlans = ServicePlans()
    #: None unless a service has a network policy.
    policies: network_policy.PolicyPlan | None = None

    @property
    def host(self) -> HostNetworkFacts:
        return self.base.inputs.host if self.base.inputs else HostNetworkFacts()

    @property
    def live(self) -> Mapping[str, str]:
        """Addresses of the tasks that are not known to be dead, as keys."""
        return self.parts.whole.live


_NO_PLAN: Final = ForwardingPlan()


#: Planning this many tasks from scratch takes about 15 ms.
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
    """Compute the kernel state that node ``tables.me`` needs; empty until it has a node number.

    The previous plan ``before`` does not affect the result. Its unchanged parts are reused.
    """
    if not tables.me:
        return ForwardingPlan(tables=tables)
    peers, networks = tuple(tables.peers.values()), tuple(tables.networks.values())
    topology = cached_topology(
        tables.me, tables.data_port, peers, networks, host.tunnel, host.underlay_mtu
    )
    new_parts = plan_services(topology, tables, before.parts)
    tasks = new_parts.whole
    inputs = BasePlanInputs(
        topology, tables.control_port, host, tasks.local, bool(tasks.encrypted_nodes)
    )
    base = before.base if before.base.inputs == inputs else _base_plan(inputs)
    frontends = tasks.frontends
    ip = traffic.with_meters(base.ip, tasks.metered.values())
    if host.can_log:
        ip = traffic.with_connection_log(ip)
    chains = frontends.chains
    if frontends.held and not host.can_log:
        chains = traffic.without_log(chains)
    same_services = before.tables.me and tables.services is before.tables.services
    limits = before.limits if same_services else client_limits(paced(tables.services.values()))
    ip = replace(
        ip,
        sets=ip.sets | sets.service_sets(tasks.live, frontends),
        chains=ip.chains | limit_chains(limits) | chains,
    )
    rules, policies = {"ip": ip, "bridge": base.bridge}, None
    if before.policies if same_services else any(s.policy for s in tables.services.values()):
        policies = network_policy.plan_policies(topology, new_parts, before.policies)
        rules |= policies.added_to(ip)
    return ForwardingPlan(
        links=_links(base, tasks.routes, before),
        rules=rules,
        policies=policies,
        bridges=base.bridges,
        balanced=frontends.balanced,
        limits=limits,
        problems=(
            *topology.problems,
            *new_parts.conflicts,
            *frontends.problems,
            *tunnels.tunnel_problems(topology, host.no_tunnel, tasks.encrypted_nodes),
        ),
        tables=tables,
        base=base,
        parts=new_parts,
    )


def _links(base: BasePlan, routes: Routes, before: ForwardingPlan) -> LinkState:
    """The links of the base plan, plus the routes to tasks."""
    fixed = base.links.routes
    if fixed != before.base.links.routes:
        return replace(base.links, routes=DictRevision(fixed, (), routes))
    gone, updated = diff(before.parts.whole.routes, routes)
    if not gone and not updated:
        same_base = base is before.base
        return before.links if same_base else replace(base.links, routes=before.links.routes)
    # A task with the address of a node had taken the place of the node's route.
    updated |= {key: fixed[key] for key in gone if key in fixed}
    return replace(base.links, routes=DictRevision(before.links.routes, gone, updated))


def _base_plan(inputs: BasePlanInputs) -> BasePlan:
    topology, control_port, host, local, needs_tunnels = inputs
    bridges = {
        n: bridge_of(topology.networks[n], host.underlay_mtu, topology.encryption)
        for n in sorted({network for addresses in local.values() for network in addresses})
    }
    encrypted = tunnels.plan_tunnel_links(topology, required=needs_tunnels)
    others = tuple(sorted(topology.peers.keys() - {topology.me}))
    return BasePlan(
        inputs=inputs,
        links=plan_links(topology, host, bridges.values(), encrypted),
        ip=replace(
            IP_TABLE,
            sets=sets.ip_sets(topology, bridges.values(), local),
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
            | filtering.peer_chains(others)
            | old_mark_chains(topology, others),
        ),
        bridge=replace(
            BRIDGE_TABLE,
            sets=sets.bridge_sets(host, local),
            chains=filtering.bridge_chains(sorted(b.subnet for b in bridges.values())),
        ),
        bridges=bridges,
    )


def newly_dead_addresses(old: ForwardingPlan, new: ForwardingPlan) -> AbstractSet[str]:
    return frozenset(diff(old.live, new.live)[0])


def removed_backends(old: ForwardingPlan, new: ForwardingPlan) -> set[str]:
    """The addresses that died, or stopped being a backend of some frontend.

    Their UDP flows must be deleted: a busy client's flow would otherwise keep its backend for ever.
    """
    removed = set(newly_dead_addresses(old, new))
    # An avoided task has kept its flows, although it was no backend.
    removed |= avoided_addresses(old.tables) - avoided_addresses(new.tables)
    for frontend, backends in old.balanced.items():
        current = new.balanced.get(frontend, ())
        if current is not backends:
            removed |= _missing(backends, current)
    return removed


def avoided_addresses(tables: ForwardingTables) -> set[str]:
    return {a.address for ident in tables.avoided for a in tables.tasks[ident].attachments}


def silent_addresses(topology: Topology, tables: ForwardingTables) -> set[str]:
    """The addresses of the tasks whose nodes do not answer this node, or the leader."""
    addresses = avoided_addresses(tables)
    if silent_nodes := topology.peers.keys() - topology.ready:
        tasks = (task for task in paced(tables.tasks.values()) if task.node in silent_nodes)
        addresses.update(a.address for task in tasks for a in task.attachments)
    return addresses


def _missing(old: Sequence[WeightedBackend], new: Sequence[WeightedBackend]) -> set[str]:
    def shared(first: Iterable[object], second: Iterable[object]) -> int:
        return next(compress(count(), map(is_not, first, second)), min(len(old), len(new)))

    head, tail = shared(old, new), shared(reversed(old), reversed(new))
    kept = {b.address for b in paced(new[head : len(new) - tail])}
    return {b.address for b in paced(old[head : len(old) - tail]) if b.address not in kept}


def udp_mappings(plan: ForwardingPlan) -> set[tuple[str, int]]:
    """The host address ("" for all) and port of each UDP mapping to a local container."""
    return {
        (mapping.host_address, mapping.host_port)
        for port in plan.host.ports.values()
        if port.owner
        for mapping in port.owner.mappings
        if mapping.protocol == "udp"
    }


def opens_udp_ports(old: ForwardingPlan, new: ForwardingPlan) -> bool:
    """Whether existing UDP flows to this host may now belong to a service.

    That is so if a port was published, changed its target port, or got its first backend.
    """
    if old.base is not new.base and udp_mappings(new):
        return True
    previous, current = (version.parts.whole.frontends.udp_targets for version in (old, new))
    if previous is current and old.balanced is new.balanced:
        return False
    return any(
        target != previous.get(port) or (new.balanced[port] and not old.balanced.get(port))
        for port, target in current.items()
    )


# --- downgrade ------------------------------------------------------------------------------------

# That version stores the node that a client connected to in bits 16 to 27 of the mark. Tailscale
# uses some of these bits, so they are set only while the cluster has a node of an older version.

_ENTRY_SHIFT: Final = 16


def old_mark_chains(topology: Topology, others: Sequence[int]) -> dict[str, NftChain]:
    """The chain that sets version 0.2's connection marks; none once all nodes are upgraded.

    A node that is still joining has no hostname, and has not reported its version yet.
    """
    is_upgraded = all(p.network_version or not p.hostname for p in topology.peers.values())
    if is_upgraded or not others:
        return {}
    marks = ", ".join(f"{number} : {number << _ENTRY_SHIFT:#x}" for number in others)
    rule = (
        f'ct state new iifname {{ "{DEVICE}", "{ENCRYPTED_DEVICE}" }} '
        f"ct mark set ct original zone map {{ {marks} }}"
    )
    return {"old_entry": NftChain((rule,), "type filter hook prerouting priority mangle - 5")}
