"""Finds the host names that pass between services, and the ports that routes need or free."""

from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.model.https.routes import (
    TLS_SECRET,
    RouteRecord,
    declared_routes,
    published_proxy_port,
)
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.running import Claim, RunningStack

_ADVICE: Final = "change the file, or the other service first"


def changes_routes(spec: ServiceSpec, before: ServiceSpec | None) -> bool:
    """Whether a service gets other routes, or a port that routes would need."""
    wanted = _routes_and_proxy_port(spec)
    return any(wanted) and (before is None or wanted != _routes_and_proxy_port(before))


def _routes_and_proxy_port(spec: ServiceSpec) -> tuple[tuple[RouteRecord, ...], int]:
    return declared_routes(spec), published_proxy_port(spec)


def _changed(running: RunningStack, wanted: Mapping[str, ServiceSpec]) -> list[ServiceSpec]:
    present = running.specs
    return [spec for name, spec in wanted.items() if changes_routes(spec, present.get(name))]


def proxy_port_claims(running: RunningStack, wanted: Mapping[str, ServiceSpec]) -> Iterator[Claim]:
    """Ports 80 and 443 serve either the routes of all services, or one service's own proxy."""
    everybody = running.everybody()
    routed = [service.spec.name for service in everybody if service.routes]
    proxy_ports = {each.spec.name: published_proxy_port(each.spec) for each in everybody}
    publishers = {name: port for name, port in proxy_ports.items() if port}
    for spec in _changed(running, wanted):
        name = spec.name
        declared, own_port = _routes_and_proxy_port(spec)
        conflicts = {}
        for other, port in publishers.items() if declared else ():
            conflicts[other] = (
                f"port {port}, which the routes of {name} need, is published by {other}"
            )
        for other in routed if own_port else ():
            conflicts[other] = f"port {own_port} of {name} is needed for the routes of {other}"
        conflicts.pop(name, None)
        yield from (Claim(name, other, text, _ADVICE) for other, text in conflicts.items())


def name_claims(running: RunningStack, wanted: Mapping[str, ServiceSpec]) -> Iterator[Claim]:
    """The host names that the ``wanted`` services need, and that others serve in another way."""
    owners: dict[str, list[tuple[str, RouteRecord]]] = {}
    for service in running.everybody():
        for route in service.routes:
            for host in route.names:
                owners.setdefault(host, []).append((service.spec.name, route))
    for spec in _changed(running, wanted):
        for route in declared_routes(spec):
            for host in route.names:
                for other, taken in owners.get(host, ()):
                    reason = _clash(host, route, taken, other)
                    if reason and other != spec.name:
                        conflict = f"the route {host}{route.path} of {spec.name} {reason}"
                        yield Claim(spec.name, other, conflict, _ADVICE)


def _clash(host: str, route: RouteRecord, taken: RouteRecord, owner: str) -> str:
    """Why a route cannot be served beside another one for the same host; "" if it can."""
    if taken.path == route.path:
        return f"is taken by {owner}"
    # The names of secrets change with their versions, which a deployment brings for all at once.
    are_secrets = taken.tls.startswith(TLS_SECRET) and route.tls.startswith(TLS_SECRET)
    if taken.tls != route.tls and not are_secrets:
        return f"needs tls {taken.tls}, like {host}{taken.path} of {owner}"
    return ""
