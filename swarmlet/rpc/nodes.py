"""Calls and streams from one node to another, with one check of the caller.

A :class:`NodeMethod` declares a request, its reply and who may send it. The caller names the
method, the other node accepts it with one byte, and the caller sends the request in one frame. A
call then gets one frame back, and is cancelled if the caller disconnects. A stream is handed to its
handler. Older protocols are in :mod:`.legacy`.

A connection carries one call at a time, and is kept for the next (:mod:`.kept`). If the node does
not accept that one there, the caller connects anew. It has sent no request yet, so none is sent
twice. Releases before 0.6 close the connection after each call.
"""

import enum
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar, cast

import msgspec
import trio

from swarmlet.errors import NotAllowed, NotSupported, SwarmletError, Unavailable
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import ErrorResponse, call_in_turn, refusal
from swarmlet.rpc.channel import (
    MAX_REASON,
    UNREADABLE,
    Channel,
    ConnectionLost,
    OlderPeer,
    stream_errors,
)
from swarmlet.rpc.core.frames import MAX_FRAME
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.kept import CallConnection, KeptConnections, Lease
from swarmlet.rpc.listener import HANDSHAKE_TIMEOUT, ConnectionRegistry, RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import log
from swarmlet.runtime.pacing import RateLimiter
from swarmlet.security.tls import AlpnProtocol

Request = TypeVar("Request")
Reply = TypeVar("Reply")
Node = TypeVar("Node")

#: Connections opened per second, and in a burst. Each costs a TLS handshake on the event loop that
#: also carries Raft's heartbeats.
DIAL_RATE: Final = 200
DIAL_BURST: Final = 8

#: Nodes that :func:`for_each_node` works on at the same time.
PARALLEL_CALLS: Final = 32

#: Timeout in seconds for each manager in :meth:`NodeCalls.call_manager`, and its pause per round.
MANAGER_TIMEOUT: Final = 30.0
MANAGER_RETRY: Final = 0.5

#: Seconds in which a node must accept a call on a kept connection. A firewall may have forgotten
#: that connection, and most callers wait only a few seconds for their reply.
KEPT_TIMEOUT: Final = 1.0

_ACCEPTED: Final = b"!"
_NAME_BYTES: Final = 64
_SAME_VERSION: Final = "run the same version of swarmlet on all nodes"

#: Opens a TLS connection to a node. Raises ConnectionLost.
Dialer = Callable[[Peer, AlpnProtocol], Awaitable[TlsStream]]


class CallInterrupted(ConnectionLost):
    """The connection broke after the node had accepted the call, so the handler may have run."""


@contextmanager
def interrupting_call() -> Iterator[None]:
    """Convert ConnectionLost to :class:`CallInterrupted`, in a block that waits for a reply."""
    try:
        yield
    except ConnectionLost as exc:
        raise CallInterrupted(exc.message) from exc


def failure_reason(error: SwarmletError | trio.TooSlowError) -> str:
    """Why a call to a node failed, for a list of nodes that users read."""
    if isinstance(error, trio.TooSlowError):
        return "does not answer"
    return "runs an older version" if isinstance(error, OlderPeer) else error.message


class Callers(enum.Enum):
    """Which nodes may call a method: by their current role, or only by their certificate."""

    MANAGERS = "a manager"
    MEMBERS = "a member of the cluster"
    #: For handlers that must also serve nodes which this node does not know yet.
    MANAGER_CERTIFICATE = "certified as a manager"
    ANY_CERTIFICATE = "certified"


