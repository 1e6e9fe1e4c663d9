"""The rules by which the proxy enforces network policies for each request.

While a policy concerns routes, a node redirects its containers to its own proxy
(:mod:`swarmlet.net.plan.network_policies.chains`). So a proxy needs only the addresses of
local tasks.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv6Network, ip_network
from typing import Final, NamedTuple

from swarmlet.features.https.proxy.core.plan import PlannedRoute
from swarmlet.model.forwarding import ForwardingTables, ServiceRecord
from swarmlet.model.network_policies.decision import (
    UNNAMED,
    Party,
    PartyKind,
    address_ranges,
    decide,
)
from swarmlet.model.network_policies.labels import PolicyPeer
from swarmlet.model.networks import NodeAddressKind, is_address, node_address
from swarmlet.net.plan.topology import Topology

#: The backend whose table counts refusals, by keys of the form SERVICE/SIDE/PEER.
TABLE: Final = "refusals"
SECTION: Final = f"backend {TABLE}\n  stick-table type string len 96 size 4k store http_req_cnt"

#: The map from the addresses of containers to the names of their services.
CLIENTS_MAP: Final = "clients.map"

# The values of txn.party that are no names of services.
_NODE: Final = ".node"
_OUTSIDE: Final = ".outside"
_UNNAMED: Final = ".container"

_IPV4: Final = IPv6Network("::ffff:0:0/96")
_FORBIDDEN: Final = (
    'return status 403 content-type text/plain string "A network policy forbids this request.\\n"'
)


class RouteClients(NamedTuple):
    """The allowed clients of a route: services by name (None: all containers), and IP ranges."""

    route: str
    service_id: str
    names: tuple[str, ...] | None
    ranges: tuple[str, ...]
    is_enforced: bool


class ClosedRoute(NamedTuple):
    """A route that the policy of service ``client`` forbids it to call. ``key`` counts refusals."""

    route: str
    client: str
    key: str
    is_enforced: bool


class ProxyAccess(NamedTuple):
    """The network policy rules that the proxy enforces, and the addresses of the nodes.

    ``own`` is this node. ``redirecting`` nodes send containers to their local proxy, so only host
    processes connect from them. A connection from ``others`` may come from any container.
    """

    guarded: tuple[RouteClients, ...]
    closed: tuple[ClosedRoute, ...]
    own: tuple[str, ...]
    redirecting: tuple[str, ...]
    others: tuple[str, ...]


def plan_access(tables: ForwardingTables, routes: Sequence[PlannedRoute]) -> ProxyAccess | None:
    """The rules for these routes; None if no policy forbids a request."""
    services = sorted(tables.services.values(), key=lambda service: service.id)
    # IDs and names go into HAProxy's files unquoted, where other characters could add a rule.
    clients = [s for s in services if s.policy and s.id.isalnum() and _is_name(s.name)]
    guarded: list[RouteClients] = []
    closed: list[ClosedRoute] = []
    for route in routes:
        service = tables.services[route.service_id]
        if allowed := _clients_of(route, service):
            guarded.append(allowed)
        for client in clients:
            verdict = decide(Party.of(client), Party(PartyKind.CONTAINER, service.name))
            for check in verdict.failed("tcp", route.record.port):
                key = f"{client.id}/to/{service.id}"
                closed.append(ClosedRoute(route.name, client.name, key, check.is_enforced))
    if not guarded and not closed:
        return None

    own: list[str] = []
    redirecting: list[str] = []
    others: list[str] = []
    for peer in sorted(tables.peers.values(), key=lambda peer: peer.number):
        addresses = [
            node_address(peer.number),
            node_address(peer.number, NodeAddressKind.ENCRYPTED),
        ]
        # A node behind NAT shares its address with other machines, which must not count as nodes.
        if is_address(peer.addr) and not peer.behind_nat:
            addresses.append(peer.addr)
        if peer.number == tables.me:
            own += addresses
        elif peer.network_version and not peer.no_proxy:
            redirecting += addresses
        else:
            # Its containers connect with its address. As a node, they would bypass the policies.
            others += addresses
    return ProxyAccess(tuple(guarded), tuple(closed), tuple(own), tuple(redirecting), tuple(others))


def _is_name(text: str) -> bool:
    """Whether a service's name can be written to HAProxy's files as it is."""
    return re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]*", text) is not None


def _clients_of(route: PlannedRoute, service: ServiceRecord) -> RouteClients | None:
    policy = service.policy
    if not policy or policy.sources is None:
        return None
    port = route.record.port

    def allows(source: Party) -> bool:
        return not decide(source, Party.of(service)).failed("tcp", port)

    names = (r.name for r in policy.sources if r.peer is PolicyPeer.SERVICE and _is_name(r.name))
    rules = (rule for rule in policy.sources if rule.has_port("tcp", port))
    return RouteClients(
        route.name,
        service.id,
        None if allows(UNNAMED) else tuple(n for n in names if allows(UNNAMED._replace(name=n))),
        tuple(str(network) for rule in rules for network in address_ranges(rule)),
        not policy.counts_only,
    )


def client_names(topology: Topology, tables: ForwardingTables) -> dict[str, str]:
    """The entries of the map of clients: all overlay networks, and the tasks of this node."""
    names = {network.subnet: _UNNAMED for network in topology.networks.values()}
    for task in tables.tasks.values():
        if task.node == tables.me and _is_name(task.service_name):
            names |= dict.fromkeys(topology.task_addresses(task).values(), task.service_name)
    return names


def map_commands(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """The commands that turn one map of clients into another."""
    return [
        *(f"del map {CLIENTS_MAP} {key}" for key in old if key not in new),
        *(
            f"{'set' if key in old else 'add'} map {CLIENTS_MAP} {key} {name}"
            for key, name in new.items()
            if old.get(key) != name
        ),
    ]


def range_lines(ranges: Iterable[str]) -> Iterator[str]:
    """The lines of a list in which HAProxy finds exactly the addresses of these ranges.

    It would also find 2002:c000:201::1 in 192.0.2.0/24, and every IPv4 address in ::/0.
    """
    for network in map(ip_network, ranges):
        if network.version == 4:
            yield f"::ffff:{network.network_address}/{_IPV4.prefixlen + network.prefixlen}"
        elif network != _IPV4 and network.supernet_of(_IPV4):
            yield from map(str, network.address_exclude(_IPV4))
        else:
            yield str(network)


def _is(party: str) -> str:
    return f"{{ var(txn.party) -m str {party} }}"


def access_rules(access: ProxyAccess) -> Iterator[str]:
    """The ``http-request`` rules. They follow those that find the client and the route."""
    assign = "set-var(txn.party)"
    yield f"{assign} src,map_ip({CLIENTS_MAP},{_OUTSIDE})"
    yield f"{assign} str({_UNNAMED}) if {{ src -f others.list }}"
    yield f"{assign} str({_NODE}) if {{ src -f redirecting.list }} {{ dst -f own.list }}"
    yield f"{assign} str({_NODE}) if {{ src_is_local }} || {{ src 127.0.0.0/8 }}"
    # A trusted proxy on a node passes on its own clients.
    yield (
        f"{assign} str({_OUTSIDE}) if {_is(_NODE)} {{ src -f trusted.list }}"
        " !{ var(txn.client) -m ip -f trusted.list }"
    )
    pair = "var(txn.route),concat(/,txn.party)"
    yield f"track-sc0 {pair},map_str(closed.map) table {TABLE}"
    yield f"{_FORBIDDEN} if {{ {pair} -m str -f closed.list }}"
    for route, service_id, names, _, is_enforced in access.guarded:
        is_route = f"{{ var(txn.route) -m str {route} }}"
        strangers = [f"{_is(_OUTSIDE)} !{{ var(txn.client) -m ip -f {route}.ranges }}"]
        if names is not None:
            strangers.append(f"!{{ var(txn.party) -m str -f {route}.names }}")
        condition = "if " + " || ".join(f"{is_route} {clients}" for clients in strangers)
        yield f"track-sc1 str({service_id}/from/),concat(,txn.client) table {TABLE} {condition}"
        if is_enforced:
            yield f"{_FORBIDDEN} {condition}"


def access_files(access: ProxyAccess, clients: Mapping[str, str]) -> dict[str, list[str]]:
    """The maps and the lists that the rules read."""
    files = {
        CLIENTS_MAP: [f"{address} {name}" for address, name in clients.items()],
        "closed.map": [f"{c.route}/{c.client} {c.key}" for c in access.closed],
        "closed.list": [f"{c.route}/{c.client}" for c in access.closed if c.is_enforced],
        "own.list": list(access.own),
        "redirecting.list": list(range_lines(access.redirecting)),
        "others.list": list(access.others),
    }
    for guarded in access.guarded:
        files[f"{guarded.route}.ranges"] = list(range_lines(guarded.ranges))
        files[f"{guarded.route}.names"] = [_NODE, _OUTSIDE, *(guarded.names or ())]
    return files


def tightened(old: ProxyAccess | None, new: ProxyAccess) -> tuple[set[str], set[str]]:
    """The routes that now allow fewer clients, and the services newly denied a route."""
    before = {g.route: g for g in (old.guarded if old else ()) if g.is_enforced}
    routes = {
        g.route for g in new.guarded if g.is_enforced and _is_stricter(before.get(g.route), g)
    }
    closed = {closed for closed in new.closed if closed.is_enforced}
    return routes, {c.client for c in closed.difference(old.closed if old else ())}


def _is_stricter(old: RouteClients | None, new: RouteClients) -> bool:
    if old is None or not set(old.ranges) <= set(new.ranges):
        return True
    return new.names is not None and (old.names is None or not set(old.names) <= set(new.names))
