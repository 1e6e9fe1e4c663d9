"""What each service adds to a node's plan: virtual addresses, published ports, load balancing.

When one service changes, its part is exchanged in what all of them add up to.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingRecord, ForwardingTables, ServiceRecord, TaskRecord
from swarmlet.net.plan.frontends import Frontends, TaskAddresses, build_frontends
from swarmlet.net.plan.routing import next_hops
from swarmlet.net.plan.topology import Topology
from swarmlet.net.plan.traffic import MeteredService

V = TypeVar("V")
R = TypeVar("R", bound=ForwardingRecord)


class ServicePlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a service and its tasks add to a plan; or what several do, which have no ``tasks``.

    ``addresses`` are those of all its tasks, as keys; ``local`` has those of this node's, by task
    and network. ``live`` are those that can be reached, as keys; ``routes`` lead to them.
    ``sealed`` are the nodes of tasks in encrypted networks; this one only if clients of others may
    ask it. ``claims`` is how often an address or a port is claimed.
    """

    tasks: tuple[str, ...] = ()
    addresses: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    local: dict[str, dict[str, str]] = msgspec.field(default_factory=dict[str, dict[str, str]])
    live: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    routes: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    sealed: frozenset[int] = frozenset()
    frontends: Frontends = Frontends()
    metered: dict[str, MeteredService] = msgspec.field(default_factory=dict[str, MeteredService])
    claims: int = 0

    @property
    def is_conflict_free(self) -> bool:
        """Whether nothing is claimed twice."""
        return self.claims == len(self.addresses) + len(self.frontends.balanced)


class ServicePlans(msgspec.Struct, frozen=True, kw_only=True):
    """The part of ``each`` service and plain container, and what all of them add: the ``whole``.

    ``topology`` and ``tables`` are what they were made of; ``disputes`` say which records of those
    contradict each other.
    """

    topology: Topology | None = None
    tables: ForwardingTables = ForwardingTables()
    each: dict[str, ServicePlan] = msgspec.field(default_factory=dict[str, ServicePlan])
    whole: ServicePlan = ServicePlan()
    disputes: tuple[str, ...] = ()


def plan_services(
    topology: Topology, tables: ForwardingTables, before: ServicePlans
) -> ServicePlans:
    """The parts of a plan. Only those whose records changed are not taken from ``before``."""
    old = before.topology
    same_host = old and (old.me, old.underlay_mtu) == (topology.me, topology.underlay_mtu)
    reusable = same_host and before.whole.is_conflict_free and not before.disputes
    new_parts = _build_parts(topology, tables, before if reusable else ServicePlans())
    if new_parts.whole.is_conflict_free:
        return new_parts
    # Whose it is that two claim depends on all others.
    tasks, disputes = _resolve_address_conflicts(topology, tables.tasks)
    new_parts = _build_parts(topology, replace(tables, tasks=tasks), ServicePlans())
    claimed = Counter(
        frontend for part in new_parts.each.values() for frontend in part.frontends.balanced
    )
    disputes += (
        f"{frontend}: two services have it" for frontend in sorted(claimed) if claimed[frontend] > 1
    )
    return replace(new_parts, tables=tables, disputes=tuple(disputes))


def _build_parts(
    topology: Topology, tables: ForwardingTables, cached: ServicePlans
) -> ServicePlans:
    """The parts, of which some are ``cached``.

    Of those that claim the same, the last one has it.
    """
    by_service, touched = dict(cached.each), _affected_services(cached.tables, tables)
    if cached.topology is not None and cached.topology is not topology:
        touched = {
            key: set[str]() for key in _dependants(cached.topology, topology, tables)
        } | touched
    removed: list[ServicePlan] = []
    added: list[ServicePlan] = []
    # The first one by its identifier comes last.
    for key in sorted(touched, reverse=True):
        changed, old = touched[key], by_service.pop(key, None)
        if old is not None:
            removed.append(old)
            changed.update(old.tasks)
        records = (tables.tasks.get(ident) for ident in sorted(changed))
        tasks = [task for task in records if task is not None and _key(task) == key]
        if tasks or key in tables.services:
            by_service[key] = _part(topology, tables.services.get(key), tasks, tables.halted)
            added.append(by_service[key])
    merged = (
        _replace_parts(cached.whole, removed, added, by_service.values())
        if touched
        else cached.whole
    )
    return ServicePlans(topology=topology, tables=tables, each=by_service, whole=merged)


def _affected_services(old: ForwardingTables, new: ForwardingTables) -> dict[str, set[str]]:
    """Whose part is another one than before, and those of its tasks whose records are."""
    affected = {key: set[str]() for key in _changed_ids(old.services, new.services)}
    for ident in _changed_ids(old.tasks, new.tasks) | (old.halted ^ new.halted):
        for task in (old.tasks.get(ident), new.tasks.get(ident)):
            if task is not None:
                affected.setdefault(_key(task), set()).add(ident)
    return affected


def _dependants(old: Topology, new: Topology, tables: ForwardingTables) -> Iterator[str]:
    """Whose part depends on a node or a network that has changed."""
    nodes = {
        n
        for n in old.peers.keys() | new.peers.keys()
        if (old.reachability(n), n in old.keyed) != (new.reachability(n), n in new.keyed)
    }
    yield from (_key(task) for task in tables.tasks.values() if task.node in nodes)
    if networks := _changed_ids(old.networks, new.networks):
        for task in tables.tasks.values():
            yield from (_key(task) for a in task.attachments if a.network_id in networks)
        for key, service in tables.services.items():
            yield from (key for a in service.attachments if a.network_id in networks)


