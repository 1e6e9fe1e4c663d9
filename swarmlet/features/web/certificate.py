"""The TLS contexts of the web page. They request no certificate from the browser."""

import ssl
from collections.abc import Callable, Iterable
from typing import Final

import trio

from swarmlet.api.backend import Backend
from swarmlet.api.handler import require_cluster
from swarmlet.errors import Unavailable
from swarmlet.features.web.core.guards import is_known_host
from swarmlet.model.certificates import DAY, THE_ISSUERS
from swarmlet.security import api_certificates, host_certificates, tls
from swarmlet.security.dates import TOLERANCE

_LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")

#: Seconds for which the list of this machine's addresses is reused.
_HOSTS_REUSE: Final = 30.0


class WebCertificates:
    """Serves a route's certificate under its name, and else one of the routes' own CA.

    That one is kept as long as possible, because a browser's exception holds for one certificate.
    """

    def __init__(self, backend: Backend, hosts: Callable[[], Iterable[str]]) -> None:
        self._backend = backend
        self._list_hosts = hosts
        self._hosts: tuple[str, ...] = ()
        self._hosts_until = float("-inf")
        self._context: ssl.SSLContext | None = None
        #: The CA, the names and the time of the own certificate.
        self._issued: tuple[str, frozenset[str], int] = ("", frozenset(), 0)
        #: The contexts of routes' certificates, with their chains, by host name.
        self._of_routes: dict[str, tuple[str, ssl.SSLContext]] = {}

    def hosts(self) -> tuple[str, ...]:
        """The names and addresses under which this manager serves the page."""
        if trio.current_time() >= self._hosts_until:
            self._hosts = tuple(dict.fromkeys((*_LOOPBACK, *self._list_hosts())))
            self._hosts_until = trio.current_time() + _HOSTS_REUSE
        return self._hosts

    def context(self) -> ssl.SSLContext:
        """The context for a new connection. Raises Unavailable."""
        cluster, now, hosts = require_cluster(self._backend), self._backend.now(), self.hosts()
        issuers = self._backend.view().certificate_issuers.get(THE_ISSUERS)
        if issuers is None:
            raise Unavailable("the page has no certificate before the first swarmlet web")
        root, names, issued_at = self._issued
        is_current = root == issuers.root.cert and -TOLERANCE <= now - issued_at < 299 * DAY
        if self._context is None or not is_current or not names.issuperset(hosts):
            pair = api_certificates.server_pair(
                cluster, hosts, now=now, root=issuers.root, lifetime=host_certificates.LIFETIME
            )
            self._context = tls.browser_context(pair.key, pair.cert)
            self._context.sni_callback = self._select
            self._issued = issuers.root.cert, frozenset(hosts), now
        return self._context

    def _select(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Switch to a route's certificate if the browser requests one of its names."""
        if not name or not is_known_host(name, self._hosts):
            return
        try:
            row = self._backend.view().certificates.get(name)
        except Unavailable:
            return
        if row is None or row.served is None or row.served.not_after <= self._backend.now():
            return
        if self._of_routes.get(name, ("",))[0] != row.served.chain:
            context = tls.browser_context(row.served.key.encode(), row.served.chain)
            self._of_routes[name] = row.served.chain, context
        connection.context = self._of_routes[name][1]
