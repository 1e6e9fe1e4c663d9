"""What a daemon finds when it checks routes: the public DNS, and each machine's HAProxy."""

from collections import defaultdict

from msgspec.structs import replace
from swarmlet.features.https.proxy.core.messages import HealthStatus, ProxyStatus
from swarmlet.features.https.proxy.node import ProxyNode
from swarmlet.features.https.status import node as route_checks

from tests.sim.cluster.edges import here


class Sites:
    """An installed HAProxy has loaded all routes of its node. It serves no requests."""

    def __init__(self) -> None:
        #: The addresses by host name. Other names do not exist.
        self.dns: dict[str, tuple[str, ...]] = {}
        #: HAProxy's version by the machine's name; "" if it is not installed.
        self.haproxy = defaultdict(lambda: "3.0.11")
        #: Whether a load balancer checks the health path of the nodes.
        self.is_health_watched = False
        #: Fields of each proxy's status that stay as they are, as before a reload.
        self.outdated: dict = {}

    def replacements(self) -> list[tuple[object, str, object]]:
        def status(proxy: ProxyNode) -> ProxyStatus:
            tables = proxy._networking.tables
            shown = _status(self.haproxy[here().name], tables.services)
            shown = replace(shown, **self.outdated)
            if self.is_health_watched and tables.own_peer:
                return replace(shown, health=HealthStatus(tables.own_peer.drained, 0.0, True))
            return shown

        return [
            (route_checks, "resolve", lambda host: self.dns.get(host.rstrip("."), ())),
            (ProxyNode, "status", status),
        ]


def _status(version: str, services) -> ProxyStatus:
    routes = tuple(
        f"{ident}.{position}"
        for ident, service in services.items()
        for position in range(len(service.routes))
    )
    if not routes:
        return ProxyStatus()
    if not version:
        return ProxyStatus(problem="HAProxy is not installed")
    return ProxyStatus(version=version, routes=routes)
