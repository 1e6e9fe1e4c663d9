"""The API on TCP, for clients with a certificate of the cluster (docs/design/security.md).

It always uses TLS and runs only on managers, which sign their server certificate with the CA.
"""

import ssl
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import msgspec
import trio

from swarmlet.api.auditor import Auditor
from swarmlet.api.backend import Backend
from swarmlet.api.handler import error_response, require_cluster
from swarmlet.api.http.exchange import Exchange
from swarmlet.api.http.http1 import HttpLimits, HttpServer
from swarmlet.api.http.tls_acceptor import TlsAcceptor
from swarmlet.api.http.transports import HalfCloseableTlsStream, ServerTlsStream
from swarmlet.errors import NotAllowed, SwarmletError
from swarmlet.model.access.grants import CPUS, MEMORY
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.objects import ApiClient, Cluster
from swarmlet.model.specs import stack_of
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.security import api_certificates, tls

# How long a server certificate is reused: the host's addresses may change.
_CERTIFICATE_REUSE: Final = 600 * SECOND

# Seconds between checks for connections whose client was revoked or has other rights.
_REVOCATION_INTERVAL: Final = 0.25

# Seconds in which a write that has arrived is still answered after its client lost its rights.
_ANSWER_WITHIN: Final = 10.0


class _ServerCertificate(msgspec.Struct, frozen=True):
    context: ssl.SSLContext
    authority: str
    issued_at: Instant


class _ClientConnection(msgspec.Struct):
    """An open connection: its certificate's serial number, and its latest request's rights."""

    serial: str
    caller: Caller
    scope: trio.CancelScope
    grants: frozenset[tuple[str, str, str]] = frozenset()
    running: Exchange | None = None

    def end(self) -> None:
        """Close the connection after answering a running write, which may have caused the close."""
        exchange = self.running
        if exchange and _is_whole_write(exchange):
            exchange.closing = True
            self.scope.deadline = min(self.scope.deadline, trio.current_time() + _ANSWER_WITHIN)
        else:
            self.scope.cancel()


def _is_whole_write(exchange: Exchange) -> bool:
    """Whether a request is a write that has fully arrived and whose response is not streamed."""
    has_arrived = exchange.buffered_body is not None or not exchange.request.has_body
    return exchange.request.method != "GET" and has_arrived and not exchange.is_streaming


