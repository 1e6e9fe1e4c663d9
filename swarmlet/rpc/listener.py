"""The port of a node: accepts TLS, identifies callers, and drops those that lose their rights."""

import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

import msgspec
import structlog
import trio

from swarmlet.errors import InvalidInput, SwarmletError
from swarmlet.model.specs import Role
from swarmlet.rpc.admission import HandshakeLimiter, has_hung_up, wait_client_hello
from swarmlet.rpc.channel import ConnectionLost, PeerExpired, PeerUntrusted, stream_errors
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import clock
from swarmlet.runtime.clock import Instant
from swarmlet.security import dates
from swarmlet.security.ca import not_after, subject_of
from swarmlet.security.tls import AlpnProtocol, NodeContext

log = structlog.get_logger()


# --- listener -----------------------------------------------------------------------------------

#: Seconds for TCP and TLS to stand. A LAN needs milliseconds; more is a stranger who holds a slot.
HANDSHAKE_TIMEOUT: Final = 5.0

#: Milliseconds that sent bytes may stay unacknowledged by the other host. TCP alone waits twice as
#: long before each next try, so that a host that was away for ten seconds would stay silent for ten
#: more on the connections of before.
UNACKNOWLEDGED_FOR: Final = 3_000

#: Seconds without a byte after which the other host is asked whether it is there.
KEEPALIVE_IDLE: Final = 10

#: Connections at once: a session for each node, Raft, and callers. Thousands of nodes fit.
MAX_CONNECTIONS: Final = 16_384

#: New connections in one turn of the loop; the others wait in the kernel. So their handshakes
#: neither stall the loop nor starve while a new leader's other work makes its turns long.
ACCEPT_BATCH: Final = 3

T = TypeVar("T", bound=TlsStream | trio.SSLStream[Any])


class RemoteNode(msgspec.Struct, frozen=True):
    """Who is at the other end, as its certificate says; ``node_id`` is "" without a certificate.

    ``expired`` is when that ended, if it has: then all it is good for is to get a new one.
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
    """Serve connections until cancelled. ``context`` gives the present TLS context.

    A connection that fails, in the handshake or later, concerns nobody else.
    """
    limit = trio.CapacityLimiter(MAX_CONNECTIONS)
    handshakes = HandshakeLimiter()
    steps = trio.Semaphore(2 * ACCEPT_BATCH)  # a handshake has two

    def secured(raw: trio.SocketStream) -> TlsStream:
        _bound_silence(raw)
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
                # The supervised unit of this module: a bug met by one peer must not stop the rest.
                log.exception("connection-handler-failed")
            finally:
                await trio.aclose_forcefully(raw)

    await trio.serve_listeners(handle_connection, [_BatchListener(listener)])


class _BatchListener(trio.abc.Listener[trio.SocketStream]):
    """Accepts up to :data:`ACCEPT_BATCH` connections in one turn of the loop, not trio's one."""

    def __init__(self, listener: trio.SocketListener) -> None:
        self._listener = listener
        self._socket = socket.socket(fileno=os.dup(listener.socket.fileno()))
        self._socket.settimeout(0)
        self._remaining = 0

    async def accept(self) -> trio.SocketStream:
        if self._remaining:
            self._remaining -= 1
            with suppress(OSError):  # nobody waits, or an error that trio's listener deals with
                return trio.SocketStream(trio.socket.from_stdlib_socket(self._socket.accept()[0]))
        self._remaining = ACCEPT_BATCH - 1
        return await self._listener.accept()

    async def aclose(self) -> None:
        self._socket.close()
        await self._listener.aclose()


async def handshake(
    raw: trio.SocketStream,
    secured: Callable[[trio.SocketStream], T],
    handshakes: HandshakeLimiter,
) -> tuple[T, str]:
    """Find out who calls, and from where. Raises ConnectionLost.

    ``secured`` is called when the caller may have TLS state.
    """
    with trio.move_on_after(HANDSHAKE_TIMEOUT) as scope, stream_errors("caller"):
        host = str(raw.socket.getpeername()[0])
        await wait_client_hello(raw.socket)
        async with handshakes.acquire(host, scope):
            if has_hung_up(raw.socket):  # an overloaded manager would never get to the living
                raise ConnectionLost("the caller hung up before its handshake")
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
    der = stream.peer_certificate
    if not der:
        return RemoteNode("", None, "", host)
    subject, end = subject_of(der), not_after(der)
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
    """Connect to ``host:port`` and shake hands; ``name`` is what its certificate must say.

    So is ``cluster_id``, if given: two clusters have one CA where one was made of the other's
    backup. Raises ConnectionLost; PeerUntrusted for a node of another cluster.

    A certificate that begins later counts: the clock of who issued it was ahead, or ours is behind.
    """
    host, _, port = addr.rpartition(":")
    if not port.isdigit() or not 0 < int(port) < 65_536:
        raise ConnectionLost(f"{addr} is not a valid address")
    with stream_errors(addr), trio.fail_after(HANDSHAKE_TIMEOUT):
        raw = await trio.open_tcp_stream(host.strip("[]"), int(port))
        with raw.socket:
            _bound_silence(raw)
            stream = TlsStream(raw, context, server_name=name)
        await stream.do_handshake()
    if not stream.protocol:
        await trio.aclose_forcefully(stream)
        raise ConnectionLost(
            f"{addr} does not speak this version of the protocol",
            advice="run the same version of swarmlet on all nodes",
        )
    if context.verify_mode is ssl.CERT_NONE:  # who asks for the CA itself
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


def _bound_silence(raw: trio.SocketStream) -> None:
    enable_keepalive(raw)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_FOR)


def enable_keepalive(raw: trio.SocketStream) -> None:
    """Have the kernel ask, where nothing is to be said for hours (a log that is followed)."""
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)


# --- revocation ---------------------------------------------------------------------------------
# Connections that end when the node at their other end loses its right to them.


class ConnectionRegistry:
    """The connections that are served now, by node."""

    def __init__(self) -> None:
        self._scopes: dict[str, set[trio.CancelScope]] = {}

    @contextmanager
    def admit(self, node_id: str) -> Iterator[None]:
        """Serve a node inside; what is inside is cancelled when the node may not stay."""
        with trio.CancelScope() as scope:
            self._scopes.setdefault(node_id, set()).add(scope)
            try:
                yield
            finally:
                self._scopes[node_id].discard(scope)
                if not self._scopes[node_id]:
                    del self._scopes[node_id]

    def retain(self, may_stay: Callable[[str], bool]) -> None:
        """End the connections of all other nodes."""
        for node_id, scopes in self._scopes.items():
            if not may_stay(node_id):
                for scope in scopes:
                    scope.cancel()
