"""Gives each host name and path to one service, while the service is written.

The routes in effect are in ``StoreView.routes``. They are what the labels declare, with two
exceptions. Labels that an older version stored take effect at the service's next update. And
names move between the services of a stack without a gap: while a deployment writes its services, it
takes a name from one that it has not written yet, and a written one keeps its old names as
*leftovers* until another takes them. Afterwards each service gets its declared routes, if they are
free.
"""

from collections.abc import Callable, Iterator, Mapping

from msgspec.structs import replace

from swarmlet.errors import About, FailedPrecondition, InvalidInput
from swarmlet.model.https.names import is_wildcard_host
from swarmlet.model.https.older_options import STRICTER_IN_0_4, UNKNOWN_TO_0_4
from swarmlet.model.https.routes import (
    MAX_CLUSTER_NAMES,
    PROTOCOL,
    TLS_OFF,
    Conflict,
    RouteRecord,
    conflict,
    declared_routes,
    is_option,
    labels_by_route,
    public_wildcards,
    published_proxy_port,
    route_problems,
    unnumbered,
)
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state import formats
from swarmlet.state.commands import Refusal
from swarmlet.state.store import Store, StoreView

Routes = tuple[RouteRecord, ...]

#: Whether a write may take the names of another service's route.
MayDisplace = Callable[[Service, RouteRecord], bool]


def displaces_none(_owner: Service, _route: RouteRecord) -> bool:
    """The rule for writes outside a stack deployment: all other services keep their names."""
    return False


