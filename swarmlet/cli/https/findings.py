"""What ``doctor`` says about routes and proxies."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.problems import ProblemReport
from swarmlet.cli.https.route import (
    describe_downgrade,
    fetch_own_proxy,
    fetch_report,
    route_problems,
)
from swarmlet.errors import SwarmletError
from swarmlet.host.core.checks import NOTE, OK, PROBLEM, WARNING
from swarmlet.host.core.network_checks import CheckResult
from swarmlet.model.https import http2
from swarmlet.model.https.reports import (
    NodeProxyReport,
    ProxyState,
    RouteReport,
    RoutesReport,
)
from swarmlet.model.paths import name_first

#: The names of the checks of ``doctor``.
PROXY_CHECK: Final = "proxy"
ROUTES_CHECK: Final = "routes"


def route_findings(app: App, listed: ProblemReport, *, cluster: bool) -> list[CheckResult]:
    """The findings of ``doctor`` about routes, and about the proxy of this node or of all nodes."""
    report = own = RoutesReport()
    with suppress(SwarmletError):  # an older daemon has neither route, and a worker only the first
        if not cluster:
            own = fetch_own_proxy(app)
        report = fetch_report(app)
        own = report if cluster else own
    findings = [finding for node in own.nodes if (finding := _proxy_finding(node))]
    findings += _http2_findings(report.routes, own.nodes)
    troubled = {problem.service for problem in listed.found}
    findings += (_route_finding(route) for route in report.routes if route.service not in troubled)
    return findings


def _http2_findings(
    routes: Sequence[RouteReport], proxies: Sequence[NodeProxyReport]
) -> Iterator[CheckResult]:
    if routes:
        if downgrade := describe_downgrade(routes):
            yield CheckResult("cluster", PROXY_CHECK, NOTE, downgrade, http2.REMEDY)
        return
    for proxy in proxies:  # a worker knows only its own version
        if proxy.version and not http2.offers_http2(proxy.version):
            detail = f"no HTTP/2 by default with HAProxy {proxy.version}, so {http2.EFFECT}"
            yield CheckResult(proxy.node, PROXY_CHECK, NOTE, detail, http2.REMEDY)


def _route_finding(route: RouteReport) -> CheckResult:
    """Doctor's result for a route with no listed problem; it may lack tasks, certificate or DNS."""
    has_tasks = bool(route.ready_tasks or route.asleep or route.redirect_to)
    is_pending = route.certificate is not None and route.certificate.state == "pending"
    states: list[str] = []
    if route.serving_nodes:
        states.append(f"it is served on {name_first(route.serving_nodes)}")
    states += route.problems
    if not has_tasks:
        states.append(f"{route.service} has no ready task")
    if route.dns:
        states.append(f"the name {route.dns.message}")
    if route.certificate:
        states.append(f"certificate: {route.certificate.summary}")
    detail = f"{route.url}: {'; '.join(states)}"
    if has_tasks and not (is_pending or any(route_problems(route))):
        return CheckResult("cluster", ROUTES_CHECK, OK, detail)
    advice = f"see swarmlet service why {route.service}"
    return CheckResult("cluster", ROUTES_CHECK, NOTE, detail, advice)


def _proxy_finding(node: NodeProxyReport) -> CheckResult | None:
    if node.state in {ProxyState.EXCLUDED, ProxyState.DOWN}:
        return None
    if node.state is ProxyState.STARTING:
        return CheckResult(node.node, PROXY_CHECK, WARNING, "the proxy has not started yet")
    if detail := node.problem or node.hint:
        is_certain = node.problem and node.state is not ProxyState.UNKNOWN
        result = PROBLEM if is_certain else WARNING
        return CheckResult(node.node, PROXY_CHECK, result, detail, node.advice)
    return CheckResult(node.node, PROXY_CHECK, OK, f"HAProxy {node.version} serves the routes")