@dataclass(frozen=True)
class NodeMethod(Generic[Request, Reply]):
    """A call or stream that a node serves. ``request`` and ``reply`` are msgspec types.

    Methods may share a ``name`` if their requests have different tags. ``limit`` is the largest
    request in bytes. Without ``sends_errors``, a failed call only closes its connection.

    Without ``in_process``, a node connects even to itself. Then the request is validated by its
    decoding, and a cancelled caller does not wait for the handler's cleanup.
    """

    name: str
    request: Any
    reply: Any = None
    callers: Callers = Callers.MANAGERS
    limit: int = MAX_FRAME
    sends_errors: bool = True
    in_process: bool = True

    async def open(self, dial: Dialer, node: Peer, request: Request) -> Any:  # noqa: ANN401
        """Connect, send the request and return the stream. Raises ConnectionLost."""
        stream = await dial(node, AlpnProtocol.BULK)
        await self._propose(stream, node, HANDSHAKE_TIMEOUT)
        async with closed_on_error(stream):
            await Channel[object](stream, object, peer=node.addr).send(request)
        return stream

    async def call(
        self, dial: Dialer, kept: KeptConnections, node: Peer, request: Request
    ) -> Reply:
        """Send the request and return the reply. Raises the node's refusal, or Unavailable."""
        connection = await self._connect(dial, kept, node)
        async with closed_on_error(connection.stream):
            await Channel[object](connection.stream, object, peer=node.addr).send(request)
            with interrupting_call():
                reply = await self.read_reply(connection.stream, node.addr)
        await kept.keep(connection)
        return reply

    async def _connect(self, dial: Dialer, kept: KeptConnections, node: Peer) -> CallConnection:
        """A connection on which the node has accepted this method. Raises ConnectionLost."""
        if connection := kept.take(node):
            with suppress(ConnectionLost):
                await self._propose(connection.stream, node, KEPT_TIMEOUT)
                return connection
        lease = kept.new_lease()  # before the dial, during which the certificate may be renewed
        stream = await dial(node, AlpnProtocol.BULK)
        await self._propose(stream, node, HANDSHAKE_TIMEOUT)
        return CallConnection(node, stream, lease)

    async def _propose(self, stream: trio.abc.Stream, node: Peer, seconds: float) -> None:
        """Name this method. Closes the stream and raises ConnectionLost unless it is accepted."""
        async with closed_on_error(stream):
            with stream_errors(node.addr), trio.fail_after(seconds):
                await stream.send_all(self.name.encode())  # one TLS record, so it arrives whole
                if await stream.receive_some(1) != _ACCEPTED:
                    raise OlderPeer(
                        f"{node.addr} refused a stream for {self.name}", advice=_SAME_VERSION
                    )

    async def read_reply(self, stream: trio.abc.Stream, peer: str) -> Reply:
        """Read one reply from a stream. Raises the node's refusal, or Unavailable."""
        frame = await Channel[msgspec.Raw](stream, msgspec.Raw, peer=peer).receive()
        with suppress(*UNREADABLE):
            if msgspec.msgpack.decode(frame, type=_Tag).type == ErrorResponse.__struct_config__.tag:
                error = msgspec.msgpack.decode(frame, type=ErrorResponse)
                raise refusal(error.code, error.message, error.advice)
        try:
            return cast("Reply", msgspec.msgpack.decode(frame, type=self.reply))
        except UNREADABLE as exc:
            message = f"the reply of {peer} cannot be read: {str(exc)[:MAX_REASON]}"
            raise Unavailable(message, advice=_SAME_VERSION) from exc


class _Tag(msgspec.Struct):
    type: str = ""


@asynccontextmanager
async def closed_on_error(stream: trio.abc.AsyncResource) -> AsyncIterator[None]:
    """Close the stream if the block raises or is cancelled."""
    try:
        yield
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise


class NodeDirectory(Protocol):
    def managers(self) -> Sequence[Peer]:
        """The current managers, the leader first."""

    def is_member(self, node_id: str) -> bool: ...

    async def live_nodes(self) -> Sequence[Peer]:
        """The nodes that are not down, this one included. Empty on a worker."""


class _Handler(NamedTuple):
    method: NodeMethod[Any, Any]
    function: Callable[..., Awaitable[Any]]
    is_stream: bool


