"""A node's TLS port: accepts and dials connections, identifies peers, and revokes connections."""

import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

import msgspec
import trio

from swarmlet.errors import InvalidInput, SwarmletError
from swarmlet.model.specs import Role
from swarmlet.rpc.admission import HandshakeLimiter, has_hung_up, wait_client_hello
from swarmlet.rpc.channel import (
    ConnectionLost,
    OlderPeer,
    PeerExpired,
    PeerUntrusted,
    stream_errors,
)
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import clock, log
from swarmlet.runtime.clock import Instant
from swarmlet.security import dates
from swarmlet.security.ca import subject_of_pem, validity
from swarmlet.security.tls import AlpnProtocol, NodeContext

#: Timeout in seconds for the TCP and TLS handshakes. A LAN needs milliseconds.
HANDSHAKE_TIMEOUT: Final = 5.0

#: Timeout in milliseconds for unacknowledged data. Without it, TCP's exponential backoff would keep
#: old connections silent for ten more seconds after an outage of ten.
UNACKNOWLEDGED_FOR: Final = 3_000

#: Idle seconds before the first TCP keepalive probe.
KEEPALIVE_IDLE: Final = 10

#: Concurrent connections: a session for each node, Raft, and calls. Thousands of nodes fit.
MAX_CONNECTIONS: Final = 16_384

#: New connections in one turn of the loop; the others wait in the kernel. So their handshakes
#: neither stall the loop nor starve while a new leader's other work makes its turns long.
ACCEPT_BATCH: Final = 3

T = TypeVar("T", bound=TlsStream | trio.SSLStream[Any])


class RemoteNode(msgspec.Struct, frozen=True):
    """A connection's peer, as its certificate names it. ``node_id`` is "" without a certificate.

    ``expired`` is the expiry time of an expired certificate, which is accepted only for renewal.
    """

    node_id: str
    role: Role | None
    cluster_id: str
    host: str
    expired: Instant | None = None


ConnectionHandler = Callable[[trio.abc.Stream, RemoteNode], Awaitable[None]]


async def serve(
    listener: trio.SocketListener,
    context: Callable[[], ssl.SSLContext],
    handlers: Mapping[AlpnProtocol, ConnectionHandler],
) -> None:
    """Serve connections until cancelled. ``context`` returns the current TLS context.

    An error in one connection affects no other.
    """
    limit = trio.CapacityLimiter(MAX_CONNECTIONS)
    handshakes = HandshakeLimiter()
    steps = trio.Semaphore(2 * ACCEPT_BATCH)  # a handshake has two

    def secured(raw: trio.SocketStream) -> TlsStream:
        _set_tcp_timeouts(raw)
        return TlsStream(raw, context(), handshake_steps=steps)

    async def handle_connection(raw: trio.SocketStream) -> None:
        async with limit:
            try:
                stream, host = await handshake(raw, secured, handshakes)
                async with stream:
                    await _dispatch(stream, _subject(stream, host, context()), handlers)
            except* SwarmletError as group:
                log.debug("connection-ended", reason=[str(e) for e in group.exceptions])
            except* Exception:
                # A bug that one peer triggers must not stop the other connections.
                log.exception("connection-handler-failed")
            finally:
                await trio.aclose_forcefully(raw)

    await trio.serve_listeners(handle_connection, [BatchListener(listener, ACCEPT_BATCH)])


class BatchListener(trio.abc.Listener[trio.SocketStream]):
    """Accepts up to ``size`` connections per event loop turn; trio's listener accepts only one."""

    def __init__(self, listener: trio.SocketListener, size: int) -> None:
        self._listener = listener
        self._size = size
        self._socket = socket.socket(fileno=os.dup(listener.socket.fileno()))
        self._socket.settimeout(0)
        self._remaining = 0

    async def accept(self) -> trio.SocketStream:
        if self._remaining:
            self._remaining -= 1
            with suppress(OSError):  # none is pending, or trio's listener handles the error
                return trio.SocketStream(trio.socket.from_stdlib_socket(self._socket.accept()[0]))
        self._remaining = self._size - 1
        return await self._listener.accept()

    def close(self) -> None:
        self._socket.close()
        self._listener.socket.close()

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()


