"""Warnings about HTTP routes that follow from the state alone."""

from collections.abc import Container, Iterator, Mapping
from typing import Final

from swarmlet.model import capabilities
from swarmlet.model.autoscaling import is_switched_off
from swarmlet.model.https.options import GUARDS, LOGIN, PASSWORD, password_digests
from swarmlet.model.https.routes import declared_routes, has_routes, route_pairs, route_problems
from swarmlet.model.https.settings import runs_proxy
from swarmlet.model.loosening import Loosening
from swarmlet.model.objects import NodeState, Service
from swarmlet.model.paths import name_some
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.https.routes import lacks_routes, route_refusal
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

_NOBODY_ENTERS: Final = "nobody can enter"


def inactive_notes(view: StoreView, service: Service) -> Iterator[str]:
    """Why a service does not have all the routes that its labels declare."""
    is_open = lacks_guards(view, service)
    if not (is_open or lacks_routes(view, service)):
        return
    if not view.supports(capabilities.ROUTE_OPTIONS if is_open else capabilities.HTTP_ROUTES):
        reason = "a manager runs an older release of swarmlet"
    elif problem := next(route_problems(service.spec), None):
        reason = ": ".join(problem)
    elif refusal := route_refusal(view, service):
        reason = refusal.message
    else:
        reason = "deploy or update the service again"
    effect = ", so its routes are open without their guards" if is_open else ""
    yield f"its route labels are not in effect{effect}: {reason}"


def lacks_guards(view: StoreView, service: Service) -> bool:
    """Whether a route is unprotected although its labels declare a guard (an older manager)."""
    return any(
        wanted.guards or any(guard.problem(wanted.labels) for guard in GUARDS)
        for served in view.routes.of(service.id)
        for wanted in (() if served.guards else declared_routes(service.spec))
        if wanted.path == served.path and set(wanted.hosts) & set(served.hosts)
    )


def guard_problems(
    view: StoreView, labels: Mapping[str, str], closed: Container[tuple[str, int]]
) -> Iterator[str]:
    """Why no proxy can check a route's guards. The view must have all stacks, and their secrets.

    ``closed`` has the IDs and ports of the tasks that refuse a proxy's connections.
    """
    if login := LOGIN.read(labels):
        asked = view.service_by_name(login.service)
        start = f"{_NOBODY_ENTERS}: login service {login.service}"
        if asked is None or not view.routes.of(asked.id):
            yield f"{start} {'has no route' if asked else 'does not exist'}"
        elif is_stopped(view, asked):
            yield f"{start} is stopped"
        elif is_switched_off(asked.spec):
            yield f"{start} is scaled to 0"
        elif {(t.id, login.port) in closed for t in view.active_tasks(asked.id)} == {True}:
            yield f"{start} accepts no connections on port {login.port}"
    name = PASSWORD.read(labels)
    if name and not passwords_of(view, "", labels):
        yield f"{_NOBODY_ENTERS}: secret {name} is gone, or has no passwords"


def passwords_of(view: StoreView, salt: str, labels: Mapping[str, str]) -> tuple[str, ...]:
    """The digests of a route's passwords; none if its secret is unusable, as after a rollback."""
    secret = view.secrets.by_name(PASSWORD.get(labels, ""))
    try:
        return password_digests(secret.data, salt) if secret else ()
    except ValueError:
        return ()


def write_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warnings for a service with routes that is created or updated."""
    if not has_routes(spec):
        return
    if not view.supports(capabilities.HTTP_ROUTES):
        yield "the route labels are not in effect: a manager runs an older release of swarmlet"
        return
    nodes = [node for node in view.nodes() if runs_proxy(view.cluster_labels, node)]
    if not nodes:
        yield "no node serves routes: none matches swarmlet update --http-nodes"
    if older := [node.display_name for node in nodes if node.is_older]:
        yield f"routes are not served on {name_some(older)}: upgrade swarmlet there"


def earlier_passwords(present: ServiceSpec, restored: ServiceSpec) -> Iterator[Loosening]:
    """The routes to which a rollback gives other passwords, such as that of a removed user."""
    for host, path, route, earlier in route_pairs(present, restored):
        secret = PASSWORD.read(earlier.labels)
        if secret and PASSWORD.get(route.labels, secret) != secret:
            text = f"{host}{path} takes its earlier passwords again, also those of removed users"
            yield Loosening(host + path, PASSWORD.name, text)


def unreached_proxies(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None) -> Iterator[str]:
    """Warn that a route's changed access restriction does not reach proxies on down nodes.

    A proxy may outlive its daemon.
    """
    if not _guards_of(spec) - (_guards_of(old) if old else set()):
        return
    nodes = (node for node in view.nodes() if runs_proxy(view.cluster_labels, node))
    if down := [node.display_name for node in nodes if node.status.state is NodeState.DOWN]:
        yield (
            f"the new guards of {spec.name} do not reach the nodes that are down: "
            f"{name_some(down)}; a proxy that still runs there admits visitors as before"
        )


def _guards_of(spec: ServiceSpec) -> set[tuple[str, str, str]]:
    return {
        (host + route.path, guard, value)
        for route in declared_routes(spec)
        for host in route.hosts
        for guard, value in route.guards.items()
    }
