"""Combines the state, the checks of nodes and DNS lookups into the report about each route."""

import ipaddress
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.control.https.route_notes import guard_problems
from swarmlet.features.https.proxy.core.messages import HealthStatus, ProxyCheck, ProxyStatus
from swarmlet.features.https.status.core.names import name_report
from swarmlet.features.https.status.core.proxies import node_report
from swarmlet.model import capabilities
from swarmlet.model.autoscaling import is_asleep
from swarmlet.model.https.certificates import is_acme
from swarmlet.model.https.http2 import asks_for_http2, offers_http2
from swarmlet.model.https.reports import (
    CertificateReport,
    CertificateState,
    NameReport,
    NodeProxyReport,
    ProxyState,
    RouteReport,
    node_problem_lines,
)
from swarmlet.model.https.requests import RouteLoad, RouteLoads, route_name
from swarmlet.model.https.routes import PREFIX, RouteRecord, is_near_guard
from swarmlet.model.objects import Node, Service
from swarmlet.model.paths import name_first, name_some
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

_NO_PROXY: Final = frozenset({ProxyState.FAILED, ProxyState.DOWN, ProxyState.EXCLUDED})


class Misdirected(NamedTuple):
    """The host names that resolve to a node without a proxy, and the nodes at each address."""

    addresses: Mapping[str, Sequence[str]] = {}
    owners: Mapping[str, Sequence[str]] = {}


