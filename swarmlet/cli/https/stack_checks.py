"""Checks a stack's HTTP routes against the cluster before anything is deployed."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, TypeVar

from swarmlet.cli.app import App
from swarmlet.cli.common import services
from swarmlet.cli.common.older_managers import has_older_manager
from swarmlet.cli.errors import InvalidSpec
from swarmlet.model.api.docker.services import ApiRoute, ApiService
from swarmlet.model.https.options import PASSWORD, password_digests
from swarmlet.model.https.routes import (
    TLS_SECRET,
    RouteRecord,
    declared_routes,
    published_proxy_port,
)
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.plan import Stack
from swarmlet.stack.problems import Diagnostic
from swarmlet.stack.references import SECRET

_T = TypeVar("_T")


class RouteMoves(NamedTuple):
    """The order of a deployment that moves routes, or exchanges routes and published ports.

    ``port_holders`` maps a service to those that must first free port 80 or 443. ``takers`` take
    over host names from other services, and are updated first so that the route never disappears.
    """

    port_holders: dict[str, list[str]]
    takers: set[str]

    def with_holders(self, holders: Mapping[str, Sequence[str]]) -> dict[str, list[str]]:
        """Merge ``port_holders`` (ports 80 and 443) into the same mapping for other ports."""
        names = (*holders, *self.port_holders)
        return {name: [*holders.get(name, ()), *self.port_holders.get(name, ())] for name in names}

    def ordered(self, by_name: Mapping[str, _T]) -> dict[str, _T]:
        """The services of a deployment; those that take over a route come first."""
        return dict(sorted(by_name.items(), key=lambda item: item[0] not in self.takers))


class _Conflict(NamedTuple):
    service: str
    other: str
    message: str
    is_port: bool


def plan_routes(
    app: App,
    stack: str,
    desired: Mapping[str, ServiceSpec],
    current: Mapping[str, ServiceSpec],
    *,
    prune: bool,
) -> RouteMoves:
    """Order the changes of routes. Raises InvalidSpec if a name or a port would stay taken."""
    changed = [
        spec
        for name, spec in desired.items()
        if any(_routes_and_proxy_port(spec))
        and (
            name not in current
            or _routes_and_proxy_port(spec) != _routes_and_proxy_port(current[name])
        )
    ]
    moves = RouteMoves({}, set())
    if not changed:
        return moves
    if any(map(declared_routes, changed)) and has_older_manager(app, stack):
        raise InvalidSpec(
            "a manager with an older release of swarmlet cannot store HTTP routes",
            why="nothing was deployed",
            advice="upgrade swarmlet on all managers, then deploy again",
        )
    refusals = []
    for conflict in _conflicts(changed, services.list_exposed_services(app)):
        if conflict.other not in desired and not (prune and conflict.other in current):
            hint = ", which --prune would remove" if conflict.other in current else ""
            refusals.append(conflict.message + hint)
        elif conflict.is_port:
            moves.port_holders.setdefault(conflict.service, []).append(conflict.other)
        else:
            moves.takers.add(conflict.service)
    if refusals:
        raise InvalidSpec(
            "; ".join(dict.fromkeys(refusals)),
            why="nothing was deployed",
            advice="change the file, or the other service first",
        )
    return moves


def _routes_and_proxy_port(spec: ServiceSpec) -> tuple[tuple[RouteRecord, ...], int]:
    return declared_routes(spec), published_proxy_port(spec)


def _conflicts(specs: Sequence[ServiceSpec], deployed: Sequence[ApiService]) -> Iterator[_Conflict]:
    owners: dict[str, list[tuple[str, ApiRoute]]] = {}
    routed = []
    publishers = []
    for service in deployed:
        other = service.spec.name
        routes = service.endpoint.routes
        routed += [other] if routes else []
        if port := published_proxy_port(service.spec):
            publishers.append((other, port))
        for route in routes:
            for host in (*route.hosts, *route.redirect_from):
                owners.setdefault(host, []).append((other, route))
    for spec in specs:
        name = spec.name
        declared, own_port = _routes_and_proxy_port(spec)
        conflicts = [c for route in declared for c in _name_conflicts(name, route, owners)]
        for other, port in publishers if declared else ():
            message = f"port {port}, which the routes of {name} need, is published by {other}"
            conflicts.append(_Conflict(name, other, message, is_port=True))
        for other in routed if own_port else ():
            message = f"port {own_port} of {name} is needed for the routes of {other}"
            conflicts.append(_Conflict(name, other, message, is_port=True))
        yield from (conflict for conflict in conflicts if conflict.other != name)


def _name_conflicts(
    name: str, route: RouteRecord, owners: Mapping[str, Sequence[tuple[str, ApiRoute]]]
) -> Iterator[_Conflict]:
    for host in route.names:
        for other, taken in owners.get(host, ()):
            subject = f"the route {host}{route.path} of {name}"
            # The versions that secrets will have in the cluster are not known yet.
            are_secrets = taken.tls.startswith(TLS_SECRET) and route.tls.startswith(TLS_SECRET)
            if taken.path == route.path:
                yield _Conflict(name, other, f"{subject} is taken by {other}", is_port=False)
            elif taken.tls != route.tls and not are_secrets:
                message = f"{subject} needs tls {taken.tls}, like {host}{taken.path} of {other}"
                yield _Conflict(name, other, message, is_port=False)


# --- certificates ---------------------------------------------------------------------------------


def certificate_problems(stack: Stack, data: Sequence[bytes]) -> Iterator[Diagnostic]:
    """Report route secrets with invalid passwords, or without a key and certificate for the hosts.

    Expiry is left to the cluster, which refuses an expired certificate only if it is new.
    """
    hosts_by_tls = defaultdict[str, list[str]](list)
    passwords = set[str | None]()
    for spec in stack.services:
        for route in declared_routes(ServiceSpec(labels=spec.get("Labels") or {})):
            hosts_by_tls[route.tls] += route.names
            passwords.add(PASSWORD.read(route.labels))
    for file, payload in zip(stack.files, data, strict=True):
        if not (file.kind == SECRET and payload and file.origin):
            continue
        try:
            if file.name in passwords:
                password_digests(payload, "")
            if hosts := hosts_by_tls[TLS_SECRET + file.name]:
                _require_certificate(payload, hosts)
        except ValueError as error:
            message = f"a route cannot use this secret: {error}"
            yield Diagnostic(file.origin.mark, file.origin.path, message)


def _require_certificate(payload: bytes, hosts: Sequence[str]) -> None:
    """Raise ValueError unless a secret has a key and a certificate for these hosts."""
    # Few stacks have such a secret, and its library would delay every deployment.
    from swarmlet.security.https import pem_bundles  # noqa: PLC0415

    try:
        pem_bundles.read_bundle(payload).require_serves(hosts)
    except pem_bundles.BundleError as error:
        raise ValueError(str(error)) from error
