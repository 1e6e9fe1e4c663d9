"""What other features and managers exchange with a node's proxy."""

import msgspec

from swarmlet.model.https.certificates import Confidential


class ProxyCertificates(Confidential, frozen=True, kw_only=True):
    """The thumbprint of the cluster's ACME account, and a key with its chain for each host name."""

    thumbprint: str = ""
    pems: dict[str, bytes] = msgspec.field(default_factory=dict)
    #: The names without an order. Their challenges are the applications' own.
    settled: frozenset[str] = frozenset()


class HealthStatus(msgspec.Struct, frozen=True):
    """Whether a proxy's health path fails, and for how many seconds that has been its answer."""

    fails: bool
    age: float
    #: Whether something has checked the path in the last minutes.
    is_watched: bool


class ProxyStatus(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one node's proxy. ``version`` is HAProxy's, or "" while it does not run."""

    version: str = ""
    #: Why the proxy does not run, or still runs with earlier routes.
    problem: str = ""
    #: The routes that are served: each a service's ID, a dot, and its position in that service.
    routes: tuple[str, ...] = ()
    #: The URLs of each of these routes; None from releases before 0.6.
    urls: dict[str, tuple[str, ...]] | None = None
    #: The host names whose certificates are served; None from releases before 0.6.
    certified: tuple[str, ...] | None = None
    #: By host name: why its certificate is refused.
    refused_certificates: dict[str, str] = {}
    #: By task ID: the ports of routes at which the task runs without accepting connections.
    closed_ports: dict[str, tuple[int, ...]] = {}
    #: How often this daemon has started HAProxy after it ended, and reloaded it.
    restarts: int = 0
    reloads: int = 0
    #: None while no proxy runs, and from releases before 0.5.
    health: HealthStatus | None = None


class ProxyCheck(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    status: ProxyStatus = ProxyStatus()
    #: The version of the installed HAProxy, if that does not run.
    installed: str = ""
    #: Whether another program listens at a port of the proxy, which does not run.
    has_other_server: bool = False
    #: All IP addresses of the host.
    addresses: tuple[str, ...] = ()
    #: For each port of the proxy that the host's firewall closes, the chains that do so.
    closed_by: dict[int, str] = {}
    #: The firewalls that may close a port.
    suspects: tuple[str, ...] = ()