class RouteSurvey:
    """The findings about all nodes and some host names at one moment.

    ``checks`` has each node's check or the error of the call, by node ID. ``addresses`` has the
    addresses of each name whose lookup ended.
    """

    def __init__(
        self,
        view: StoreView,
        checks: Mapping[str, ProxyCheck | str],
        addresses: Mapping[str, Sequence[str]],
    ) -> None:
        self._addresses = dict(addresses)
        self._nodes_by_address = defaultdict[str, list[str]](list)
        self._loaded = defaultdict[str, list[str]](list)
        self._closed = defaultdict[tuple[str, int], list[str]](list)
        self._refused = defaultdict[str, dict[str, list[str]]](dict)
        #: By node name: the proxies that nothing keeps from loading what they lack.
        self._sound: dict[str, ProxyStatus] = {}
        #: By node name: the host names with a certificate, unless its release does not tell.
        self._certified: dict[str, frozenset[str]] = {}
        self._older = set[str]()
        self._http1 = set[str]()
        self.nodes: list[NodeProxyReport] = []
        #: The names of the nodes at which no visitor gets in.
        self.failing = set[str]()
        #: The state of each proxy's health path, by node ID.
        self.health: dict[str, HealthStatus] = {}
        for node in sorted(view.nodes(), key=lambda node: (node.hostname, node.id)):
            check = checks.get(node.id, "it was not checked")
            report = node_report(node, view.cluster_labels, check)
            self.nodes.append(report)
            if report.state in _NO_PROXY:
                self.failing.add(report.node)
            # The user's own server on an excluded node may pass visitors on, as a router does.
            has_server = isinstance(check, ProxyCheck) and check.has_other_server
            if report.state is ProxyState.EXCLUDED and has_server:
                continue
            for address in _node_addresses(node, check):
                self._nodes_by_address[address].append(report.node)
            if isinstance(check, ProxyCheck) and report.state is ProxyState.RUNNING:
                self._add_status(report.node, check)
                if check.status.health:
                    self.health[node.id] = check.status.health
            # A node that knows no options never loads a route with a guard.
            if isinstance(check, ProxyCheck) and not node.lacks(capabilities.ROUTE_OPTIONS):
                if report.state not in _NO_PROXY and not check.status.problem:
                    self._add_sound(report.node, check.status)
            if node.lacks(capabilities.ROUTE_OPTIONS):  # these offer HTTP/2 with any HAProxy
                self._older.add(report.node)
            elif not offers_http2(report.version):
                self._http1.add(report.node)
        self.running = [report.node for report in self.nodes if report.state is ProxyState.RUNNING]

    @property
    def is_health_watched(self) -> bool:
        """Whether something checks the health path of any node."""
        return any(health.is_watched for health in self.health.values())

    def is_watched(self, node: Node) -> bool:
        return node.id in self.health and self.health[node.id].is_watched

    def add_lookups(self, addresses: Mapping[str, Sequence[str]]) -> None:
        self._addresses.update(addresses)

    def misdirected_names(self, view: StoreView) -> Misdirected:
        """The host names that resolve to a node without a proxy, to keep for the next check."""
        reports = {host: self.name_report(host) for host in view.routes.hosts()}
        names = {host: report.addresses for host, report in reports.items() if report.failing_nodes}
        addresses = {address for found in names.values() for address in found}
        owners = {a: nodes for a, nodes in self._nodes_by_address.items() if a in addresses}
        return Misdirected(names, owners)

    def remember(self, earlier: Misdirected) -> None:
        """Keep the DNS results of an earlier check, so an outage is listed until it is fixed.

        It would otherwise seem to end when a lookup fails, or the dead node is removed.
        """
        self._addresses = {**earlier.addresses, **self._addresses}
        present = {report.node for report in self.nodes}
        for address, owners in earlier.owners.items():
            if address not in self._nodes_by_address and present.isdisjoint(owners):
                self._nodes_by_address[address] += owners
                self.failing.update(owners)

    def _add_sound(self, name: str, status: ProxyStatus) -> None:
        self._sound[name] = status
        if status.certified is not None:
            self._certified[name] = frozenset(status.certified)

    def _add_status(self, name: str, check: ProxyCheck) -> None:
        for route in check.status.routes:
            self._loaded[route].append(name)
        for host, reason in check.status.refused_certificates.items():
            self._refused[host].setdefault(reason, []).append(name)
        for task_id, ports in check.status.closed_ports.items():
            for port in ports:
                self._closed[task_id, port].append(name)

    def routes_of(
        self, view: StoreView, service: Service, loads: RouteLoads | None = None
    ) -> Iterator[RouteReport]:
        """A report for each host name of each route of a service."""
        down = view.down_nodes()
        running = [t for t in view.active_tasks(service.id) if t.serves and t.node_id not in down]
        unready = [t.status.unready for t in view.active_tasks(service.id) if t.status.unready]
        # A task that began before the service's first route may be in no network.
        tasks = [task for task in running if task.attachments]
        routes = view.routes.of(service.id)
        for position, route in enumerate(routes):
            name = f"{service.id}.{position}"
            serving = self._loaded.get(name, [])
            # Nodes before 0.4 know no guards. For such a route they need an upgrade, not time.
            is_guarded = is_near_guard(route, routes, view.routes.guarded_names())
            node_problems = tuple(self._node_problems(serving, self._older if is_guarded else ()))

            # A task is to blame only if all proxies fail to connect. Otherwise the network is.
            closed = {task.id: self._closed.get((task.id, route.port), []) for task in tasks}
            deaf = sum(len(nodes) >= max(1, len(serving)) for nodes in closed.values())
            if unready and not running:
                task_problems = [f"no task serves: {unready[0]}"]
            else:
                task_problems = list(_task_problems(route, closed, deaf, len(running) - len(tasks)))
            broken_guards = tuple(guard_problems(view, route.labels, self._closed))
            load = loads.of(service.id, route_name(route)) if loads else None

            for host in route.names:
                certificate_problems = tuple(self._certificate_problems(host))
                report = RouteReport(
                    url=route.url(host),
                    host=host,
                    path=route.path,
                    service=service.spec.name,
                    service_id=service.id,
                    port=route.port,
                    ready_tasks=len(tasks) - deaf,
                    asleep=is_asleep(service.spec) and not is_stopped(view, service),
                    serving_nodes=tuple(serving),
                    loading_nodes=tuple(self._loading_nodes(view, name, route, host)),
                    certificate=None if route.plain else _certificate(view, host),
                    dns=self.name_report(host),
                )
                if host not in route.hosts:
                    # The proxy answers a redirect itself, so neither tasks nor guards concern it.
                    problems = (*node_problems, *certificate_problems)
                    yield replace(report, redirect_to=route.url(route.hosts[0]), problems=problems)
                    continue
                # Requests are counted by route. With each of its names, they would count twice.
                if load and host == route.hosts[0]:
                    report = _with_load(report, load)
                yield replace(
                    report,
                    guards=tuple(guard.removeprefix(PREFIX) for guard in route.guards),
                    admits_nobody=bool(broken_guards),
                    http1_nodes=() if route.plain else self._http1_nodes(view, host, serving),
                    problems=(
                        *node_problems,
                        *task_problems,
                        *broken_guards,
                        *certificate_problems,
                    ),
                )

    def _loading_nodes(
        self, view: StoreView, name: str, route: RouteRecord, host: str
    ) -> Iterator[str]:
        needs_certificate = not route.plain and _is_certificate_at_hand(view, host)
        url = route.url(host)
        for node, status in self._sound.items():
            if status.urls is None:
                has_url = name in status.routes
            else:  # a route keeps its name when it gets another host name or path
                has_url = url in status.urls.get(name, ())
            has_certificate = status.certified is None or host in self._certified[node]
            gets_certificate = needs_certificate and host not in status.refused_certificates
            if not has_url or (gets_certificate and not has_certificate):
                yield node

    def name_report(self, host: str, *, without: str = "") -> NameReport:
        """Report to which nodes a host name points, counting the node ``without`` as failing."""
        failing = self.failing | {without}
        return name_report(host, self._addresses.get(host), self._nodes_by_address, failing)

    def has_foreign_address(self, host: str) -> bool:
        """Whether a name has an address that is no node's."""
        return any(a not in self._nodes_by_address for a in self._addresses.get(host, ()))

    def _http1_nodes(self, view: StoreView, host: str, serving: Sequence[str]) -> tuple[str, ...]:
        # The protocol is chosen before the path is known, so one route decides for its whole name.
        routes = (route for _, route in view.routes.of_host(host).values())
        if any(asks_for_http2(route) for route in routes):
            return ()
        return tuple(name for name in serving if name in self._http1)

    def _node_problems(self, serving: Sequence[str], older: Collection[str]) -> Iterator[str]:
        late = set(self.running) - set(serving)
        if all(report.state is ProxyState.EXCLUDED for report in self.nodes):
            yield "no node serves it: none matches swarmlet update --http-nodes"
        elif names := late.intersection(older):
            yield f"a guard needs a newer swarmlet on {name_some(names)}; upgrade it there"
        elif not serving:
            is_certain = all(report.state is not ProxyState.UNKNOWN for report in self.nodes)
            yield "no node serves it" if is_certain else "no node that answered serves it"
        elif late:
            yield f"it is not loaded yet on {name_some(late)}"

    def _certificate_problems(self, host: str) -> Iterator[str]:
        for reason, nodes in self._refused.get(host, {}).items():
            yield f"the proxy on {name_some(nodes)} refuses its certificate: {reason}"


