"""The DNS index: resolves the names of services and containers for a client. Pure.

A name is looked up in each of the client's networks, in the client's order:

``web``, an alias
    The service's virtual address, even without serving tasks: clients handle a refused connection
    better than a name that comes and goes. With dnsrr: the addresses of its serving tasks. If
    services share a name, the answer has the addresses of all. Either way, the name leads to a
    member that does not serve if it is also its host name (``named_member``). A task whose
    readiness is optional gets its own address in place of its service's virtual one.
an alias in the links of the client's service
    The same as the name that it stands for.
``tasks.web``, ``tasks.ALIAS``
    The service's serving tasks on reachable nodes.
a container's name, host name or own alias (for a plain container, also its short ID)
    That container, even while it starts or stops: a database's replicas need to find each other to
    become healthy, and to hand over. If tasks share a host name, serving ones are preferred, then
    those with a process. A service's name overrides a host name. A plain container resolves only
    while it runs.
``NAME.NETWORK``
    The same, in one network (Docker answers these too).

A task on a node that may only stall counts as reachable while no other task of its service serves.

A known name is never forwarded: other types than A get an empty answer, and so does a name without
reachable tasks. Everything else, single labels included, goes to the upstream servers, as in
Docker, since hosts on the LAN may have such names. A reverse lookup returns ``NAME.NETWORK.``, or
NXDOMAIN for an unused address of an overlay network.
"""

import enum
import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, TypeVar

import msgspec

from swarmlet.model.forwarding import (
    ForwardingTables,
    NetworkRecord,
    Reachability,
    ServiceRecord,
    TaskRecord,
    named_member,
)
from swarmlet.model.networks import INGRESS, NODE_POOL
from swarmlet.model.paths import PeerPath, path_between
from swarmlet.runtime.clock import Rng

#: Record types (RFC 1035; RFC 3596).
A: Final = 1
PTR: Final = 12
ANY: Final = 255

#: The TTL of task addresses. A task must vanish within 5 s: this TTL, and up to 2 s until the node
#: is updated. It is not 0, because proxies would query for every request, and some caches reject 0.
TASK_TTL: Final = 2

#: A virtual address lasts as long as its service, and is not reused soon.
VIP_TTL: Final = 5

#: The length of a short container id, which Docker also resolves as a name.
SHORT_ID_LENGTH: Final = 12

_REVERSE: Final = ".in-addr.arpa"

Item = TypeVar("Item")


class DnsAnswerKind(enum.Enum):
    ADDRESSES = "addresses"
    POINTER = "pointer"
    EMPTY = "empty"  # the name exists, but has no record of that type
    ABSENT = "absent"  # in our zones, but does not exist
    FOREIGN = "foreign"  # not in our zones: forward it
    CLOSED = "closed"  # not in our zones, and the client is isolated: do not forward it


class DnsAnswer(msgspec.Struct, frozen=True, gc=False):
    """The result of a DNS lookup. ``name`` is a PTR target, without the final dot."""

    kind: DnsAnswerKind
    addresses: tuple[str, ...] = ()
    name: str = ""
    ttl: int = 0


_EMPTY: Final = DnsAnswer(DnsAnswerKind.EMPTY)
_ABSENT: Final = DnsAnswer(DnsAnswerKind.ABSENT)
_FOREIGN: Final = DnsAnswer(DnsAnswerKind.FOREIGN)
_CLOSED: Final = DnsAnswer(DnsAnswerKind.CLOSED)


class DnsClient(msgspec.Struct, frozen=True):
    """A DNS client: its networks in order, and the name servers in its service's spec.

    ``closed``: it has only internal networks, so its queries are not forwarded. They could leak
    data (CVE-2024-29018 in Docker). ``links`` has the name that each of its own aliases stands for.
    ``own_addresses`` has the client's address for each virtual address that it is not to be given.
    """

    networks: tuple[str, ...]
    nameservers: tuple[str, ...] = ()
    closed: bool = False
    links: Mapping[str, str] = {}
    own_addresses: Mapping[str, str] = {}