class RemoteApi:
    """Serves the API over TLS to authorised clients. ``hosts`` returns this machine's names."""

    def __init__(
        self,
        handler: Callable[[Exchange, Caller], Awaitable[None]],
        backend: Backend,
        *,
        hosts: Callable[[], Iterable[str]],
        limits: HttpLimits | None = None,
        auditor: Auditor | None = None,
    ) -> None:
        self._limits = limits or HttpLimits()
        # Separate limits, so that remote clients cannot lock out local ones.
        self.http = HttpServer(self._handle, limits=self._limits)
        self._refusal_server = HttpServer(self._refuse_stranger, limits=self._limits)
        self._auditor = auditor
        #: The name in the certificate, and the address, of each connection that is not authorised.
        self._strangers: dict[trio.abc.Stream, tuple[str, str]] = {}
        self._handler = handler
        self._backend = backend
        self._hosts = hosts
        self._tls = TlsAcceptor(self._context, self._serve, max_pending=self._limits.connections)
        self._certificate: _ServerCertificate | None = None
        self._connections: dict[trio.abc.Stream, _ClientConnection] = {}
        #: For one version of the cluster: the client and the expiry of each serial number.
        self._clients: tuple[Cluster | None, dict[str, tuple[ApiClient, Instant]]] = (None, {})
        #: The stack of each service at the last check, while a client with stacks is connected.
        self._stacks: dict[str, str] = {}

    async def serve(
        self,
        listeners: Iterable[trio.SocketListener],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled, then drain."""
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                await nursery.start(partial(self.http.serve, listener, self._tls.serve_connection))
            task_status.started()
            while True:
                await trio.sleep(_REVOCATION_INTERVAL)
                self._end_revoked()
                self._end_after_moves()

    def _end_revoked(self) -> None:
        """Close the connections whose latest request began with rights that no longer apply."""
        for connection in self._connections.values():
            caller = self._caller(connection.serial, connection.caller.address)
            if caller != connection.caller or connection.grants - self._grants(connection.caller):
                connection.end()

    def _end_after_moves(self) -> None:
        """Close the connections of clients that lost sight of a service that changed its stack."""
        limited = [c for c in self._connections.values() if c.caller.stacks]
        before, self._stacks = self._stacks, self._service_stacks() if limited else {}
        for ident, old in before.items() - self._stacks.items():
            for connection in limited if ident in self._stacks else ():
                caller = connection.caller
                if caller.has_stack(old) and not caller.has_stack(self._stacks[ident]):
                    connection.scope.cancel()

    def _service_stacks(self) -> dict[str, str]:
        try:
            return {s.id: stack_of(s.spec) for s in self._backend.view().services()}
        except SwarmletError:
            return {}  # this node is no manager

    def _grants(self, caller: Caller) -> frozenset[tuple[str, str, str]]:
        """The stack, kind and value of each grant of a deployer's stacks; none for other roles."""
        if caller.role is not ClientRole.DEPLOYER:
            return frozenset()
        return frozenset(
            (selector, kind, value)
            for selector, grants in self._backend.view().grants.items()
            if grants.values and caller.has_any_of(selector)
            for kind, values in grants.values.items()
            if kind not in {CPUS.name, MEMORY.name}  # a quota does not decide what may be entered
            for value in values
        )

    def _caller(self, serial: str, address: str) -> Caller | None:
        """The client with this certificate and its current rights; None if it is not authorised."""
        try:
            cluster = require_cluster(self._backend)
        except SwarmletError:
            return None  # this node is no manager
        if self._clients[0] is not cluster:
            self._clients = (
                cluster,
                {
                    certificate.serial: (client, certificate.expires_at)
                    for client in cluster.api_clients
                    for certificate in client.certificates
                    if not api_certificates.has_retired_issuer(certificate, cluster)
                },
            )
        client, expires_at = self._clients[1].get(serial, (None, 0))
        if client is None or expires_at <= self._backend.now():
            return None
        return Caller(
            name=client.name,
            role=client.role,
            stacks=client.stacks,
            deploy_only=client.deploy_only,
            address=address,
            serial=serial,
        )

    def _context(self) -> ssl.SSLContext:
        cluster = require_cluster(self._backend)
        now, cached = self._backend.now(), self._certificate
        if (
            cached is None
            or cached.authority != cluster.root_ca.cert
            or abs(now - cached.issued_at) > _CERTIFICATE_REUSE
        ):
            pair = api_certificates.server_pair(cluster, self._hosts(), now=now)
            context = tls.api_context(pair.key, pair.cert, cluster.root_ca.cert)
            cached = self._certificate = _ServerCertificate(context, cluster.root_ca.cert, now)
        return cached.context

    async def _serve(self, stream: ServerTlsStream) -> None:
        certificate = stream.getpeercert(binary_form=True)
        serial = api_certificates.serial_of_client(certificate)
        connection = HalfCloseableTlsStream(stream)
        caller = self._caller(serial, connection.address)
        if caller is None:
            name = api_certificates.common_name(certificate)
            self._strangers[connection] = name, connection.address
            try:
                await self._refusal_server.serve_stream(connection)
            finally:
                del self._strangers[connection]
            return
        with trio.CancelScope() as scope:
            self._connections[connection] = _ClientConnection(serial, caller, scope)
            try:
                await self.http.serve_stream(connection)
            finally:
                del self._connections[connection]

    async def _handle(self, exchange: Exchange) -> None:
        """Handle a request with the rights that its client has now."""
        connection = self._connections[exchange.connection]
        caller = self._caller(connection.serial, connection.caller.address)
        if caller is None:
            await self._refuse(connection.caller.name, connection.caller.address, exchange)
            return
        connection.caller, connection.grants = caller, self._grants(caller)
        if caller.stacks and not self._stacks:
            self._stacks = self._service_stacks()
        connection.running = exchange
        try:
            await self._handler(exchange, caller)
        finally:
            connection.running = None

    async def _refuse_stranger(self, exchange: Exchange) -> None:
        await self._refuse(*self._strangers[exchange.connection], exchange)

    async def _refuse(self, client: str, address: str, exchange: Exchange) -> None:
        """Answer 403 to a caller whose certificate is from the cluster's CA but not authorised."""
        error = NotAllowed(
            "this certificate gives no access to the API: it was revoked, has expired, or "
            "belongs to a node",
            advice="on a manager, swarmlet client ls lists the valid certificates, and swarmlet "
            "client renew NAME makes a new one",
        )
        if self._auditor:
            self._auditor.record_stranger(exchange, client, address, error)
        response = error_response(error)
        exchange.closing = True
        headers = [(b"Content-Type", b"application/json")]
        await exchange.respond(response.status, headers, response.encode_body())
