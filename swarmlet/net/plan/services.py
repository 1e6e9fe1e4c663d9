"""What each service adds to a node's plan: virtual addresses, published ports, load balancing.

When one service changes, its part is exchanged in what all of them add up to. Of a large
service, only the shard with the task that changed is exchanged.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from operator import attrgetter, is_not
from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingRecord, ForwardingTables, ServiceRecord, TaskRecord
from swarmlet.net.plan.frontends import Frontends, TaskAddresses, build_frontends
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
    """What a service and its tasks add to a plan; or what several do, which have no ``tasks``.

    ``addresses`` are those of all its tasks, as keys; ``local`` has those of this node's, by task
    and network. ``live`` are those that can be reached, as keys; ``routes`` lead to them.
    ``sealed`` are the nodes of tasks in encrypted networks; this one only if clients of others may
    ask it. ``claims`` is how often an address or a port is claimed.

    A large service has its tasks in ``shards``, by their node's number. A shard has ``pools`` in
    place of frontends.
    """

    tasks: tuple[str, ...] = ()
    addresses: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    local: dict[str, dict[str, str]] = msgspec.field(default_factory=dict[str, dict[str, str]])
    live: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    routes: Routes = msgspec.field(default_factory=Routes)
    sealed: frozenset[int] = frozenset()
    frontends: Frontends = Frontends()
    metered: dict[str, MeteredService] = msgspec.field(default_factory=dict[str, MeteredService])
    claims: int = 0
    shards: tuple["ServicePlan", ...] = ()
    pools: tuple[Pool, ...] = ()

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


_NO_PART: Final = ServicePlan()


class _Change(NamedTuple):
    """The old and the new records of a service's changed tasks. ``is_total``: it changed itself."""

    key: str
    gone: Sequence[TaskRecord]
    come: Sequence[TaskRecord]
    is_total: bool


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
    tasks, services = _changed_records(topology, tables, cached)
    gone, come = _by_service(cached.tables.tasks, tasks), _by_service(tables.tasks, tasks)
    touched = services | gone.keys() | come.keys()
    by_service = dict(cached.each)
    removed: list[ServicePlan] = []
    added: list[ServicePlan] = []
    # The first one by its identifier comes last.
    for key in sorted(touched, reverse=True):
        old = by_service.pop(key, _NO_PART)
        change = _Change(key, gone[key], come[key], is_total=key in services)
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
        if (old.reachability(n), n in old.keyed, n in old.tunnelled)
        != (topology.reachability(n), n in topology.keyed, n in topology.tunnelled)
    }:
        tasks.update(task.id for task in paced(tables.tasks.values()) if task.node in nodes)
    if networks := {ident for ident, _ in old.networks.items() ^ topology.networks.items()}:
        tasks.update(_attached(tables.tasks.values(), networks))
        services.update(_attached(tables.services.values(), networks))
    return tasks, services


def _attached(records: Collection[TaskRecord | ServiceRecord], networks: set[str]) -> Iterator[str]:
    return (r.id for r in paced(records) for a in r.attachments if a.network_id in networks)


def _changed_ids(old: Mapping[str, R], new: Mapping[str, R]) -> set[str]:
    """Identifiers of records that differ: a record that did not change is the same object."""
    if old is new:
        return set()
    # Tables keep their order and grow at the end. To walk both is faster than to look each one up.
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
    found = defaultdict[str, list[TaskRecord]](list)
    for task in filter(None, map(tasks.get, paced(idents))):
        found[_key(task)].append(task)
    return found


def _update_part(
    topology: Topology, tables: ForwardingTables, old: ServicePlan, change: _Change
) -> ServicePlan:
    """The part of a service after a change. It keeps the shards that are not concerned."""
    service, pieces = tables.services.get(change.key), old.shards or (old,)
    size = sum(len(piece.tasks) for piece in pieces) - len(change.gone) + len(change.come)
    count = shard_count(service, size)
    stale = set(range(count))
    if count and count == len(old.shards) and not change.is_total:
        stale = {task.node % count for task in (*change.gone, *change.come)}
        pieces = tuple(old.shards[number] for number in stale)
    idents = {ident for piece in pieces for ident in paced(piece.tasks)}
    idents.difference_update(task.id for task in paced(change.gone))
    tasks = [*map(tables.tasks.__getitem__, paced(idents)), *change.come]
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
        sealed=frozenset[int]().union(*(shard.sealed for shard in shards)),
        frontends=frontends,
        claims=len(frontends.balanced),
        shards=shards,
    )


def _other_shards(part: ServicePlan, other: ServicePlan) -> Iterable[ServicePlan]:
    """The shards of a part that the other one does not share."""
    if len(part.shards) != len(other.shards):
        return part.shards
    return compress(part.shards, map(is_not, part.shards, other.shards))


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

    def maps(field_of: Callable[[ServicePlan], dict[K, V]]) -> dict[K, V]:
        previous, current = _merge(map(field_of, removed)), _merge(map(field_of, added))
        if previous == current:
            return field_of(merged)
        gone = [key for key in paced(previous) if key not in current]
        return DictRevision(field_of(merged), gone, current)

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
    """The part of a whole service, or of a ``shard``: its number, and how many there are."""
    checkpoint()
    own_number, encrypted = topology.me, topology.encrypted
    tasks = sorted(tasks, key=attrgetter("id"))
    attached = [(task, found) for task in paced(tasks) if (found := topology.task_addresses(task))]
    running = [pair for pair in attached if pair[0].id not in halted] if halted else attached
    is_published = service is not None and bool(service.ports)
    nexthops = next_hops(topology)
    pools: tuple[Pool, ...]
    if shard is None:
        answering, pools, is_local = build_frontends(topology, service, running), (), True
    else:
        number, count = shard
        answering, is_local = _NO_PART.frontends, own_number % count == number
        pools = tuple(build_pools(topology, service, running, number))
    sealed = {
        task.node
        for task, addresses in paced(attached)
        if encrypted and addresses.keys() & encrypted and (task.node != own_number or is_published)
    }
    if service and service.on_demand and encrypted & {a.network_id for a in service.attachments}:
        sealed.add(own_number)  # or each wake-up would build the tunnels of all nodes again
    return ServicePlan(
        tasks=tuple(task.id for task in tasks),
        addresses={address: "" for _, found in paced(attached) for address in found.values()},
        local={task.id: addresses for task, addresses in attached if task.node == own_number},
        live={
            address: ""
            for task, addresses in paced(running)
            for network, address in addresses.items()
            if task.node in nexthops[network]
        },
        routes={
            address: nexthop
            for task, addresses in paced(attached)
            for network, address in addresses.items()
            if (nexthop := nexthops[network].get(task.node))
        },
        sealed=frozenset(sealed),
        frontends=answering,
        metered=_metered(service, running, own_number) if is_local else {},
        claims=sum(len(addresses) for _, addresses in attached) + len(answering.balanced),
        pools=pools,
    )


def _metered(
    service: ServiceRecord | None, tasks: Collection[TaskAddresses], node: int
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
    for key in paced(sorted(tasks)):
        task = tasks[key]
        for address in topology.task_addresses(task).values():
            owner = owners.setdefault(address, task)
            if owner is not task:
                problems.append(f"{address}: both {owner.name} and {task.name} have it")
        owned = tuple(p for p in task.attachments if owners.get(p.address, task) is task)
        resolved[key] = replace(task, attachments=owned)
    return resolved, problems