class DnsIndex:
    """An immutable index of the cluster's DNS names, by network."""

    def __init__(
        self, tables: ForwardingTables, nameservers: Mapping[str, tuple[str, ...]] | None = None
    ) -> None:
        """Index ``tables``. ``nameservers`` has the custom name servers of tasks, by task id."""
        self._nameservers = nameservers or {}
        self._networks = tables.networks
        self._services = tables.services
        self._subnets = {n: _numbers(network.subnet) for n, network in tables.networks.items()}
        self._tasks = {
            attachment.address: task
            for task in tables.tasks.values()
            for attachment in task.attachments
            if attachment.address
        }
        zones = {n: _Zone(r) for n, r in tables.networks.items() if not _is_ingress(r)}
        _fill(zones, tables)
        self._zones = {network_id: zone.names() for network_id, zone in zones.items()}
        self._pointers = {network_id: zone.pointers for network_id, zone in zones.items()}

    def find_client(self, address: str) -> DnsClient | None:
        """The client at an address; None if the address is outside our networks.

        An unknown address (a new task, or the node itself) is a client in its subnet's network
        only.
        """
        task = self._tasks.get(address)
        if task is not None:
            networks = [attachment.network_id for attachment in task.attachments]
            client = self._build_client(networks, self._nameservers.get(task.id, ()))
            service = self._services.get(task.service_id)
            return _as_task_of(service, task, client) if service else client
        number = _number(address)
        networks = [n for n, subnet in self._subnets.items() if number in subnet]
        return self._build_client(networks, ()) if networks else None

    def lookup(self, client: DnsClient, name: str, rtype: int) -> DnsAnswer:
        """Look up a name, given without its final dot. Case is ignored."""
        name = name.lower()
        entry = self._find(client, client.links.get(name, name))
        if entry is not None:
            if rtype in (A, ANY) and entry.addresses:
                return DnsAnswer(DnsAnswerKind.ADDRESSES, _seen_by(client, entry), ttl=entry.ttl)
            return _EMPTY
        if rtype in (PTR, ANY) and (address := _parse_reverse_name(name)):
            pointer = self._pointer(client, address)
            if pointer is not None:
                return pointer
        return _CLOSED if client.closed else _FOREIGN

    def _build_client(self, networks: Iterable[str], nameservers: tuple[str, ...]) -> DnsClient:
        known = [n for n in networks if n in self._networks]
        zone_ids = tuple(n for n in known if n in self._zones)
        # The ingress network gives no access to the outside, so it counts only if it is alone.
        deciding = zone_ids or known
        return DnsClient(
            zone_ids,
            nameservers,
            closed=bool(deciding) and all(self._networks[n].internal for n in deciding),
        )

    def _find(self, client: DnsClient, name: str) -> "_Entry | None":
        """Look up a name in the client's networks in order, preferring an entry with addresses."""
        fallback = None
        for label, networks in self._interpretations(client, name):
            for network_id in networks:
                entry = self._zones[network_id].get(label)
                if entry is not None:
                    if entry.addresses:
                        return entry
                    fallback = entry
        return fallback

    def _interpretations(self, client: DnsClient, name: str) -> Iterator[tuple[str, Sequence[str]]]:
        """``a.b.c`` may be a name, ``a.b`` in network ``c``, or ``a`` in network ``b.c``."""
        yield name, client.networks
        dot = name.rfind(".")
        while dot > 0:
            suffix = name[dot + 1 :]
            networks = [n for n in client.networks if self._networks[n].name.lower() == suffix]
            if networks:
                yield name[:dot], networks
            dot = name.rfind(".", 0, dot)

    def _pointer(self, client: DnsClient, address: str) -> DnsAnswer | None:
        for network_id in client.networks:
            name = self._pointers[network_id].get(address)
            if name is not None:
                full = f"{name}.{self._networks[network_id].name}"
                return DnsAnswer(DnsAnswerKind.POINTER, name=full, ttl=VIP_TTL)
        number = _number(address)
        is_cluster_address = number in _NODES or any(
            number in subnet for subnet in self._subnets.values()
        )
        return _ABSENT if is_cluster_address else None


def _as_task_of(service: ServiceRecord, task: TaskRecord, client: DnsClient) -> DnsClient:
    """Add to a DNS client its service's links, and the addresses that resolve to its own task."""
    own_addresses = {}
    if task.is_ready_optional:
        # A program cannot bind to a virtual address, and does not recognize itself in one.
        by_network = {each.network_id: each.address for each in task.attachments if each.address}
        for attachment in service.attachments:
            if attachment.network_id in by_network:
                own_addresses[attachment.address] = by_network[attachment.network_id]
    return msgspec.structs.replace(client, links=dict(service.links), own_addresses=own_addresses)


def _seen_by(client: DnsClient, entry: "_Entry") -> tuple[str, ...]:
    if not client.own_addresses:
        return entry.addresses
    return tuple(client.own_addresses.get(address, address) for address in entry.addresses)


def random_sample(items: Sequence[Item], count: int, rng: Rng) -> list[Item]:
    """Up to ``count`` of the items in random order, since clients use the first address.

    A rotation would give the whole share of a dead address to the next one.
    """
    remaining = list(items)
    for i in range(min(count, len(remaining) - 1)):
        j = i + int(rng.random() * (len(remaining) - i))
        remaining[i], remaining[j] = remaining[j], remaining[i]
    return remaining[:count]


def _is_ingress(network: NetworkRecord) -> bool:
    """Whether a network is an ingress network. Managers of version 0.1 mark it only by its name."""
    return network.ingress or network.name == INGRESS


# --- building -----------------------------------------------------------------------------------


class _Entry(msgspec.Struct, frozen=True, gc=False):
    addresses: tuple[str, ...]
    ttl: int


