"""The node methods that 0.1.0 and 0.2.0 already had, and adapters for their protocols.

A caller does not know which version another node runs, so these methods always use the protocol
that all versions speak. Their handlers and the check of the caller are those of :mod:`.nodes`.
Each of their calls has a connection of its own.
"""

import re
from dataclasses import dataclass
from typing import Any, Final, cast

import msgspec
import trio

from swarmlet.errors import EngineUnavailable, NotAllowed, Unavailable
from swarmlet.model.listeners import Listener
from swarmlet.rpc import calls
from swarmlet.rpc.channel import ConnectionLost, stream_errors
from swarmlet.rpc.core.frames import FrameDecoder, RemoteProtocolError, encode_frame
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.kept import KeptConnections
from swarmlet.rpc.listener import HANDSHAKE_TIMEOUT, RemoteNode
from swarmlet.rpc.nodes import (
    Callers,
    Dialer,
    NodeCalls,
    NodeMethod,
    Reply,
    Request,
    closed_on_error,
    interrupting_call,
)
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.security.tls import AlpnProtocol

#: Timeout in seconds for a numbered call. A network check takes a second for each 32 silent nodes.
CALL_TIMEOUT: Final = 90.0

#: The response head for the pseudo HTTP paths. The body ends with the stream.
_HTTP_OK: Final = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n"
_HTTP_GET: Final = re.compile(rb"GET (?:/v[\d.]+)?(/swarmlet/(?:usage|listeners)) ")


# --- half close -----------------------------------------------------------------------------------

# Bytes travel in frames (:mod:`swarmlet.rpc.core.frames`); an empty frame ends its direction.

#: Maximum bytes per frame, and per read from the underlying stream.
CHUNK: Final = 65_536


class FramedDuplexStream(trio.abc.HalfCloseableStream):
    """Adds half-close to a stream. An invalid frame raises ``trio.BrokenResourceError``."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._decoder = FrameDecoder(limit=CHUNK)
        self._received = bytearray()
        self._eof = False

    async def wait_readable(self) -> bytearray:
        """Wait for bytes or the end of the stream, and return the buffer without consuming it."""
        while not (self._received or self._eof):
            data = await self._stream.receive_some(CHUNK)
            if not data:
                raise trio.BrokenResourceError("the connection ended before the stream on it")
            self._feed(data)
        return self._received

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """See trio.abc.ReceiveStream; b"" when the other side has ended its direction."""
        await self.wait_readable()
        await trio.lowlevel.checkpoint()
        size = len(self._received) if max_bytes is None else max_bytes
        chunk = bytes(self._received[:size])
        del self._received[:size]
        return chunk

    def _feed(self, data: bytes | bytearray) -> None:
        try:
            payloads = self._decoder.feed(bytes(data))
        except RemoteProtocolError as exc:
            raise trio.BrokenResourceError(exc.message) from exc
        for payload in payloads:
            self._eof = self._eof or not payload
            if not self._eof:
                self._received += payload

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        buffer = memoryview(data)
        for start in range(0, len(buffer), CHUNK):
            await self._stream.send_all(encode_frame(bytes(buffer[start : start + CHUNK])))

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        await self._stream.send_all(encode_frame(b""))

    async def aclose(self) -> None:
        await self._stream.aclose()


# --- legacy ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _NumberedCall(NodeMethod[Request, Reply]):
    """A node method that uses the older RPC of :mod:`.calls`, on a manager or probe connection."""

    protocol: AlpnProtocol = AlpnProtocol.PROBE

    async def call(
        self, dial: Dialer, kept: KeptConnections, node: Peer, request: Request
    ) -> Reply:
        with trio.move_on_after(CALL_TIMEOUT):
            stream = await dial(node, self.protocol)
            try:
                if self.protocol is AlpnProtocol.PROBE:
                    with stream_errors(node.addr):
                        await stream.receive_some(1)
                return cast(
                    "Reply", await calls.call_on(stream, cast("Any", request), peer=node.addr)
                )
            except calls.CallRefused as exc:
                raise exc.for_user() from exc
            except (ConnectionLost, RemoteProtocolError) as exc:
                raise Unavailable(
                    f"{node.addr} does not answer {self.name}: {exc.message}",
                    advice="run the same version of swarmlet on all nodes",
                ) from exc
            finally:
                await trio.aclose_forcefully(stream)
        raise ConnectionLost(f"{node.addr} did not answer")


class _EngineStream(NodeMethod[None, Reply]):
    """An HTTP stream to a node's Docker engine; for a ``name`` like ``/path``, to its daemon."""

    async def open(self, dial: Dialer, node: Peer, request: None) -> FramedDuplexStream:
        try:
            stream = FramedDuplexStream(await dial(node, AlpnProtocol.ENGINE))
        except ConnectionLost as exc:
            message = f"node {node.id} does not answer: {exc.message}"
            raise EngineUnavailable(message, advice=exc.advice) from exc
        if self.name.startswith("/"):
            async with closed_on_error(stream):
                with stream_errors(node.addr):
                    await stream.send_all(
                        f"GET {self.name} HTTP/1.1\r\nHost: node\r\n\r\n".encode()
                    )
                    if await stream.receive_some(len(_HTTP_OK)) != _HTTP_OK:
                        raise Unavailable(f"node {node.id} does not answer {self.name}")
        return stream

    async def call(self, dial: Dialer, kept: KeptConnections, node: Peer, request: None) -> Reply:
        async with await self.open(dial, node, request) as stream:
            with interrupting_call():
                return await self.read_reply(stream, node.addr)

    async def read_reply(self, stream: trio.abc.Stream, peer: str) -> Reply:
        body = bytearray()
        with stream_errors(peer):
            while len(body) <= self.limit and (piece := await stream.receive_some()):
                body += piece
        try:
            return cast("Reply", msgspec.json.decode(body, type=self.reply))
        except msgspec.MsgspecError as exc:
            raise Unavailable(f"the reply of {peer} cannot be read: {exc}") from exc