async def handshake(
    raw: trio.SocketStream,
    secured: Callable[[trio.SocketStream], T],
    handshakes: HandshakeLimiter,
    *,
    extra_time: float = 0.0,
) -> tuple[T, str]:
    """Do the server's TLS handshake; return the stream and the peer's IP. Raises ConnectionLost.

    ``secured`` wraps the socket in TLS, and is called only once the peer has a handshake slot.
    Only then does the peer get ``extra_time`` seconds more, since others can evict it from there.
    """
    with trio.move_on_after(HANDSHAKE_TIMEOUT) as scope, stream_errors("caller"):
        host = str(raw.socket.getpeername()[0])
        await wait_client_hello(raw.socket)
        async with handshakes.acquire(host, scope):
            if has_hung_up(raw.socket):  # under overload, skip clients that gave up
                raise ConnectionLost("the caller hung up before its handshake")
            scope.deadline += extra_time
            stream = secured(raw)
            await stream.do_handshake()
        return stream, host
    # Raised here, not from the cancellation: its traceback would hold on to the TLS state.
    raise ConnectionLost("the caller did not finish its handshake")


async def _dispatch(
    stream: TlsStream, caller: RemoteNode, handlers: Mapping[AlpnProtocol, ConnectionHandler]
) -> None:
    handler = handlers.get(AlpnProtocol(stream.protocol)) if stream.protocol else None
    if handler is None:
        raise InvalidInput(f"{caller.host} asked for a protocol that this node does not speak")
    await handler(stream, caller)


def _subject(stream: TlsStream, host: str, context: ssl.SSLContext) -> RemoteNode:
    if not stream.is_peer_verified:
        return RemoteNode("", None, "", host)
    cert = ssl.DER_cert_to_PEM_cert(stream.peer_certificate)
    subject, (_, end) = subject_of_pem(cert), validity(cert)
    cutoff = clock.wall_clock()
    if isinstance(context, NodeContext) and context.own_dates is not None:
        cutoff = dates.expiry_cutoff(context.own_dates, cutoff)
    expired = end if end <= cutoff else None
    return RemoteNode(subject.node_id, subject.role, subject.cluster_id, host, expired)


async def dial(
    addr: str,
    context: ssl.SSLContext,
    *,
    name: str,
    cluster_id: str = "",
    accept_expired: bool = False,
) -> TlsStream:
    """Open a TLS connection to ``host:port``, whose certificate must have ``name``.

    It must also have ``cluster_id``, if given: a restored cluster shares its CA with the original.
    A certificate that is not valid yet is accepted, since clocks may differ. Raises ConnectionLost,
    or PeerUntrusted for a node of another cluster.
    """
    host, _, port = addr.rpartition(":")
    if not port.isdigit() or not 0 < int(port) < 65_536:
        raise ConnectionLost(f"{addr} is not a valid address")
    with stream_errors(addr), trio.fail_after(HANDSHAKE_TIMEOUT):
        raw = await trio.open_tcp_stream(host.strip("[]"), int(port))
        with raw.socket:
            _set_tcp_timeouts(raw)
            stream = TlsStream(raw, context, server_name=name)
        await stream.do_handshake()
    if not stream.protocol:
        await trio.aclose_forcefully(stream)
        raise OlderPeer(
            f"{addr} does not speak this version of the protocol",
            advice="run the same version of swarmlet on all nodes",
        )
    if context.verify_mode is ssl.CERT_NONE:  # a joining node fetches the CA
        return stream
    remote = _subject(stream, host, context)
    if remote.expired is not None and not accept_expired:
        await trio.aclose_forcefully(stream)
        raise PeerExpired(
            f"connection to {addr}: its certificate has expired",
            advice="check the clock of this machine",
        )
    if cluster_id and remote.cluster_id != cluster_id:
        await trio.aclose_forcefully(stream)
        raise PeerUntrusted(f"{addr} belongs to another cluster, which has the same CA")
    return stream


def _set_tcp_timeouts(raw: trio.SocketStream) -> None:
    enable_keepalive(raw)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_FOR)


def enable_keepalive(raw: trio.SocketStream) -> None:
    """Enable TCP keepalive, for connections that may idle for hours, such as a followed log."""
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)


class ConnectionRegistry:
    """Tracks open connections by node, to close them when a node loses its authorization."""

    def __init__(self) -> None:
        self._scopes: dict[str, set[trio.CancelScope]] = {}

    @contextmanager
    def admit(self, node_id: str) -> Iterator[None]:
        """Register a node's connection. The block is cancelled if :meth:`retain` drops the node."""
        with trio.CancelScope() as scope:
            self._scopes.setdefault(node_id, set()).add(scope)
            try:
                yield
            finally:
                self._scopes[node_id].discard(scope)
                if not self._scopes[node_id]:
                    del self._scopes[node_id]

    @property
    def node_ids(self) -> Iterable[str]:
        """The nodes that have a connection."""
        return self._scopes.keys()

    def retain(self, may_stay: Callable[[str], bool]) -> None:
        """Close the connections of all nodes for which ``may_stay`` is false."""
        for node_id, scopes in self._scopes.items():
            if not may_stay(node_id):
                for scope in scopes:
                    scope.cancel()
