"""``route ls``, and what other commands print about HTTP routes."""

from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FilterValues, list_options
from swarmlet.cli.common.polling import POLL
from swarmlet.cli.common.problems import ProblemReport, fetch_problems_or_doubt
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.client.api import is_unknown_route
from swarmlet.client.typed import ask
from swarmlet.errors import SwarmletError
from swarmlet.model import older_texts
from swarmlet.model.api import https
from swarmlet.model.api.https import (
    RoutesQuery,
)
from swarmlet.model.https import http2
from swarmlet.model.https.reports import (
    InactiveLabels,
    NameState,
    ProxyState,
    RouteReport,
    RoutesReport,
    node_problem_lines,
)
from swarmlet.model.https.requests import format_latency
from swarmlet.model.paths import name_first
from swarmlet.model.problems import ProblemKind
from swarmlet.runtime.plain_text import one_line

#: Timeout in seconds for the report that ends another command.
_TIMEOUT: Final = 15.0

#: Seconds for which that report waits until all proxies have loaded a change.
_LOAD_TIMEOUT: Final = 15.0

#: The most URLs that are printed for one service after a change.
_MAX_URLS: Final = 5

_COLUMNS: Final = (
    Column("ROUTE", "Name"),
    Column("SERVICE", "Target", 1),
    Column("READY", "Ready"),
    Column("NODES", "Nodes"),
    Column("REQUESTS", "Requests", 4),
    Column("CERTIFICATE", "Certificate", 2),
    Column("POINTS TO", "PointsTo", 3),
    Column("GUARDS", "Guards"),
)

_NOTHING_LISTED: Final = ProblemReport()
_BAD_NAMES: Final = frozenset({NameState.MISSING, NameState.WRONG_NODE})
_BAD_CERTIFICATES: Final = frozenset({"failed", "warning"})


@click.command(epilog=example("swarmlet route ls", "swarmlet route ls -f stack=shop --format json"))
@list_options("service", "stack")
@pass_app
def ls(app: App, wanted: FilterValues) -> None:
    """List HTTP routes with their tasks and certificates, and where their names point.

    NODES is how many nodes serve a route, of those that should. Problems follow the table.
    """
    queries = [
        {"service": service, "stack": stack}
        for service in wanted.get("service") or [""]
        for stack in wanted.get("stack") or [""]
    ]
    reports = [fetch_report(app, **query) for query in queries]
    routes = [route for report in reports for route in report.routes]
    # A report without routes has no nodes either.
    nodes = max((report.nodes for report in reports), key=len)
    selected = sum(node.state is not ProxyState.EXCLUDED for node in nodes)
    listed = fetch_problems_or_doubt(app) if routes else ProblemReport()
    rows = [_row(route, selected, listed) for route in routes]
    print_table(app, _COLUMNS, rows, key="Name")
    _print_findings(app, reports, listed)


def describe_downgrade(routes: Sequence[RouteReport]) -> str:
    """A message that says which host names lack HTTP/2 on which nodes; "" if none does."""
    hosts = sorted({route.host for route in routes if route.http1_nodes})
    nodes = sorted({node for route in routes for node in route.http1_nodes})
    if not hosts:
        return ""
    return (
        f"{name_first(hosts)}: no HTTP/2 with the HAProxy of {name_first(nodes)}, so {http2.EFFECT}"
    )


def _print_findings(app: App, reports: Sequence[RoutesReport], listed: ProblemReport) -> None:
    """Warn of the listed problems of these routes and of proxies; then add what the list lacks."""
    services = {route.service for report in reports for route in report.routes}
    shown = [p for p in listed.found if p.service in services or p.kind == ProblemKind.PROXY_FAILED]
    for problem in shown:
        app.warn(f"{problem.title}; {problem.reason}")
    if listed.doubt:
        app.warn(f"not everything was checked: {listed.doubt}")
    # Only a problem that was printed stands for a finding, or the finding would appear nowhere.
    printed = ProblemReport(shown)
    findings = (line for report in reports for line in _unlisted_findings(report, printed))
    for line in dict.fromkeys(findings):
        app.note(one_line(line))


def fetch_report(app: App, *, service: str = "", stack: str = "") -> RoutesReport:
    """Fetch the status of all routes, or of those of a ``service`` or a ``stack``."""
    with closing(app.client_with_timeout(timeout=_TIMEOUT)) as client:
        return ask(client, https.ROUTES, RoutesQuery(service, stack or None))


def fetch_own_proxy(app: App) -> RoutesReport:
    with closing(app.client_with_timeout(timeout=_TIMEOUT)) as client:
        return ask(client, https.PROXY)


