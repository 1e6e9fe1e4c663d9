"""Plans each service's virtual addresses, published ports and load balancing.

When a service changes, only its part of the merged plan is replaced. For a large service, only the
shard of the changed task is replaced.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from operator import attrgetter, is_not
from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.model.forwarding import (
    ForwardingRecord,
    ForwardingTables,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.net.plan.frontends import Frontends, TaskAddresses, build_frontends, serving_nodes
from swarmlet.net.plan.links import Routes
from swarmlet.net.plan.revisions import DictRevision
from swarmlet.net.plan.routing import next_hops
from swarmlet.net.plan.shards import Pool, build_pools, join_pools, shard_count
from swarmlet.net.plan.topology import Topology
from swarmlet.net.plan.traffic import MeteredService
from swarmlet.runtime.checkpoints import checkpoint, paced

K = TypeVar("K")
V = TypeVar("V")
R = TypeVar("R", bound=ForwardingRecord)


class ServicePlan(msgspec.Struct, frozen=True, kw_only=True):
    """One service's part of a plan, or the merged parts of all services (without ``tasks``).

    The keys of ``addresses`` are all task addresses, and the keys of ``live`` the reachable ones.
    ``local`` has the addresses on this node, by task and network. ``encrypted_nodes`` have tasks in
    encrypted networks; this node counts only if clients may reach it through other nodes.
    ``claims`` counts the uses of addresses and ports, to detect conflicts.

    A large service has ``shards``, by node number. A shard has ``pools`` instead of frontends.
    """

    tasks: tuple[str, ...] = ()
    addresses: dict[str, str] = {}
    local: dict[str, dict[str, str]] = {}
    live: dict[str, str] = {}
    routes: Routes = {}
    encrypted_nodes: frozenset[int] = frozenset()
    frontends: Frontends = Frontends()
    metered: dict[str, MeteredService] = {}
    claims: int = 0
    shards: tuple["ServicePlan", ...] = ()
    pools: tuple[Pool, ...] = ()

    @property
    def is_conflict_free(self) -> bool:
        """Whether no address or port is used twice."""
        return self.claims == len(self.addresses) + len(self.frontends.balanced)


class ServicePlans(msgspec.Struct, frozen=True, kw_only=True):
    """The forwarding plan of each service and plain container, and their union, ``whole``.

    ``topology`` and ``tables`` are the inputs. ``conflicts`` describe contradictory records.
    """

    topology: Topology | None = None
    tables: ForwardingTables = ForwardingTables()
    each: dict[str, ServicePlan] = {}
    whole: ServicePlan = ServicePlan()
    conflicts: tuple[str, ...] = ()


_NO_PART: Final = ServicePlan()


class _Change(NamedTuple):
    """The old and new records of a service's changed tasks, and whether the service changed too."""

    key: str
    old_records: Sequence[TaskRecord]
    new_records: Sequence[TaskRecord]
    service_changed: bool


def plan_services(
    topology: Topology, tables: ForwardingTables, before: ServicePlans
) -> ServicePlans:
    """Plan all services, and reuse from ``before`` the parts whose records did not change."""
    old = before.topology
    same_host = old and (old.me, old.underlay_mtu) == (topology.me, topology.underlay_mtu)
    reusable = same_host and before.whole.is_conflict_free and not before.conflicts
    new_parts = _build_parts(topology, tables, before if reusable else ServicePlans())
    if new_parts.whole.is_conflict_free:
        return new_parts
    # The winner of a conflict depends on all records, so plan from scratch.
    tasks, conflicts = _resolve_address_conflicts(topology, tables.tasks)
    new_parts = _build_parts(topology, replace(tables, tasks=tasks), ServicePlans())
    claimed = Counter(
        frontend for part in new_parts.each.values() for frontend in part.frontends.balanced
    )
    conflicts += (
        f"{frontend}: two services have it" for frontend in sorted(claimed) if claimed[frontend] > 1
    )
    return replace(new_parts, tables=tables, conflicts=tuple(conflicts))


def _build_parts(
    topology: Topology, tables: ForwardingTables, cached: ServicePlans
) -> ServicePlans:
    """Replan the changed services. If two use the same address or port, the later one wins."""
    tasks, services = _changed_records(topology, tables, cached)
    old_records, new_records = (
        _by_service(cached.tables.tasks, tasks),
        _by_service(tables.tasks, tasks),
    )
    touched = services | old_records.keys() | new_records.keys()
    by_service = dict(cached.each)
    removed: list[ServicePlan] = []
    added: list[ServicePlan] = []
    # The lowest identifier comes last, and so wins.
    for key in sorted(touched, reverse=True):
        old = by_service.pop(key, _NO_PART)
        change = _Change(key, old_records[key], new_records[key], service_changed=key in services)
        new = _update_part(topology, tables, old, change)
        if new.tasks or new.shards or key in tables.services:
            by_service[key] = new
        removed += (old, *_other_shards(old, new))
        added += (new, *_other_shards(new, old))
    merged = (
        _replace_parts(cached.whole, removed, added, by_service.values())
        if touched
        else cached.whole
    )
    return ServicePlans(topology=topology, tables=tables, each=by_service, whole=merged)


