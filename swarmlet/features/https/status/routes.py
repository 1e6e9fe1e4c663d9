"""The API's answers about HTTP routes, a node's proxy, and the visitors who depend on a node."""

from itertools import chain

from msgspec.structs import replace

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.control.https import route_notes
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status.core.visitors import node_visitors
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.model.api.https import (
    RoutesQuery,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.https.reports import InactiveLabels, RoutesReport
from swarmlet.model.https.routes import has_routes
from swarmlet.model.node_reports import NodeVisitors
from swarmlet.model.specs import stack_of
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import lookup


async def list_routes(call: ApiCall, query: RoutesQuery) -> RoutesReport:
    """The HTTP routes: all, or those of a ``service`` or ``stack``."""
    view = await fresh_view(call)
    name = query.service
    stack = query.stack
    candidates = [lookup.find_service(view, name)] if name else view.services()
    services = [s for s in candidates if has_routes(s.spec) and stack in {None, stack_of(s.spec)}]
    inactive = tuple(
        InactiveLabels(service.spec.name, f"service {service.spec.name}: {line}")
        for service in sorted(services, key=lambda service: service.spec.name)
        for line in route_notes.inactive_notes(view, service)
    )
    report = RoutesReport(
        inactive=tuple(entry.text for entry in inactive), inactive_labels=inactive
    )
    hosts = [host for s in services for route in view.routes.of(s.id) for host in route.names]
    if not hosts:
        return report
    survey = await call.backend.part(RouteChecker).survey(view, hosts)
    loads = await call.backend.part(RouteStatistics).fetch()
    # The services are the caller's own; only the unfiltered state has their certificates.
    by_service = await run_steps(
        list(survey.routes_of(call.unfiltered.view(), service, loads)) for service in services
    )
    reports = sorted(chain.from_iterable(by_service), key=lambda route: (route.host, route.path))
    return replace(report, routes=tuple(reports), nodes=tuple(survey.nodes))


async def show_proxy(call: ApiCall, _: Nothing) -> RoutesReport:
    """The status of this node's proxy, in the form of ``/swarmlet/routes``; on any node."""
    report = await call.backend.part(RouteChecker).own_report()
    return RoutesReport(nodes=(report,) if report else ())


async def show_visitors(call: ApiCall, _: Nothing) -> NodeVisitors:
    """The web sites that visitors could not reach while this node is off."""
    view = await fresh_view(call)
    node = lookup.find_node(view, call.params["id"])
    if not view.routes:
        return NodeVisitors()
    survey = await call.backend.part(RouteChecker).survey(view, list(view.routes.hosts()))
    return node_visitors(call.backend.view(), survey, node)