def _row(route: RouteReport, selected_nodes: int, listed: ProblemReport) -> TableRow:
    certificate = route.certificate
    dns = route.dns
    target = f"{route.service}:{route.port}"
    titles = (problem.title for problem in listed.found if problem.service == route.service)
    return {
        "Name": route.url,
        "Host": route.host,
        "Path": route.path,
        "Service": route.service,
        "Port": str(route.port),
        "RedirectTo": route.redirect_to,
        "Target": f"-> {route.redirect_to}" if route.redirect_to else target,
        "Ready": _describe_ready_tasks(route),
        "Nodes": f"{len(route.serving_nodes)}/{selected_nodes}",
        "Requests": _describe_requests(route),
        "Certificate": certificate.summary if certificate else "",
        "CertificateState": certificate.state if certificate else "",
        "CertificateMessage": certificate.message if certificate else "",
        "Issuer": certificate.issuer if certificate else "",
        "ExpiresAt": certificate.expires_at if certificate else "",
        "PointsTo": dns.summary if dns else "",
        "Addresses": ", ".join(dns.addresses) if dns else "",
        "Guards": ", ".join(route.guards),
        "Http1Nodes": ", ".join(route.http1_nodes),
        "Problems": "; ".join((*titles, *route_problems(route))),
    }


def _describe_ready_tasks(route: RouteReport) -> str:
    if route.redirect_to:
        return ""
    return "asleep" if route.asleep else str(route.ready_tasks)


def _describe_requests(route: RouteReport) -> str:
    if not route.request_rate:
        return ""
    errors = f", {route.error_rate:.1%} 5xx" if route.error_rate else ""
    latency = "" if route.latency is None else f", p95 {format_latency(route.latency)}"
    return f"{round(route.request_rate, 1):g}/s{errors}{latency}"


def route_problems(route: RouteReport, listed: ProblemReport = _NOTHING_LISTED) -> Iterator[str]:
    """The findings about a route, except those that are among the ``listed`` problems."""
    yield from (line for line in route.problems if not listed.explains(line, route.service))
    if route.certificate and route.certificate.state in _BAD_CERTIFICATES:
        if not listed.has(ProblemKind.CERTIFICATE_FAILED, route.host):
            yield f"its certificate: {route.certificate.message}"
    if route.dns and route.dns.state in _BAD_NAMES:
        line = f"the name {route.dns.message}"
        if not listed.explains(line, route.service):
            yield line


def _unlisted_findings(report: RoutesReport, listed: ProblemReport) -> Iterator[str]:
    """A line for each finding about routes and proxies that the ``listed`` problems lack."""
    urls: dict[str, list[str]] = {}
    for route in report.routes:
        for problem in route_problems(route, listed):
            urls.setdefault(problem, []).append(route.url)
    yield from (f"{name_first(names)}: {problem}" for problem, names in urls.items())

    for labels in _inactive_labels(report):
        if not listed.has(ProblemKind.ROUTE_UNSERVED, labels.service):
            yield labels.text

    # The list keeps the last problem of a proxy that does not answer, and does not say so.
    yield from node_problem_lines(
        node
        for node in report.nodes
        if node.state is ProxyState.UNKNOWN or not listed.has(ProblemKind.PROXY_FAILED, node.node)
    )


def _inactive_labels(report: RoutesReport) -> Sequence[InactiveLabels]:
    if report.inactive_labels:
        return report.inactive_labels
    service_in = older_texts.service_with_inactive_routes
    return [InactiveLabels(service_in(line), line) for line in report.inactive]


def print_urls(app: App, *, service: str = "", stack: str = "") -> None:
    """Print the URLs of a service or a stack once they are served, and warn of their problems."""
    try:
        report = _fetch_when_loaded(app, service=service, stack=stack)
    except SwarmletError as error:
        if is_unknown_route(error):
            app.warn("the routes are not in effect: this swarmletd is an older release")
        else:
            app.warn(f"the routes could not be checked: {error.message}")
        return
    urls: dict[str, list[str]] = {}
    for route in report.routes:
        if route.loading_nodes and not route.problems:
            app.warn(f"{route.url}: it is not loaded yet on {name_first(route.loading_nodes)}")
        if route.serving_nodes and not route.loading_nodes and not route.redirect_to:
            urls.setdefault(route.service, []).append(route.url)
    for name, addresses in sorted(urls.items()):
        app.note(f"{name} has the route {name_first(addresses, _MAX_URLS)}")
    pending = {r.host for r in report.routes if r.certificate and r.certificate.state == "pending"}
    if pending:
        app.note(f"no certificate yet for {name_first(sorted(pending))}; see swarmlet route ls")
    for line in _unlisted_findings(report, _NOTHING_LISTED):
        app.warn(line)


def _fetch_when_loaded(app: App, *, service: str, stack: str) -> RoutesReport:
    """Fetch the routes' status once all proxies have loaded them, or after a timeout.

    Without the wait, a smoke test right after the command would fail.
    """
    deadline = app.monotonic() + _LOAD_TIMEOUT
    while True:
        report = fetch_report(app, service=service, stack=stack)
        if not any(route.loading_nodes for route in report.routes) or app.monotonic() > deadline:
            return report
        app.sleep(POLL)