def _changed_records(
    topology: Topology, tables: ForwardingTables, cached: ServicePlans
) -> tuple[set[str], set[str]]:
    """The tasks and the services that changed, or whose node or network did."""
    before, old = cached.tables, cached.topology
    tasks = _changed_ids(before.tasks, tables.tasks) | (before.halted ^ tables.halted)
    services = _changed_ids(before.services, tables.services)
    if old is None or old is topology:
        return tasks, services
    if nodes := {
        n
        for n in old.peers.keys() | topology.peers.keys()
        if _way_to(old, n) != _way_to(topology, n)
    }:
        tasks.update(task.id for task in paced(tables.tasks.values()) if task.node in nodes)
    if networks := {ident for ident, _ in old.networks.items() ^ topology.networks.items()}:
        tasks.update(_attached(tables.tasks.values(), networks))
        services.update(_attached(tables.services.values(), networks))
    return tasks, services


def _way_to(topology: Topology, node: int) -> tuple[Reachability, bool, bool, bool]:
    """The facts about a node on which the forwarding plan for its tasks depends."""
    is_stalled = node in topology.stalled
    return (
        topology.reachability(node),
        is_stalled,
        node in topology.keyed,
        node in topology.tunnelled,
    )


def _attached(records: Collection[TaskRecord | ServiceRecord], networks: set[str]) -> Iterator[str]:
    return (r.id for r in paced(records) for a in r.attachments if a.network_id in networks)


def _changed_ids(old: Mapping[str, R], new: Mapping[str, R]) -> set[str]:
    """Identifiers of records that differ: a record that did not change is the same object."""
    if old is new:
        return set()
    # Tables keep their order and grow at the end, so walking both is faster than lookups.
    unmatched: list[str] = []
    rest = iter(new.values())
    other = next(rest, None)
    for record in paced(old.values()):
        if record is not other:
            unmatched.append(record.id)
            if other is None or other.id != record.id:
                continue
        other = next(rest, None)
    if other is not None:
        unmatched += (record.id for record in (other, *rest))
    return {ident for ident in paced(unmatched) if old.get(ident) is not new.get(ident)}


def _by_service(
    tasks: Mapping[str, TaskRecord], idents: Collection[str]
) -> defaultdict[str, list[TaskRecord]]:
    grouped = defaultdict[str, list[TaskRecord]](list)
    for task in filter(None, map(tasks.get, paced(idents))):
        grouped[_key(task)].append(task)
    return grouped


def _update_part(
    topology: Topology, tables: ForwardingTables, old: ServicePlan, change: _Change
) -> ServicePlan:
    """The plan of a service after a change. Unaffected shards are reused."""
    service, pieces = tables.services.get(change.key), old.shards or (old,)
    size = (
        sum(len(piece.tasks) for piece in pieces)
        - len(change.old_records)
        + len(change.new_records)
    )
    count = shard_count(service, size)
    stale = set(range(count))
    if count and count == len(old.shards) and not change.service_changed:
        stale = {task.node % count for task in (*change.old_records, *change.new_records)}
        pieces = tuple(old.shards[number] for number in stale)
    idents = {ident for piece in pieces for ident in paced(piece.tasks)}
    idents.difference_update(task.id for task in paced(change.old_records))
    tasks = [*map(tables.tasks.__getitem__, paced(idents)), *change.new_records]
    if not count:
        return _part(topology, service, tasks, tables.halted)
    members: dict[int, list[TaskRecord]] = {number: [] for number in stale}
    for task in paced(tasks):
        members[task.node % count].append(task)
    shards = tuple(
        _part(topology, service, members[number], tables.halted, shard=(number, count))
        if number in stale
        else old.shards[number]
        for number in range(count)
    )
    frontends = join_pools(topology, service, [pool for shard in shards for pool in shard.pools])
    return ServicePlan(
        encrypted_nodes=frozenset[int]().union(*(shard.encrypted_nodes for shard in shards)),
        frontends=frontends,
        claims=len(frontends.balanced),
        shards=shards,
    )


def _other_shards(part: ServicePlan, other: ServicePlan) -> Iterable[ServicePlan]:
    """The shards of a service's plan ``part`` that are not also in ``other``."""
    if len(part.shards) != len(other.shards):
        return part.shards
    return compress(part.shards, map(is_not, part.shards, other.shards))


def _key(task: TaskRecord) -> str:
    """The ID under which a task is planned: its service's, or its own for a plain container."""
    return task.service_id or task.id