def _changed_ids(old: Mapping[str, R], new: Mapping[str, R]) -> set[str]:
    """Identifiers of records that differ: a record that did not change is the same object."""
    if old is new:
        return set()
    changed = {ident for ident, record in new.items() if old.get(ident) is not record}
    if len(old) + sum(ident not in old for ident in changed) > len(new):
        changed |= old.keys() - new.keys()
    return changed


def _key(task: TaskRecord) -> str:
    """Whose part a task belongs to; a plain container has one of its own."""
    return task.service_id or task.id


def _replace_parts(
    merged: ServicePlan,
    removed: Sequence[ServicePlan],
    added: Sequence[ServicePlan],
    all_parts: Collection[ServicePlan],
) -> ServicePlan:
    """The whole of ``all_parts``: it was ``merged`` when some of them were others."""

    def maps(field_of: Callable[[ServicePlan], dict[str, V]]) -> dict[str, V]:
        previous, current = _merge(map(field_of, removed)), _merge(map(field_of, added))
        if previous == current:
            return field_of(merged)
        entries = field_of(merged).copy()
        for key in previous:
            del entries[key]
        entries.update(current)
        return entries

    return ServicePlan(
        addresses=maps(lambda part: part.addresses),
        local=maps(lambda part: part.local),
        live=maps(lambda part: part.live),
        routes=maps(lambda part: part.routes),
        sealed=frozenset[int]().union(*(part.sealed for part in all_parts)),
        frontends=Frontends(
            balanced=maps(lambda part: part.frontends.balanced),
            chains=maps(lambda part: part.frontends.chains),
            vips=maps(lambda part: part.frontends.vips),
            ports=maps(lambda part: part.frontends.ports),
            ports_at=maps(lambda part: part.frontends.ports_at),
            udp_targets=maps(lambda part: part.frontends.udp_targets),
            held=maps(lambda part: part.frontends.held),
            problems=sorted(text for part in all_parts for text in part.frontends.problems),
        ),
        metered=maps(lambda part: part.metered),
        claims=merged.claims + sum(p.claims for p in added) - sum(p.claims for p in removed),
    )


def _merge(maps: Iterable[Mapping[str, V]]) -> dict[str, V]:
    merged: dict[str, V] = {}
    for mapping in maps:
        merged.update(mapping)
    return merged


def _part(
    topology: Topology,
    service: ServiceRecord | None,
    tasks: Sequence[TaskRecord],
    halted: frozenset[str],
) -> ServicePlan:
    own_number, encrypted = topology.me, topology.encrypted
    attached = [(task, addresses) for task in tasks if (addresses := topology.task_addresses(task))]
    running = [pair for pair in attached if pair[0].id not in halted] if halted else attached
    is_published = service is not None and bool(service.ports)
    nexthops = next_hops(topology)
    answering = build_frontends(topology, service, running)
    sealed = {
        task.node
        for task, addresses in attached
        if encrypted and addresses.keys() & encrypted and (task.node != own_number or is_published)
    }
    if service and service.on_demand and encrypted & {a.network_id for a in service.attachments}:
        sealed.add(own_number)  # or each wake-up would build the tunnels of all nodes again
    return ServicePlan(
        tasks=tuple(task.id for task in tasks),
        addresses={address: "" for _, addresses in attached for address in addresses.values()},
        local={task.id: addresses for task, addresses in attached if task.node == own_number},
        live={
            address: ""
            for task, addresses in running
            for network, address in addresses.items()
            if task.node in nexthops[network]
        },
        routes={
            f"{address}/32": nexthop
            for task, addresses in attached
            for network, address in addresses.items()
            if (nexthop := nexthops[network].get(task.node))
        },
        sealed=frozenset(sealed),
        frontends=answering,
        metered=_metered(service, running, own_number),
        claims=sum(len(addresses) for _, addresses in attached) + len(answering.balanced),
    )


def _metered(
    service: ServiceRecord | None, tasks: Iterable[TaskAddresses], node: int
) -> dict[str, MeteredService]:
    if service is None or not (service.metered or service.on_demand):
        return {}
    local = [(task, tuple(addresses.values())) for task, addresses in tasks if task.node == node]
    every = tuple(address for _, addresses in local for address in addresses)
    serving = {task.id: addresses for task, addresses in local if task.serving}
    return {service.id: MeteredService(service.on_demand, every, serving)}


def _resolve_address_conflicts(
    topology: Topology, tasks: Mapping[str, TaskRecord]
) -> tuple[dict[str, TaskRecord], list[str]]:
    """Tasks without the addresses that others have, and whose those are: the first one's."""
    owners: dict[str, TaskRecord] = {}
    problems: list[str] = []
    resolved: dict[str, TaskRecord] = {}
    for key, task in sorted(tasks.items()):
        for address in topology.task_addresses(task).values():
            owner = owners.setdefault(address, task)
            if owner is not task:
                problems.append(f"{address}: both {owner.name} and {task.name} have it")
        owned = tuple(p for p in task.attachments if owners.get(p.address, task) is task)
        resolved[key] = replace(task, attachments=owned)
    return resolved, problems
