"""Turns a node's forwarding records into the routes of its proxy and the tasks behind them."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingTables, ServiceRecord, TaskRecord
from swarmlet.model.https import options
from swarmlet.model.https.names import wildcard_above
from swarmlet.model.https.requests import route_name
from swarmlet.model.https.routes import (
    PREFIX,
    PROTOCOL,
    ROUTE_LABELS,
    RouteRecord,
    guarded_names,
    is_near_guard,
)
from swarmlet.model.networks import is_address
from swarmlet.net.plan.topology import Topology

#: Suffixes of the names of a route's backends. That of its stable tasks has none.
CANARIES: Final = ".new"
WAITING: Final = ".wait"
REDIRECT: Final = ".redirect"

# Managers validate routes. Nodes check them again, because this text reaches HAProxy's files.
_HOST: Final = re.compile(r"(\*\.)?[a-z0-9_-]+(\.[a-z0-9_-]+)*")
_PATH: Final = re.compile(r"(/[!-.0-~]+)*")
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9_-]+")

#: The headers by which Authelia and oauth2-proxy name the user.
_USER_HEADERS: Final = (
    *(f"remote-{part}" for part in ("user", "groups", "name", "email")),
    *(f"x-auth-request-{part}" for part in ("user", "groups", "preferred-username", "email")),
)
#: The guards need these from the client, so they are replaced only once it is admitted.
_CREDENTIALS: Final = frozenset({"authorization", "cookie"})


class PlannedRoute(NamedTuple):
    """A route's settings that HAProxy can change only by a reload.

    ``name`` is that of its main backend: the service's ID and the route's position in the service.
    A route without host names is internal: it carries the proxy's auth requests to a login service.
    """

    name: str
    service_id: str
    record: RouteRecord
    vip: str
    #: The name under which its requests are counted.
    title: str
    sticky: bool = False
    on_demand: bool = False
    has_canaries: bool = False
    canary_header: tuple[str, str] | None = None
    is_near_guard: bool = False
    #: Whether another path of one of its host names has a limit.
    is_near_limit: bool = False
    #: The name of the route to its login service; "" if that is missing.
    login: str = ""
    #: The headers that login services set for the service, so that no client may.
    forged_headers: tuple[str, ...] = ()

    @property
    def is_readable(self) -> bool:
        """Whether this node understands all options. An unknown one may restrict access."""
        labels = self.record.labels
        known = (ROUTE_LABELS.get(name.removeprefix(PREFIX)) for name in labels)
        return all(label and not label.problem(labels) for label in known)


class Target(NamedTuple):
    """A task of a routed service. Its ``weight`` is 0 while it must get no requests."""

    task_id: str
    address: str
    weight: int
    canary: bool = False
    #: The ports at which its node has seen it listen. Others must be probed.
    listens: tuple[int, ...] = ()


class ServiceTargets(NamedTuple):
    """What HAProxy can change for a service while it runs.

    ``share`` is the canaries' percentage of requests. With ``waits``, requests wait for a task.
    """

    tasks: tuple[Target, ...] = ()
    share: int = 0
    waits: bool = False


def is_host_name(name: str) -> bool:
    """Whether a host name or wildcard can be written to HAProxy's files as it is."""
    return _HOST.fullmatch(name) is not None


def plan_routes(tables: ForwardingTables) -> tuple[PlannedRoute, ...]:
    """The routes that this node serves, in a fixed order. Malformed ones are left out."""
    own = tables.own_peer
    if own is None or own.no_proxy:
        return ()
    routed = sorted((s for s in tables.services.values() if s.routes), key=lambda s: s.id)
    names = guarded_names(record for service in routed for record in service.routes)
    planned = [(service.name, list(_routes_of(tables, service, names))) for service in routed]
    by_service = dict(planned)
    routes = list(_mark_near_limits([route for _, group in planned for route in group]))
    logins: dict[str, PlannedRoute] = {}
    for index, route in enumerate(routes):
        login = options.LOGIN.read(route.record.labels)
        if login and by_service.get(login.service):
            asked = _login_route(by_service[login.service], login.port)
            logins[asked.name] = asked
            routes[index] = route._replace(login=asked.name)
    return (*routes, *logins.values())


def has_same_routes(old: ForwardingTables, new: ForwardingTables) -> bool:
    """Whether :func:`plan_routes` would read the same records, as it does after a task's change.

    A table is copied when one of its records changes, so the same object has the same records.
    """
    is_same = old.services is new.services and old.networks is new.networks
    return is_same and old.own_peer == new.own_peer