def _replace_parts(
    merged: ServicePlan,
    removed: Sequence[ServicePlan],
    added: Sequence[ServicePlan],
    all_parts: Collection[ServicePlan],
) -> ServicePlan:
    """Update the ``merged`` plan after the parts ``removed`` were replaced by ``added``."""

    def maps(field_of: Callable[[ServicePlan], dict[K, V]]) -> dict[K, V]:
        previous, current = _merge(map(field_of, removed)), _merge(map(field_of, added))
        if previous == current:
            return field_of(merged)
        removed_keys = [key for key in paced(previous) if key not in current]
        return DictRevision(field_of(merged), removed_keys, current)

    return ServicePlan(
        addresses=maps(lambda part: part.addresses),
        local=maps(lambda part: part.local),
        live=maps(lambda part: part.live),
        routes=maps(lambda part: part.routes),
        encrypted_nodes=frozenset[int]().union(*(part.encrypted_nodes for part in all_parts)),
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


def _merge(maps: Iterable[Mapping[K, V]]) -> dict[K, V]:
    merged: dict[K, V] = {}
    for mapping in filter(None, maps):
        merged.update(mapping)
        checkpoint()
    return merged


def _part(
    topology: Topology,
    service: ServiceRecord | None,
    tasks: Sequence[TaskRecord],
    halted: frozenset[str],
    shard: tuple[int, int] | None = None,
) -> ServicePlan:
    """Plan the routes and load balancing of a service, or of one ``shard`` (index, count)."""
    checkpoint()
    own_number, encrypted = topology.me, topology.encrypted
    tasks = sorted(tasks, key=attrgetter("id"))
    attached = [
        (task, by_network) for task in paced(tasks) if (by_network := topology.task_addresses(task))
    ]
    running = [pair for pair in attached if pair[0].id not in halted] if halted else attached
    is_published = service is not None and service.is_exposed
    nexthops = next_hops(topology)
    pools: tuple[Pool, ...]
    given_up = {n for n in topology.stalled if topology.reachability(n) is Reachability.LOST}
    if shard is None:
        given_up -= serving_nodes(topology, running)
        frontends, pools, is_local = build_frontends(topology, service, running), (), True
    else:
        number, count = shard
        frontends, is_local = _NO_PART.frontends, own_number % count == number
        pools = tuple(build_pools(topology, service, running, number))
    encrypted_nodes = {
        task.node
        for task, addresses in paced(attached)
        if encrypted and addresses.keys() & encrypted and (task.node != own_number or is_published)
    }
    is_encrypted = service and encrypted & {a.network_id for a in service.attachments}
    if service and service.lets_clients_wait and is_encrypted:
        # Otherwise each wake-up or gap would build the tunnels of all nodes again.
        encrypted_nodes.add(own_number)
    return ServicePlan(
        tasks=tuple(task.id for task in tasks),
        addresses={
            address: "" for _, by_network in paced(attached) for address in by_network.values()
        },
        local={task.id: addresses for task, addresses in attached if task.node == own_number},
        live={
            address: ""
            for task, addresses in paced(running)
            for network, address in addresses.items()
            if task.node in nexthops[network] and task.node not in given_up
        },
        routes={
            address: nexthop
            for task, addresses in paced(attached)
            for network, address in addresses.items()
            if (nexthop := nexthops[network].get(task.node)) and task.node not in given_up
        },
        encrypted_nodes=frozenset(encrypted_nodes),
        frontends=frontends,
        metered=_metered(service, running, own_number) if is_local else {},
        claims=sum(len(addresses) for _, addresses in attached) + len(frontends.balanced),
        pools=pools,
    )


def _metered(
    service: ServiceRecord | None, tasks: Collection[TaskAddresses], node: int
) -> dict[str, MeteredService]:
    if service is None or not (service.metered or service.on_demand):
        return {}
    local = [(task, tuple(addresses.values())) for task, addresses in tasks if task.node == node]
    all_addresses = tuple(address for _, addresses in local for address in addresses)
    serving = {task.id: addresses for task, addresses in local if task.serving}
    return {service.id: MeteredService(service.on_demand, all_addresses, serving)}


def _resolve_address_conflicts(
    topology: Topology, tasks: Mapping[str, TaskRecord]
) -> tuple[dict[str, TaskRecord], list[str]]:
    """Give each contested address to the task with the lowest id, and list the conflicts."""
    owners: dict[str, TaskRecord] = {}
    problems: list[str] = []
    resolved: dict[str, TaskRecord] = {}
    for key in paced(sorted(tasks)):
        task = tasks[key]
        for address in topology.task_addresses(task).values():
            owner = owners.setdefault(address, task)
            if owner is not task:
                problems.append(f"{address}: both {owner.name} and {task.name} have it")
        owned = tuple(p for p in task.attachments if owners.get(p.address, task) is task)
        resolved[key] = replace(task, attachments=owned)
    return resolved, problems