def as_format_reads(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    """A spec as the cluster's log format reads it: without the route options of later ones."""
    if view.effective_format >= formats.V0_5:
        return spec
    if view.effective_format >= formats.V0_4:
        known = (name for name in spec.labels if unnumbered(name) not in UNKNOWN_TO_0_4)
        return replace(spec, labels={name: spec.labels[name] for name in known})
    labels = {name: text for name, text in spec.labels.items() if not is_option(name, text)}
    malformed = {name: "" for name in spec.labels if unnumbered(name) == PROTOCOL.name}
    return replace(spec, labels=malformed | labels)


def resolve_routes(
    view: StoreView, new: Service, old: Service | None, may_displace: MayDisplace = displaces_none
) -> Routes | Refusal:
    """The routes that a service would get, or the reason why it cannot be written."""
    if view.effective_format < formats.V0_3:
        return ()
    routes = declared_routes(as_format_reads(view, new.spec))
    refusal = route_refusal(view, new, may_displace) if routes else None
    if refusal is not None and old is not None and has_inactive_routes(view, old, new.spec):
        routes = view.routes.of(new.id)
        is_checked = routes and view.effective_format >= formats.V0_4
        refusal = _invalid_routes(view, new.spec) if is_checked else None
    return refusal or _published_port_refusal(view, new) or routes


def has_inactive_routes(view: StoreView, service: Service, new: ServiceSpec) -> bool:
    """Whether a service has route labels that are not in effect, and ``new`` has the same ones.

    Such labels must not block other changes of the service.
    """
    before, after = (labels_by_route(as_format_reads(view, s).labels) for s in (service.spec, new))
    return before == after and lacks_routes(view, service)


def lacks_routes(view: StoreView, service: Service) -> bool:
    """Whether a route that a service's labels declare is not in effect."""
    return not set(_routes_in_labels(view, service)) <= set(view.routes.of(service.id))


def is_leftover(view: StoreView, owner: Service, route: RouteRecord) -> bool:
    """Whether a service has a route in effect that its labels do not declare."""
    return route not in _routes_in_labels(view, owner)


def _routes_in_labels(view: StoreView, service: Service) -> Routes:
    return declared_routes(as_format_reads(view, service.spec))


def needs_first_network(view: StoreView, service: Service, spec: ServiceSpec) -> bool:
    """Whether a new spec gives a route to a service whose tasks are in no network."""
    if service.attachments:
        return False
    routes = resolve_routes(view, replace(service, spec=spec), service)
    return bool(routes) and not isinstance(routes, Refusal)


def route_refusal(
    view: StoreView, service: Service, may_displace: MayDisplace = displaces_none
) -> Refusal | None:
    """Why a service cannot have the routes of its labels; None if it can."""
    if refusal := _invalid_routes(view, service.spec):
        return refusal
    names = public_wildcards(service.spec) if view.effective_format < formats.V0_4 else ()
    if names:
        return Refusal(InvalidInput.code, f"an older manager cannot order {names[0]}")
    routes = _routes_in_labels(view, service)
    for owner, route, refusal in _conflicting_routes(view, service, routes):
        if not may_displace(owner, route):
            return refusal
    count = view.routes.name_count - _count_names(view.routes.of(service.id)) + _count_names(routes)
    if count > MAX_CLUSTER_NAMES:
        return Refusal(
            FailedPrecondition.code,
            f"with service {service.spec.name}, the cluster would have routes for {count} names "
            f"and paths; the limit is {MAX_CLUSTER_NAMES}, and a wildcard counts as one",
        )
    return None if view.routes else _port_publisher_refusal(view, service)


def _invalid_routes(view: StoreView, spec: ServiceSpec) -> Refusal | None:
    stricter = STRICTER_IN_0_4 if view.effective_format < formats.V0_5 else None
    for label, reason in route_problems(as_format_reads(view, spec), stricter):
        return Refusal(InvalidInput.code, f"Labels.{label}: {reason}")
    return None


def _count_names(routes: Routes) -> int:
    return sum(len(route.names) for route in routes)


def _conflicting_routes(
    view: StoreView, service: Service, routes: Routes
) -> Iterator[tuple[Service, RouteRecord, Refusal]]:
    """The routes of other services that conflict with these routes, with owner and refusal."""
    for route in routes:
        for host in route.names:
            for _, (owner_id, other) in sorted(view.routes.of_host(host).items()):
                owner = view.service(owner_id) if owner_id != service.id else None
                if owner is None:
                    continue
                about = _about_service(owner.spec.name)
                if reason := _describe_conflict(host, route, other, about.words):
                    start = f"service {service.spec.name} cannot have the route {host}{route.path}"
                    yield owner, other, Refusal(InvalidInput.code, start + reason, about)


def _about_service(name: str) -> About:
    return About("service", (name,), f"service {name}")


def _describe_conflict(host: str, route: RouteRecord, other: RouteRecord, owner: str) -> str:
    """The end of the message for two routes of one host name that conflict; else ""."""
    if (broken := conflict(route, other)) is Conflict.PATH:
        return f": it is used by {owner}; remove it there, or use another name or path"
    if broken:
        return (
            f" with tls {route.tls}: {host}{other.path} is used by {owner} with tls "
            f"{other.tls}, and {broken}; change both in one stack deployment, or remove one "
            "route first"
        )
    return ""


def assign_routes(
    store: Store, service: Service, routes: Routes, *, keeps_leftovers: bool = False
) -> None:
    """Store the resolved routes of a service that was written, or none for a removed service."""
    before = store.routes.of(service.id)
    if routes == before:
        return
    claimed = {(host, route.path) for route in routes for host in route.names}
    tls = {host: route.tls for route in routes for host in route.names}

    def without_claimed(others: Routes) -> Routes:
        return tuple(rest for route in others for rest in _unclaimed_parts(route, claimed, tls))

    # The former owners lose the names in the same step, so a name never has two owners, or none.
    displaced = {owner.id: owner for owner, _, _ in _conflicting_routes(store, service, routes)}
    for _, owner in sorted(displaced.items()):
        _replace_routes(store, owner, without_claimed(store.routes.of(owner.id)))

    # The old names stay, or they would answer 404 until the deployment writes their next owner.
    # Not if the service has no route left: the stack may be about to publish port 80 instead, and
    # any route in the cluster would make that fail.
    if keeps_leftovers and routes:
        store.put_routes(service.id, routes + without_claimed(before))
        return
    store.put_routes(service.id, routes)

    # A name may be free now that another service of the stack has lost to a deployment. That
    # service would stay without it until its next update.
    stack = stack_of(service.spec)
    if before and stack:
        _return_names(store, _stack_services(store, stack))


def settle_routes(store: Store, stack: str) -> None:
    """Give the services of a stack their declared routes, once a deployment has written them."""
    services = _stack_services(store, stack) if store.routes else []
    for service in services:
        routes = _routes_in_labels(store, service)
        if routes != store.routes.of(service.id) and not lacks_routes(store, service):
            _replace_routes(store, service, routes)
    _return_names(store, services)


def apply_options(store: Store) -> None:
    """Apply the route options, such as access restrictions, that an older release ignored."""
    _return_names(store, list(filter(None, map(store.service, sorted(store.routes)))))


def _unclaimed_parts(
    route: RouteRecord, claimed: set[tuple[str, str]], tls: Mapping[str, str]
) -> Iterator[RouteRecord]:
    """A route without the ``claimed`` names. Names with a new ``tls`` get separate routes."""
    names = [name for name in route.names if (name, route.path) not in claimed]
    unchanged = {name for name in names if tls.get(name, route.tls) == route.tls}
    if hosts := tuple(name for name in route.hosts if name in unchanged):
        redirects = () if is_wildcard_host(hosts[0]) else route.redirect_from
        yield replace(
            route, hosts=hosts, redirect_from=tuple(name for name in redirects if name in unchanged)
        )
    for name in names:
        if name in route.hosts and name not in unchanged:
            is_plain = tls[name] == TLS_OFF
            yield replace(route, hosts=(name,), redirect_from=(), tls=tls[name], plain=is_plain)


def _stack_services(view: StoreView, stack: str) -> list[Service]:
    services = (s for s in view.services() if s.attachments and stack_of(s.spec) == stack)
    return sorted(services, key=lambda service: service.id)


def _return_names(store: Store, services: list[Service]) -> None:
    """Give services the routes that they declare and lack, if these are free."""
    for service in services:
        if lacks_routes(store, service) and route_refusal(store, service) is None:
            _replace_routes(store, service, _routes_in_labels(store, service))


def _replace_routes(store: Store, service: Service, routes: Routes) -> None:
    store.put_routes(service.id, routes)
    store.put_service(replace(service, version=store.index, updated_at=store.at))


def _port_publisher_refusal(view: StoreView, service: Service) -> Refusal | None:
    others = (other.spec for other in view.services() if other.id != service.id)
    publishers = sorted(
        (spec.name, port) for spec in others if (port := published_proxy_port(spec))
    )
    if not publishers:
        return None
    name, port = publishers[0]
    about = _about_service(name)
    return Refusal(
        FailedPrecondition.code,
        f"service {service.spec.name} cannot have a route: the nodes need port {port} for routes, "
        f"and it is used by {about.words}; remove the port there, or let that service forward "
        "the requests",
        about,
    )


def _published_port_refusal(view: StoreView, service: Service) -> Refusal | None:
    port = published_proxy_port(service.spec)
    owners = (view.service(ident) for ident in view.routes if ident != service.id) if port else ()
    names = sorted(owner.spec.name for owner in owners if owner is not None)
    if not names:
        return None
    about = _about_service(names[0])
    more = f" and {len(names) - 1} more" if len(names) > 1 else ""
    return Refusal(
        FailedPrecondition.code,
        f"service {service.spec.name} cannot publish port {port}: the nodes need it for routes, "
        f"which are used by {about.words}{more}; give the service a route "
        "(--http-hosts), or publish another port",
        about,
    )