#: Checks a node's networks and its paths to other nodes.
CHECK: Final = _NumberedCall[calls.CheckRequest, calls.CheckResponse]("checks", calls.CheckRequest)

#: Counts the connections of tasks.
CONNECTIONS: Final = _NumberedCall[calls.ConnectionsRequest, calls.ConnectionsResponse](
    "connections", calls.ConnectionsRequest
)

#: Announces a manager's address, also to nodes that know only the managers of an earlier time.
ANNOUNCE: Final = _NumberedCall[calls.AnnounceAddressRequest, calls.AnnounceAddressResponse](
    "announcements", calls.AnnounceAddressRequest, callers=Callers.MANAGER_CERTIFICATE
)

#: Gets a report from the leader's autoscaler.
SCALING: Final = _NumberedCall[calls.ScalingRequest, calls.ScalingResponse](
    "scaling", calls.ScalingRequest, protocol=AlpnProtocol.MANAGER
)

#: Lists the programs that listen on a node's host.
LISTENERS: Final = _EngineStream[tuple[Listener, ...]](
    "/swarmlet/listeners", None, tuple[Listener, ...]
)

#: Streams a node's resource usage, as lines of JSON.
USAGE: Final = _EngineStream[None]("/swarmlet/usage", None)

#: Carries one HTTP request to a node's engine.
ENGINE: Final = _EngineStream[None]("engine", None)


async def answer_call(nodes: NodeCalls, request: calls.RpcRequest, caller: RemoteNode) -> Any:  # noqa: ANN401
    """Pass a request of the older RPC to its handler. Raises NotAllowed or the handler's error."""
    for method in list[NodeMethod[Any, Any]]((CHECK, CONNECTIONS, ANNOUNCE, SCALING)):
        if isinstance(request, method.request):
            return await nodes.dispatch(method, request, caller)
    raise NotAllowed("this request belongs to another protocol")


async def serve_after_probe(nodes: NodeCalls, stream: trio.abc.Stream, caller: RemoteNode) -> None:
    """Serve the RPC calls that a manager may send on a connection after its liveness probe."""
    nodes.require_caller(ANNOUNCE, caller)
    with trio.move_on_after(CALL_TIMEOUT):
        await calls.serve_calls(
            stream, lambda request: answer_call(nodes, request, caller), peer=caller.host, calls=1
        )


async def serve_engine(nodes: NodeCalls, tls: trio.abc.Stream, caller: RemoteNode) -> None:
    """Serve a connection of the engine protocol."""
    nodes.require_caller(ENGINE, caller)
    if isinstance(tls, TlsStream):
        tls.allow_stalls()  # the client of a container's output may be a pager
    stream = FramedDuplexStream(tls)
    with stream_errors(caller.host):
        with trio.fail_after(HANDSHAKE_TIMEOUT):
            own_path = _HTTP_GET.match(bytes(await stream.wait_readable()))
        if own_path is None:
            await nodes.dispatch(ENGINE, None, caller, stream)
            return
        await stream.send_all(_HTTP_OK)
        if own_path[1].decode() == USAGE.name:
            await nodes.dispatch(USAGE, None, caller, stream)
        else:
            await stream.send_all(
                msgspec.json.encode(await nodes.dispatch(LISTENERS, None, caller))
            )
        await stream.send_eof()
