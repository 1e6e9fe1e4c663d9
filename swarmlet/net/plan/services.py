"""What each service adds to a node's plan: virtual addresses, published ports, load balancing.

When one service changes, its part is exchanged in what all of them add up to.
"""

import functools
import hashlib
import math
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.model.forwarding import (
    ForwardingRecord,
    ForwardingTables,
    PublishedPort,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.networks import is_address
from swarmlet.net.plan.constants import EMPTY, PUBLISHED
from swarmlet.net.plan.routing import next_hops
from swarmlet.net.plan.ruleset import NftChain
from swarmlet.net.plan.topology import Topology
from swarmlet.net.plan.traffic import MeteredService, holding_chain

V = TypeVar("V")


# --- load balancing -----------------------------------------------------------------------------
# Which backend a new connection gets: nft statements for weighted and for sticky balancing.

#: Slots of sticky balancing. A backend's share is exact to about half a slot. Another size moves
#: most clients to another backend, so there are only two.
SLOTS: Final = 251
MANY_SLOTS: Final = 2039
FEW_BACKENDS: Final = 50

#: The same on all nodes: a client meets the same backend whichever node it comes in by.
SEED: Final = 0x5A5A

#: The most weight that stands for one percent: the kernel draws numbers of 32 bits.
_PERCENT: Final = 10_000_000

#: Backends in the cached statements of services of similar size, about 150 bytes each.
CACHED_BACKENDS: Final = 1 << 15


class WeightedBackend(NamedTuple):
    """A task's address and its share of new connections."""

    address: str
    weight: int
    canary: bool = False


def dnat_statement(backends: tuple[WeightedBackend, ...], *, sticky: bool, port: int = 0) -> str:
    """The nft statement that sends a connection to one of ``backends``; ``port`` 0 keeps its port.

    Cached: of many services only few change at a time.
    """
    return _statement_cache(len(backends).bit_length())(backends, sticky=sticky, port=port)


@functools.cache
def _statement_cache(size_class: int) -> Callable[..., str]:
    """The larger the services, the fewer entries: each step of an update adds one."""
    entries = min(max(CACHED_BACKENDS >> size_class, 4), 4096)
    return functools.lru_cache(maxsize=entries)(_dnat_statement)


def _dnat_statement(backends: tuple[WeightedBackend, ...], *, sticky: bool, port: int) -> str:
    if len(backends) == 1:
        return f"dnat to {backends[0].address}" + (f":{port}" if port else "")
    if sticky:
        slots = sticky_slots(backends)
        choice = f"jhash ip saddr mod {len(slots)} seed {SEED:#x}"
        ranges = slot_ranges(slots)
    else:
        backends = reduce_weights(backends)
        choice = f"numgen random mod {sum(b.weight for b in backends)}"
        ranges = weight_ranges(backends)
    suffix = f" . {port}" if port else ""
    family = "ip " if port else ""
    elements = ", ".join(
        f"{first if first == last else f'{first}-{last}'} : {address}{suffix}"
        for first, last, address in ranges
    )
    return f"dnat {family}to {choice} map {{ {elements} }}"


def reduce_weights(backends: Sequence[WeightedBackend]) -> tuple[WeightedBackend, ...]:
    """The same shares in the smallest whole numbers."""
    divisor = math.gcd(*(b.weight for b in backends))
    if divisor == 1:
        return tuple(backends)
    return tuple(WeightedBackend(b.address, b.weight // divisor) for b in backends)


def weight_ranges(backends: Sequence[WeightedBackend]) -> Iterator[tuple[int, int, str]]:
    """Ranges of numbers, as long as each backend's weight: first, last, address."""
    start = 0
    for backend in backends:
        yield start, start + backend.weight - 1, backend.address
        start += backend.weight


def split_traffic(backends: tuple[WeightedBackend, ...], share: int) -> tuple[WeightedBackend, ...]:
    """Weigh backends so that the canaries together get ``share`` percent, and never more.

    Stable tasks stand in for missing canaries, but not the other way round.
    """
    canaries = tuple(b for b in backends if b.canary)
    stable = tuple(b for b in backends if not b.canary) if canaries else backends
    if canaries and share >= 100:
        return canaries
    if not canaries or not stable or share <= 0:
        return stable
    old, new = sum(b.weight for b in stable), sum(b.weight for b in canaries)
    unit = min(math.lcm(old, new), _PERCENT)
    weighted = (
        *(b._replace(weight=math.ceil(b.weight * (100 - share) * unit / old)) for b in stable),
        *(b._replace(weight=b.weight * share * unit // new) for b in canaries),
    )
    return tuple(b for b in weighted if b.weight)


def sticky_slots(backends: Sequence[WeightedBackend]) -> list[str]:
    """Which address each slot has.

    Canaries take the first slots, so a client of the new version stays with it as its share grows.
    """
    canaries = [b for b in backends if b.canary]
    if len(canaries) in {0, len(backends)}:
        return rendezvous(backends)
    slots = rendezvous([b for b in backends if not b.canary])
    taken = len(slots) * sum(b.weight for b in canaries) // sum(b.weight for b in backends)
    return rendezvous(canaries, len(slots))[:taken] + slots[taken:]


def rendezvous(backends: Sequence[WeightedBackend], count: int = 0) -> list[str]:
    """Which address each slot has, by weighted rendezvous hashing.

    When one of ten leaves, only its slots move.
    """
    count = count or (SLOTS if len(backends) <= FEW_BACKENDS else MANY_SLOTS)
    best = [math.inf] * count
    slots = [""] * count
    for backend in backends:
        for slot, draw in enumerate(_slot_scores(backend.address, count)):
            score = draw / backend.weight
            if score < best[slot]:
                best[slot], slots[slot] = score, backend.address
    return slots


@functools.lru_cache(maxsize=4096)
def _slot_scores(address: str, count: int) -> Sequence[float]:
    """An exponentially distributed number for each slot: the smallest, divided by weight, wins."""
    digest = hashlib.shake_128(f"{address}/{count}".encode()).digest(4 * count)
    draws = (int.from_bytes(digest[start : start + 4], "big") for start in range(0, 4 * count, 4))
    return array("d", (-math.log((draw + 0.5) / 2**32) for draw in draws))  # a quarter of a tuple


def slot_ranges(slots: Sequence[str]) -> Iterator[tuple[int, int, str]]:
    """Neighbouring slots of the same address as one range: first, last, address."""
    first = 0
    for index in range(1, len(slots) + 1):
        if index == len(slots) or slots[index] != slots[first]:
            yield first, index - 1, slots[first]
            first = index


# --- frontends ----------------------------------------------------------------------------------
# Virtual addresses and published ports of a service: the chains that they lead to.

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
    topology: Topology, service: ServiceRecord | None, tasks: Iterable[TaskAddresses]
) -> Frontends:
    """Those of a service, for which these of its tasks may answer."""
    service_frontends = Frontends()
    if service is None or not service.id.isalnum():
        return service_frontends
    serving = [
        (task, addresses)
        for task, addresses in tasks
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
        _publish(service_frontends, service, port, outlet)
    return service_frontends


def _publish(
    service_frontends: Frontends, service: ServiceRecord, port: PublishedPort, backends: Backends
) -> None:
    frontend, address = f"{port.protocol} . {port.published}", service.publish_address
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


def _backends(topology: Topology, serving: Iterable[TaskAddresses], network: str) -> Backends:
    return tuple(
        WeightedBackend(address, task.weight or task.canary_weight, not task.weight)
        for task, addresses in serving
        if (address := addresses.get(network)) and topology.can_reach(task.node, network)
    )


def _published_backends(
    topology: Topology, service: ServiceRecord, serving: Iterable[TaskAddresses]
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
        for task, addresses in serving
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


# --- services -----------------------------------------------------------------------------------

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
