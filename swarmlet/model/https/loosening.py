"""Finds the HTTP requests that a route refused or limited before a change, and now admits.

Requests are compared, not labels: a route may get another number or another service, and the
requests of a removed route fall to a shorter path or a wildcard.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from typing import Final

from swarmlet.model.https.names import matching_names
from swarmlet.model.https.options import ALLOW, GUARDS, MAX_BODY, RATE_LIMIT
from swarmlet.model.https.routes import RouteRecord, declared_routes
from swarmlet.model.loosening import Loosening, added_ranges, dropped, widened
from swarmlet.model.specs import ServiceSpec

_SECONDS: Final = {"s": 1, "m": 60, "h": 3600}


class _Router:
    """Finds a request's route as the proxy does.

    If two specs have the same host name, the later one wins.
    """

    def __init__(self, specs: Iterable[ServiceSpec]) -> None:
        self._routes: dict[str, dict[str, RouteRecord]] = {}
        for spec in specs:
            for route in declared_routes(spec):
                for name in route.names:
                    self._routes.setdefault(name, {})[route.path] = route

    def paths(self, host: str) -> set[str]:
        return {path for name in matching_names(host) for path in self._routes.get(name, ())}

    def find(self, host: str, path: str) -> RouteRecord | None:
        """The route that serves a request; None if there is none, or if it only redirects."""
        segments = path.split("/")
        prefixes = ["/".join(segments[:count]) for count in range(len(segments), 0, -1)]
        for name, prefix in product(matching_names(host), prefixes):
            if route := self._routes.get(name, {}).get(prefix):
                return route if name in route.hosts else None
        return None


def loosened_routes(
    before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec], others: list[ServiceSpec]
) -> Iterator[Loosening]:
    old = _Router([*others, *before.values()])
    new = _Router([*others, *after.values()])
    for host in sorted(host_names([*before.values(), *after.values()])):
        for path in sorted(old.paths(host) | new.paths(host)):
            earlier = old.find(host, path)
            route = new.find(host, path)
            if earlier and route and earlier.options != route.options:
                yield from _weaker_options(host + path, earlier.labels, route.labels)
    for name in sorted(before.keys() & after.keys()):
        yield from _new_routes_around(before[name], after[name], new)
        yield from _new_ports_around(before[name], after[name])


def host_names(specs: Iterable[ServiceSpec]) -> set[str]:
    return {name for spec in specs for route in declared_routes(spec) for name in route.names}


def _weaker_options(
    subject: str, old: Mapping[str, str], new: Mapping[str, str]
) -> Iterator[Loosening]:
    """Yield the access restrictions and limits that a route's new labels drop or widen.

    Another password or login service does not count: nothing shows that it admits more.
    """
    for label in (*GUARDS, RATE_LIMIT, MAX_BODY):
        if label.read(old) and not label.read(new):
            yield dropped(subject, label.name)
    ranges = ALLOW.read(old)
    if ranges and (added := added_ranges(ranges, ALLOW.get(new, ()))):
        yield widened(subject, ALLOW.name, added)
    if _has_higher_rate(old, new):
        yield widened(subject, RATE_LIMIT.name, [new[RATE_LIMIT.name]])
    if 0 < MAX_BODY.get(old, 0) < MAX_BODY.get(new, 0):
        yield widened(subject, MAX_BODY.name, [new[MAX_BODY.name]])


def _has_higher_rate(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    before = RATE_LIMIT.read(old)
    after = RATE_LIMIT.read(new)
    if before is None or after is None:
        return False
    return after[0] / _SECONDS[after[1]] > before[0] / _SECONDS[before[1]]


def _new_routes_around(old: ServiceSpec, new: ServiceSpec, router: _Router) -> Iterator[Loosening]:
    """Find the new host names and paths that open pages which the service guarded before."""
    own = _Router([old])
    routes = declared_routes(new)
    old_ports = {route.port for route in declared_routes(old)}
    new_ports = {route.port for route in routes}
    for guarded, route in product(declared_routes(old), routes):
        # Another port has other pages, unless the program has moved there.
        has_moved = guarded.port not in new_ports and route.port not in old_ports
        if not guarded.hosts or not (guarded.port == route.port or has_moved):
            continue
        page = max(_path_at_task(guarded), _path_at_task(route), key=len)
        old_path = _path_at_proxy(guarded, page)
        if own.find(guarded.hosts[0], old_path) != guarded:
            continue
        path = _path_at_proxy(route, page)
        served = (host for host in route.hosts if router.find(host, path) == route)
        added = [h + path for h in served if not _had_page(own.find(h, path), route, guarded.port)]
        if not added:
            continue
        for subject, found in product(added, _weaker_options("", guarded.labels, route.labels)):
            text = (
                f"{subject} opens the pages of {guarded.hosts[0]}{old_path} to requests "
                f"that {found.guard} has refused there"
            )
            yield Loosening(subject, found.guard, text)


def _had_page(earlier: RouteRecord | None, route: RouteRecord, port: int) -> bool:
    """Whether the ``earlier`` route sent requests to ``port``, with the same path as ``route``."""
    if earlier is None or earlier.port != port:
        return False
    return _path_at_proxy(earlier, "") == _path_at_proxy(route, "")


def _path_at_task(route: RouteRecord) -> str:
    return "" if route.strip_path else route.path


def _path_at_proxy(route: RouteRecord, page: str) -> str:
    return route.path + page if route.strip_path else page


def _new_ports_around(old: ServiceSpec, new: ServiceSpec) -> Iterator[Loosening]:
    """The ports of guarded routes that are newly published, and so reached without the proxy."""
    added = {port.target_key for port in new.ports} - {port.target_key for port in old.ports}
    for route in declared_routes(old):
        if route.hosts and ("tcp", route.port) in added:
            subject = f"port {route.port} of {new.name}"
            for guard in route.guards:
                text = (
                    f"{subject} is published, and its clients are not guarded by {guard} of "
                    f"{route.hosts[0]}{route.path}"
                )
                yield Loosening(subject, guard, text)
