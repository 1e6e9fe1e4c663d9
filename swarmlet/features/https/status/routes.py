"""``/swarmlet/routes`` and ``/swarmlet/proxy``: the status of HTTP routes and of a node's proxy."""

from itertools import chain

from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.control.https import route_notes
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.model.https.reports import RoutesReport
from swarmlet.model.https.routes import has_routes
from swarmlet.model.stacks import stack_of
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import lookup


async def list_routes(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/routes``: the HTTP routes: all, or those of a ``service`` or ``stack``."""
    view = await fresh_view(call)
    name, stack = call.query.get("service"), call.query.get("stack")
    candidates = [lookup.find_service(view, name)] if name else view.services()
    services = [s for s in candidates if has_routes(s.spec) and stack in {None, stack_of(s.spec)}]
    inactive = tuple(
        f"service {service.spec.name}: {line}"
        for service in sorted(services, key=lambda service: service.spec.name)
        for line in route_notes.inactive_notes(view, service)
    )
    hosts = [host for s in services for route in view.routes.of(s.id) for host in route.names]
    if not hosts:
        return ApiResponse(RoutesReport(inactive=inactive))
    survey = await call.backend.part(RouteChecker).survey(view, hosts)
    loads = await call.backend.part(RouteStatistics).fetch()
    # The services are the caller's own; only the unfiltered state has their certificates.
    by_service = await run_steps(
        list(survey.routes_of(call.unfiltered.view(), service, loads)) for service in services
    )
    reports = sorted(chain.from_iterable(by_service), key=lambda route: (route.host, route.path))
    return ApiResponse(RoutesReport(tuple(reports), tuple(survey.nodes), inactive))


async def show_proxy(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/proxy``: as ``/swarmlet/routes``, with only this node, and on any node."""
    report = await call.backend.part(RouteChecker).own_report()
    return ApiResponse(RoutesReport(nodes=(report,) if report else ()))
