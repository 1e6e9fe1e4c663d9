"""The status of HTTP routes as a manager sends it to clients: ``GET /swarmlet/routes``."""

import enum
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec

from swarmlet.model.api_parts import documented_as
from swarmlet.model.paths import name_some


class ProxyState(enum.StrEnum):
    RUNNING = "running"
    STARTING = "starting"
    #: It does not run, or no client reaches it.
    FAILED = "failed"
    #: The node did not answer.
    UNKNOWN = "unknown"
    DOWN = "down"
    #: The cluster's settings do not select the node.
    EXCLUDED = "excluded"


class NodeProxyReport(msgspec.Struct, frozen=True, rename="pascal"):
    """A node's proxy. ``version`` is HAProxy's. ``hint`` is a problem that is not certain."""

    node: str
    state: ProxyState
    version: str = ""
    problem: str = ""
    advice: str = ""
    hint: str = ""


class NameState(enum.StrEnum):
    """Where a host name points, by the DNS of the manager that answers."""

    #: All its addresses are those of nodes that serve routes.
    NODES = "nodes"
    #: It ends in ``.localhost``, which each client resolves to itself.
    LOCALHOST = "localhost"
    #: An address is no node's. A router, a load balancer or a CDN may forward it.
    ELSEWHERE = "elsewhere"
    #: An address is that of a node that serves no routes.
    WRONG_NODE = "wrong-node"
    MISSING = "missing"
    #: The lookup failed or timed out.
    UNKNOWN = "unknown"


class NameReport(msgspec.Struct, frozen=True, rename="pascal"):
    """Where a host name points in DNS.

    ``summary`` is for a table, and ``message`` continues a sentence that begins with the name.
    """

    state: NameState
    summary: str
    message: str
    addresses: tuple[str, ...] = ()
    #: The nodes that it points to, but that take no visitors.
    failing_nodes: tuple[str, ...] = ()
    #: Whether these nodes have all of its addresses.
    is_unreachable: bool = False


class CertificateState(enum.StrEnum):
    """Whether a name has the certificate that its routes ask for."""

    #: It has not yet, and nothing has failed.
    PENDING = "pending"
    READY = "ready"
    #: It has, but a renewal fails or the certificate expires.
    WARNING = "warning"
    #: It has not and the last attempt failed, or its certificate has expired.
    FAILED = "failed"
    #: The name has no route with TLS.
    UNUSED = "unused"


class CertificateReport(msgspec.Struct, frozen=True, rename="pascal"):
    """The certificate of a host name. ``expires_at`` is in RFC 3339, or "" without one."""

    state: Annotated[str, documented_as(CertificateState)]
    summary: str
    issuer: str = ""
    expires_at: str = ""
    message: str = ""


class RouteReport(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The status of the HTTP route for one host name and path.

    ``problems`` say why requests fail there, on some or all nodes.
    """

    url: str = msgspec.field(name="URL")
    host: str
    path: str
    service: str
    service_id: str = msgspec.field(name="ServiceID")
    port: int
    #: The URL to which the name redirects; "" if it goes to the service.
    redirect_to: str = ""
    #: The options that restrict who may use the route, such as ``password`` and ``maintenance``.
    guards: tuple[str, ...] = ()
    #: The tasks that run and accept connections on the port.
    ready_tasks: int = 0
    #: Whether the service has no task until a request starts one.
    asleep: bool = False
    serving_nodes: tuple[str, ...] = ()
    #: The nodes that are about to load the route, this name of it, or the name's certificate.
    loading_nodes: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    certificate: CertificateReport | None = None
    dns: NameReport | None = msgspec.field(default=None, name="DNS")
    #: Requests a second, the share of 5xx answers, and the 95th percentile in milliseconds.
    request_rate: float | None = None
    error_rate: float | None = None
    latency: int | None = None
    #: Whether a guard cannot be checked, so that the proxies refuse every client.
    admits_nobody: bool = False
    #: The nodes whose HAProxy offers this name's HTTPS without HTTP/2.
    http1_nodes: tuple[str, ...] = ()


class InactiveLabels(msgspec.Struct, frozen=True, rename="pascal"):
    """Route labels without effect: the name of their service, and a line that says why."""

    service: str
    text: str


class RoutesReport(msgspec.Struct, frozen=True, rename="pascal"):
    """The status of all HTTP routes, and of the proxy on each node."""

    routes: tuple[RouteReport, ...] = ()
    nodes: tuple[NodeProxyReport, ...] = ()
    #: The texts of ``inactive_labels``, which are all that 0.3 and 0.4 send and read.
    inactive: tuple[str, ...] = ()
    inactive_labels: tuple[InactiveLabels, ...] = ()


def node_problem_lines(nodes: Iterable[NodeProxyReport]) -> Iterator[str]:
    """A line for each problem of the nodes' proxies, with the nodes that have it."""
    groups = defaultdict[tuple[ProxyState, str, str], list[str]](list)
    for report in nodes:
        if report.problem:
            groups[report.state, report.problem, report.advice].append(report.node)
    for (state, problem, advice), names in groups.items():
        verdict = {
            ProxyState.FAILED: "routes are not served on",
            ProxyState.UNKNOWN: "the proxy could not be checked on",
        }.get(state, "the proxy has a problem on")
        yield "; ".join(filter(None, (f"{verdict} {name_some(names)}: {problem}", advice)))