class NodeCalls:
    def __init__(self, node_id: str, directory: NodeDirectory, dial: Dialer) -> None:
        self.node_id = node_id
        self.directory = directory
        self.kept = KeptConnections()
        self._dial_now = dial
        self._dials = RateLimiter(rate=DIAL_RATE, burst=DIAL_BURST)
        self._handlers: dict[str, list[_Handler]] = {}
        self._manager_connections = ConnectionRegistry()

    # --- calling --------------------------------------------------------------------------------

    async def call(
        self, node: Peer | str, method: NodeMethod[Request, Reply], request: Request
    ) -> Reply:
        """Call a node, without a timeout. Only a manager can name another node by its ID alone.

        The node may be this one. Raises the node's refusal, or Unavailable.
        """
        if not method.in_process or (node if isinstance(node, str) else node.id) != self.node_id:
            return await method.call(self._dial, self.kept, await self.locate(node), request)
        try:
            return cast("Reply", await self._function(method)(request, self.node_id))
        except SwarmletError as exc:
            raise refusal(exc.code, exc.message, exc.advice) from exc
        except Exception as exc:  # a bug in a handler must not end the caller's task
            log.exception("connection-handler-failed")
            raise Unavailable("internal error; the daemon's log says more") from exc

    async def call_manager(
        self, method: NodeMethod[Request, Reply], request: Request, *, retry_for: float = 0
    ) -> Reply:
        """Call the first manager that does not raise Unavailable: this node, then the leader.

        Repeats that for ``retry_for`` seconds. Raises a manager's refusal, or Unavailable.
        """
        deadline = trio.current_time() + retry_for
        while True:
            managers = sorted(self.directory.managers(), key=lambda p: p.id != self.node_id)
            try:
                return await call_in_turn(
                    managers, lambda peer: self.call(peer, method, request), seconds=MANAGER_TIMEOUT
                )
            except Unavailable:
                if trio.current_time() >= deadline:
                    raise
            await trio.sleep(MANAGER_RETRY)

    async def open(
        self, node: Peer | str, method: NodeMethod[Request, Any], request: Request
    ) -> Any:  # noqa: ANN401
        """Open a stream to a node; the caller closes it. Raises Unavailable."""
        return await method.open(self._dial, await self.locate(node), request)

    async def locate(self, node: Peer | str) -> Peer:
        """The address of a node. Raises Unavailable if it is down."""
        if isinstance(node, Peer):
            return node
        for peer in await self.directory.live_nodes():
            if peer.id == node:
                return peer
        raise Unavailable(f"node {node} is down")

    async def _dial(self, node: Peer, protocol: AlpnProtocol) -> TlsStream:
        await self._dials.wait()
        return await self._dial_now(node, protocol)

    # --- serving --------------------------------------------------------------------------------

    def handle(
        self,
        method: NodeMethod[Request, Reply],
        handler: Callable[[Request, str], Awaitable[Reply]],
    ) -> None:
        """Answer a method's calls. The handler gets the request and the ID of the calling node."""
        self._handlers.setdefault(method.name, []).append(
            _Handler(method, handler, is_stream=False)
        )

    def handle_stream(
        self,
        method: NodeMethod[Request, Any],
        handler: Callable[[Request, RemoteNode, Any], Awaitable[None]],
    ) -> None:
        """Serve a method's streams. The handler gets the request, the caller and the stream."""
        self._handlers.setdefault(method.name, []).append(_Handler(method, handler, is_stream=True))

    def _function(self, method: NodeMethod[Any, Any]) -> Callable[..., Awaitable[Any]]:
        return next(h.function for h in self._handlers[method.name] if h.method is method)

    def _is_manager(self, node_id: str) -> bool:
        return any(peer.id == node_id for peer in self.directory.managers())

    def _may_call(self, method: NodeMethod[Any, Any], caller: RemoteNode) -> bool:
        match method.callers:
            case Callers.MANAGERS:
                return caller.role is Role.MANAGER and self._is_manager(caller.node_id)
            case Callers.MEMBERS:
                return self.directory.is_member(caller.node_id)
            case Callers.MANAGER_CERTIFICATE:
                return caller.role is Role.MANAGER
            case Callers.ANY_CERTIFICATE:
                return bool(caller.node_id)

    def require_caller(self, method: NodeMethod[Any, Any], caller: RemoteNode) -> None:
        """Raise NotAllowed unless the caller may use the method."""
        if not self._may_call(method, caller):
            raise NotAllowed(f"node {caller.node_id or caller.host} is not {method.callers.value}")

    def disconnect_former_managers(self) -> None:
        self._manager_connections.retain(self._is_manager)

    async def dispatch(
        self,
        method: NodeMethod[Request, Reply],
        request: Request,
        caller: RemoteNode,
        *stream: object,
    ) -> Reply:
        """Check the caller and run the handler. Raises NotAllowed, or the handler's error."""
        self.require_caller(method, caller)
        function = self._function(method)
        needs_manager = method.callers is Callers.MANAGERS
        with self._manager_connections.admit(caller.node_id) if needs_manager else nullcontext():
            result = (
                function(request, caller, *stream) if stream else function(request, caller.node_id)
            )
            return cast("Reply", await result)
        raise NotAllowed(f"node {caller.node_id} is no longer a manager")

    async def serve(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        """Serve one connection. Raises SwarmletError if it must be closed without a reply."""
        lease = self.kept.new_lease()
        with stream_errors(caller.host), trio.fail_after(HANDSHAKE_TIMEOUT):
            name = await _receive_name(stream)
        while await self._serve_method(name, stream, caller):
            name = await self._next_name(stream, caller, lease)
            if not name:
                return

    async def _next_name(self, stream: trio.abc.Stream, caller: RemoteNode, lease: Lease) -> str:
        """Wait for the method of a further call; "" if the connection or its lease has ended."""
        with stream_errors(caller.host), trio.move_on_at(lease.ends_at):
            name = await _receive_name(stream)
            if self.kept.is_valid(lease):
                return name
        return ""

    async def _serve_method(self, name: str, stream: trio.abc.Stream, caller: RemoteNode) -> bool:
        """Serve one call or stream. Returns whether the connection can take a further call."""
        with stream_errors(caller.host):
            with trio.fail_after(HANDSHAKE_TIMEOUT):
                if (handlers := self._handlers.get(name)) is None:
                    raise NotSupported(f"this node has no method {name!r}")
                if not any(self._may_call(handler.method, caller) for handler in handlers):
                    self.require_caller(handlers[0].method, caller)
                await stream.send_all(_ACCEPTED)
                limit = max(handler.method.limit for handler in handlers)
                channel = Channel[msgspec.Raw](stream, msgspec.Raw, peer=caller.host, limit=limit)
                handler, request = _decode(await channel.receive(), handlers)
            if handler.is_stream:
                await self.dispatch(handler.method, request, caller, stream)
                return False
        is_answered = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_on_disconnect, channel, nursery.cancel_scope)
            try:
                reply = await self.dispatch(handler.method, request, caller)
            except SwarmletError as exc:
                if not handler.method.sends_errors:
                    raise
                reply = ErrorResponse(code=exc.code, message=exc.message, advice=exc.advice)
            is_answered = True
            nursery.cancel_scope.cancel()
        # Only now, or the watch for a disconnect could read the name of the next call.
        if is_answered:
            await channel.send(reply)
        return is_answered


async def _receive_name(stream: trio.abc.Stream) -> str:
    return (await stream.receive_some(_NAME_BYTES)).decode(errors="replace")


def _decode(frame: msgspec.Raw, handlers: Iterable[_Handler]) -> tuple[_Handler, object]:
    """Find the handler whose request type fits a frame. Raises NotSupported."""
    for handler in handlers:
        with suppress(*UNREADABLE):
            return handler, msgspec.msgpack.decode(frame, type=handler.method.request)
    raise NotSupported("this node does not understand the request", advice=_SAME_VERSION)


async def _cancel_on_disconnect(channel: Channel[msgspec.Raw], scope: trio.CancelScope) -> None:
    with suppress(SwarmletError):
        await channel.receive()
    scope.cancel()


async def for_each_node(nodes: Iterable[Node], work: Callable[[Node], Awaitable[None]]) -> None:
    """Run ``work`` for each node, :data:`PARALLEL_CALLS` at a time."""
    slots = trio.Semaphore(PARALLEL_CALLS)

    async def run(node: Node) -> None:
        try:
            await work(node)
        finally:
            slots.release()

    async with trio.open_nursery() as nursery:
        for node in nodes:
            await slots.acquire()
            nursery.start_soon(run, node)