def _mark_near_limits(routes: list[PlannedRoute]) -> Iterator[PlannedRoute]:
    """Set ``is_near_limit`` on a route if another path of its site has a rate or size limit.

    Only these routes check spellings for a limit, so a limit on a whole site refuses no path.
    """
    limited = defaultdict[str, set[str]](set)
    limited_below = defaultdict[str, set[str]](set)
    for record in (route.record for route in routes if route.record.has_limit):
        for host in record.hosts:
            limited[host].add(record.path)
            limited_below[wildcard_above(host)].add(record.path)
    for route in routes:
        paths = set[str]()
        for host in route.record.hosts:
            paths |= limited[host] | limited_below[host]
            if route.record.path:  # otherwise the name leaves no path to a wildcard's routes
                paths |= limited[wildcard_above(host)]
        yield route._replace(is_near_limit=bool(paths - {route.record.path}))


def _login_route(routes: list[PlannedRoute], port: int) -> PlannedRoute:
    """An internal route to a login service's port, without the options of its public routes."""
    port = port or routes[0].record.port
    like = next((route for route in routes if route.record.port == port), routes[0])
    protocol = tuple(item for item in like.record.options if item[0] == PROTOCOL.name)
    record = RouteRecord(hosts=(), port=port, h2c=like.record.h2c, options=protocol)
    name = f"{like.service_id}.login{port}"
    return like._replace(name=name, record=record, is_near_guard=False)


def user_headers(record: RouteRecord) -> tuple[str, ...]:
    has_login = options.LOGIN.name in record.labels
    return options.LOGIN_HEADERS.get(record.labels, _USER_HEADERS) if has_login else ()


def _routes_of(
    tables: ForwardingTables, service: ServiceRecord, guarded: frozenset[str]
) -> Iterator[PlannedRoute]:
    vips = {a.network_id: a.address for a in service.attachments if is_address(a.address)}
    vip = next((vips[n] for n in _preferred_networks(tables, service) if n in vips), "")
    header = service.canary_header
    if header and not (_HEADER_NAME.fullmatch(header[0]) and header[1]):
        header = None
    forged = {name for record in service.routes for name in user_headers(record)} - _CREDENTIALS
    for index, sent in enumerate(service.routes):
        record = replace(sent, port=sent.port or sent.guarded_port, guarded_port=0)
        if vip and service.id.isalnum() and _is_well_formed(record):
            yield PlannedRoute(
                name=f"{service.id}.{index}",
                service_id=service.id,
                record=record,
                vip=vip,
                title=route_name(record),
                sticky=service.sticky,
                on_demand=service.on_demand,
                has_canaries=bool(service.release),
                canary_header=header,
                is_near_guard=is_near_guard(record, service.routes, guarded),
                forged_headers=tuple(sorted(forged)),
            )


def _is_well_formed(record: RouteRecord) -> bool:
    is_valid = all(map(is_host_name, record.names)) and _PATH.fullmatch(record.path) is not None
    return is_valid and bool(record.hosts) and 0 < record.port < 1 << 16


def _preferred_networks(tables: ForwardingTables, service: ServiceRecord) -> list[str]:
    """A service's networks, encrypted ones first: requests that came by HTTPS stay private."""
    known = [tables.networks.get(attachment.network_id) for attachment in service.attachments]
    return [n.id for n in sorted(filter(None, known), key=lambda n: (not n.encrypted, n.internal))]


def plan_targets(
    topology: Topology, tables: ForwardingTables, service_ids: Collection[str]
) -> dict[str, ServiceTargets]:
    """The tasks of these services that have not ended. A service that is gone has none."""
    tasks = defaultdict[str, list[TaskRecord]](list)
    for task in tables.tasks.values():
        if task.service_id in service_ids:
            tasks[task.service_id].append(task)
    targets = dict.fromkeys(service_ids, ServiceTargets())
    for service in filter(None, map(tables.services.get, service_ids)):
        order = _preferred_networks(tables, service)
        found = (_target(topology, task, order, tables.halted) for task in tasks[service.id])
        targets[service.id] = ServiceTargets(
            tuple(filter(None, found)), service.canary_share, waits=not service.stopped
        )
    return targets


def _target(
    topology: Topology, task: TaskRecord, order: list[str], halted: Collection[str]
) -> Target | None:
    addresses = topology.task_addresses(task)
    # An old task may be in none of the service's present networks.
    network = next((n for n in (*order, *addresses) if n in addresses), None)
    if network is None:
        return None
    is_reachable = task.node in topology.ready and topology.can_reach(task.node, network)
    serves = task.serving and is_reachable and task.id not in halted
    weight = (task.weight or task.canary_weight) if serves else 0
    return Target(task.id, addresses[network], weight, task.canary_weight > 0, task.listens)