def _with_load(report: RouteReport, load: RouteLoad) -> RouteReport:
    return replace(
        report,
        request_rate=load.rate,
        error_rate=load.counts.error_rate,
        latency=load.counts.percentile(0.95),
    )


def _task_problems(
    route: RouteRecord, closed: Mapping[str, Sequence[str]], deaf: int, detached: int
) -> Iterator[str]:
    if detached:
        yield f"{detached} of its tasks are in no network, and get no requests until an update"
    if deaf:
        tasks = "no task accepts" if deaf == len(closed) else f"{deaf} of its tasks accept no"
        yield (
            f"{tasks} connections on port {route.port}; the program must listen there, at 0.0.0.0 "
            "and not only at 127.0.0.1"
        )
    elif nodes := {name for names in closed.values() for name in names}:
        yield f"{name_some(nodes)} cannot connect to port {route.port} of some tasks"


def _is_certificate_at_hand(view: StoreView, host: str) -> bool:
    """Whether a host name has a certificate, or gets one without a slow ACME order."""
    status = certificate_status(view, host)
    is_being_made = status.state is CertificateState.PENDING and not is_acme(status.source)
    return is_being_made or bool(status.fingerprint)


def _certificate(view: StoreView, host: str) -> CertificateReport:
    status = certificate_status(view, host)
    expires_at = rfc3339(status.expires_at) if status.expires_at else ""
    summary = status.state.value
    if status.state is CertificateState.READY:
        summary = f"{status.issuer}, until {expires_at[:10]}"
    return CertificateReport(status.state, summary, status.issuer, expires_at, status.message)


def _node_addresses(node: Node, check: ProxyCheck | str) -> set[str]:
    """The addresses at which clients may reach a node."""
    stored = node.description.addresses if node.description else ()
    own = check.addresses if isinstance(check, ProxyCheck) else stored
    return {node.status.addr, *(a for a in own if not ipaddress.ip_address(a).is_loopback)}


def service_notes(
    routes: Iterable[RouteReport], nodes: Sequence[NodeProxyReport]
) -> Iterator[tuple[str, str]]:
    """The lines of ``service why`` about routes; names with the same finding share a line.

    The lines of the topic ``http`` are faults.
    """
    subjects = defaultdict[tuple[str, str], dict[str, None]](dict)
    for route in routes:
        if route.redirect_to:
            summary = f" redirects to {route.redirect_to}"
        else:
            summary = f" goes to port {route.port} of the tasks"
        if route.serving_nodes:
            summary += f", on {name_some(route.serving_nodes)}"
        if route.guards:
            summary += f"; guarded by {', '.join(route.guards)}"
        subjects["route", summary][route.url] = None
        for problem in route.problems:
            subjects["http", f": {problem}"][route.url] = None
        if route.dns:
            subjects["name", f" {route.dns.message}"][route.host] = None
    for (topic, text), names in subjects.items():
        yield topic, name_first([*names]) + text
    yield from (("http", line) for line in node_problem_lines(nodes))
    yield from (("route", f"on {node.node}, {node.hint}") for node in nodes if node.hint)
