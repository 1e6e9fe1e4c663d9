"""Plans the rules of network policies: their chains, and the sets of addresses that these match."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingTables, ServiceRecord
from swarmlet.model.networks import NodeAddressKind, node_address
from swarmlet.net.plan.constants import BRIDGE_PREFIX, JUDGED
from swarmlet.net.plan.network_policies import chains
from swarmlet.net.plan.network_policies.chains import ChainBuilder, PolicyChains, PolicyInputs
from swarmlet.net.plan.revisions import DictRevision, diff
from swarmlet.net.plan.ruleset import (
    IPV6_TABLE,
    SEAL_TABLE,
    Goto,
    NftChain,
    NftSet,
    NftTable,
    NftType,
)
from swarmlet.net.plan.services import ServicePlan, ServicePlans
from swarmlet.net.plan.topology import Topology

_ADDRESS: Final = (NftType.ADDRESS,)
_MAPS: Final = (chains.TO_MAP, chains.TO_NODE_MAP, chains.FROM_MAP)

#: A table of its own, since an older release would replace ours and so cut off all containers.
_MARK: Final = (
    f'meta nfproto ipv4 oifname "{BRIDGE_PREFIX}*" meta mark set meta mark or {JUDGED:#x}'
)
_SEAL: Final = replace(
    SEAL_TABLE, chains={"judged": NftChain((_MARK,), "type filter hook postrouting priority 310")}
)


class PolicyMember(NamedTuple):
    """A service's addresses, virtual IPs included, and the ``local`` ones on this node.

    ``part`` is the service's forwarding plan, from which they were taken.
    """

    part: ServicePlan
    name: str
    addresses: dict[str, str]
    local: tuple[str, ...]


class PolicyPlan(NamedTuple):
    """The rules of all policies on a node. ``members`` are by service ID."""

    inputs: PolicyInputs
    chains: PolicyChains
    members: dict[str, PolicyMember]
    topology: Topology
    node_sets: dict[str, NftSet]
    task_sets: dict[str, NftSet]

    def added_to(self, ip: NftTable) -> dict[str, NftTable]:
        """Table ``ip swarmlet`` with these rules, and the tables that they need beside it."""
        nat = ip.chains["nat_in"]
        nat = replace(nat, rules=(f"jump {chains.FIRST_PACKET}", *nat.rules))
        sets = ip.sets | self.chains.sets | self.node_sets | self.task_sets
        ip = replace(ip, sets=sets, chains=ip.chains | self.chains.chains | {"nat_in": nat})
        tables = {"ip": ip, "inet": _SEAL}
        if self.chains.ipv6_chains:
            tables["ip6"] = replace(IPV6_TABLE, chains=self.chains.ipv6_chains)
        return tables


def plan_policies(topology: Topology, parts: ServicePlans, before: PolicyPlan | None) -> PolicyPlan:
    """Plan the policies of all services, and reuse the unchanged parts of ``before``."""
    tables, known = parts.tables, before.members if before else {}
    members = {
        ident: known[ident]
        if ident in known and known[ident].part is part
        else _member(tables, tables.services.get(ident), part)
        for ident, part in parts.each.items()
    }
    services = (s for s in tables.services.values() if s.policy or s.is_exposed or s.host_ports)
    relevant = sorted((s for s in services if s.id.isalnum()), key=attrgetter("id"))
    own = tables.own_peer
    inputs = PolicyInputs(
        tuple(relevant),
        frozenset(s.id for s in relevant if s.host_ports and members[s.id].local),
        tuple(
            sorted(number for number, peer in topology.peers.items() if not peer.network_version)
        ),
        has_proxy=own is not None and not own.no_proxy,
    )
    rules = before.chains if before and before.inputs == inputs else ChainBuilder(inputs).build()
    node_sets = before.node_sets if before and before.topology is topology else _node_sets(topology)
    if before and before.chains is rules:
        task_sets = _updated(before.task_sets, rules, known, members)
    else:
        empty = {name: NftSet(_ADDRESS, {}) for name in rules.named.values()}
        empty |= dict.fromkeys(_MAPS, NftSet(_ADDRESS, {}, NftType.VERDICT))
        task_sets = _updated(empty, rules, {}, members)
    return PolicyPlan(inputs, rules, members, topology, node_sets, task_sets)


def _updated(
    sets: dict[str, NftSet],
    rules: PolicyChains,
    old: Mapping[str, PolicyMember],
    new: Mapping[str, PolicyMember],
) -> dict[str, NftSet]:
    """The nft sets of task addresses, updated from the members ``old`` to ``new``."""
    changed = [ident for ident in old.keys() | new.keys() if old.get(ident) is not new.get(ident)]
    previous, current = (_elements(rules, members, sorted(changed)) for members in (old, new))
    return sets | {
        name: replace(sets[name], items=DictRevision(sets[name].items, gone, added))
        for name in previous.keys() | current.keys()
        for gone, added in (diff(previous[name], current[name]),)
        if gone or added
    }


def _elements(
    rules: PolicyChains, members: Mapping[str, PolicyMember], idents: Iterable[str]
) -> defaultdict[str, dict[str, str | Goto]]:
    """The elements that these members have in each set."""
    elements = defaultdict[str, dict[str, str | Goto]](dict)
    for ident in filter(members.__contains__, idents):
        member = members[ident]
        if name := rules.named.get(member.name):
            elements[name].update(member.addresses)
        for kind in _MAPS:
            if (chain := chains.service_chain(kind, ident)) in rules.chains:
                addresses = member.addresses if kind == chains.FROM_MAP else member.local
                elements[kind].update(dict.fromkeys(addresses, Goto(chain)))
    return elements


def _member(
    tables: ForwardingTables, service: ServiceRecord | None, part: ServicePlan
) -> PolicyMember:
    pieces = part.shards or (part,)
    addresses = dict.fromkeys(part.frontends.vips, "")
    for piece in pieces:
        addresses |= piece.addresses
    local = (a for piece in pieces for task in piece.local.values() for a in task.values())
    # The tasks of a removed service keep their rights until they have stopped.
    tasks = (tables.tasks[ident] for piece in pieces for ident in piece.tasks)
    names = (task.service_name for task in tasks)
    return PolicyMember(part, service.name if service else next(names, ""), addresses, tuple(local))


def _node_sets(topology: Topology) -> dict[str, NftSet]:
    enforcers: dict[str, str] = {}
    older_nodes: dict[str, str] = {}
    for number, peer in topology.peers.items():
        addresses = (
            node_address(number),
            node_address(number, NodeAddressKind.ENCRYPTED),
            *([] if peer.behind_nat else [peer.addr]),
        )
        group = enforcers if peer.network_version else older_nodes
        group.update(dict.fromkeys(addresses, ""))
    gateways = {network.gateway: "" for network in topology.networks.values()}
    return {
        chains.NODES_SET: NftSet(_ADDRESS, enforcers | older_nodes | gateways),
        chains.ENFORCERS_SET: NftSet(_ADDRESS, enforcers),
    }


def owners(members: Mapping[str, PolicyMember]) -> dict[str, str]:
    """The ID of the service or plain container that has each address."""
    return {address: ident for ident, member in members.items() for address in member.addresses}