class _Zone:
    def __init__(self, network: NetworkRecord) -> None:
        self.network = network
        self.pointers: dict[str, str] = {}
        self._services: dict[str, list[_Entry]] = {}
        self._tasks: dict[str, list[tuple[str, int]]] = {}

    def add_service(self, names: Iterable[str], entry: _Entry, tasks: _Entry) -> None:
        """Register a service under each name, and its tasks under ``tasks.NAME``."""
        for name in set(names):
            self._services.setdefault(name, []).append(entry)
            self._services.setdefault(f"tasks.{name}", []).append(tasks)

    def add_task(self, names: Iterable[str], address: str, rank: int) -> None:
        """Register a task under each name. Of tasks with one name, the highest rank gets it."""
        for name in set(names) - {""}:
            self._tasks.setdefault(name, []).append((address, rank))

    def names(self) -> dict[str, _Entry]:
        """The entry of each name. A service overrides tasks of the same name."""
        merged: dict[str, _Entry] = {}
        for name, task_addresses in self._tasks.items():
            best = max(rank for _, rank in task_addresses)
            merged[name] = _Entry(tuple(a for a, rank in task_addresses if rank == best), TASK_TTL)
        for name, entries in self._services.items():
            addresses = dict.fromkeys(a for entry in entries for a in entry.addresses)
            merged[name] = _Entry(tuple(addresses), min(entry.ttl for entry in entries))
        return merged


def _fill(zones: Mapping[str, _Zone], tables: ForwardingTables) -> None:
    own_peer = tables.own_peer
    reach = {peer.number: peer.reach for peer in tables.peers.values()}
    reach |= {
        peer.number: Reachability.SUSPECT
        for peer in tables.peers.values()
        if peer.reach is Reachability.READY and path_between(own_peer, peer) is PeerPath.NONE
    }
    reach[tables.me] = Reachability.READY  # local tasks are always reachable
    last_resorts = _last_resorts(tables, reach)
    reachable: dict[tuple[str, str], list[tuple[str, TaskRecord]]] = {}
    for task in tables.tasks.values():
        # an unknown node has no route
        node_reach = reach.get(task.node, Reachability.LOST)
        if task.id in last_resorts:
            node_reach = Reachability.READY
        serves = task.serving and node_reach is Reachability.READY
        if task.is_plain and not task.serving:
            continue
        for attachment in task.attachments:
            zone = zones.get(attachment.network_id)
            if zone is None or not attachment.address:
                continue
            zone.pointers[attachment.address] = task.name
            if node_reach is Reachability.READY:
                reachable.setdefault((task.service_id, zone.network.id), []).append(
                    (attachment.address, task)
                )
            if node_reach is not Reachability.LOST:
                short_id = task.container_id[:SHORT_ID_LENGTH]
                names = _lower(task.name, task.hostname, short_id, *attachment.aliases)
                zone.add_task(names, attachment.address, rank=serves + (not task.no_process))
    for service in tables.services.values():
        _fill_service(zones, service, reachable)


def _last_resorts(tables: ForwardingTables, reach: Mapping[int, Reachability]) -> set[str]:
    """The IDs of tasks on stalled nodes that stay in DNS, because no other replica serves."""
    stalled = {peer.number for peer in tables.peers.values() if peer.may_be_stalled}
    if not stalled:
        return set()
    tasks = tables.tasks.values()
    on_ready_nodes = (task for task in tasks if reach.get(task.node) is Reachability.READY)
    served = {
        task.service_id for task in on_ready_nodes if task.takes_clients and not task.is_plain
    }
    return {task.id for task in tasks if task.node in stalled and task.service_id not in served}


def _fill_service(
    zones: Mapping[str, _Zone],
    service: ServiceRecord,
    reachable: Mapping[tuple[str, str], list[tuple[str, TaskRecord]]],
) -> None:
    for attachment in service.attachments:
        zone = zones.get(attachment.network_id)
        if zone is None:
            continue
        attached = reachable.get((service.id, zone.network.id), [])
        backends = [pair for pair in attached if pair[1].serving]
        tasks = _Entry(tuple(address for address, _ in backends), TASK_TTL)
        if attachment.address:
            zone.pointers[attachment.address] = service.name
            entry = _Entry((attachment.address,), VIP_TTL)
        else:  # as with a virtual address, weight 0 gets no new connections
            if not backends:
                member = named_member(service, attachment, [task for _, task in attached])
                backends = [pair for pair in attached if pair[1] in member]
            entry = _Entry(tuple(a for a, task in backends if task.weight > 0), TASK_TTL)
        zone.add_service(_lower(service.name, *attachment.aliases), entry, tasks)


def _lower(*names: str) -> list[str]:
    return [name.lower() for name in names]


# --- addresses ----------------------------------------------------------------------------------


def _numbers(subnet: str) -> range:
    """The addresses of a subnet as integers, for a fast membership test. -1 is in no subnet."""
    try:
        network = ipaddress.IPv4Network(subnet, strict=False)
    except ValueError:  # not assigned yet, so it is empty
        return range(0)
    return range(int(network[0]), int(network[-1]) + 1)


_NODES: Final = _numbers(NODE_POOL)


def _number(address: str) -> int:
    try:
        return int(ipaddress.IPv4Address(address))
    except ValueError:
        return -1


def _parse_reverse_name(name: str) -> str:
    """The address in a name below in-addr.arpa; "" for any other name."""
    if not name.endswith(_REVERSE):
        return ""
    address = ".".join(reversed(name.removesuffix(_REVERSE).split(".")))
    return address if _number(address) >= 0 else ""
