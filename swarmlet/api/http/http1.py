"""HTTP/1.1 server on trio and h11 (docs/design/api.md).

One task a connection. A handler gets an :class:`Exchange`; whatever it raises, or what answering
for it raises, ends its connection and nothing else. Cancelling :meth:`HttpServer.serve` drains: no
new connections or requests, running ones get a deadline.
"""

import contextlib
import errno
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

import h11
import msgspec
import structlog
import trio

from swarmlet.api.http.exchange import (
    ClientGone,
    Exchange,
    HttpConnection,
    HttpRequest,
    ResponseTruncated,
    response_head,
)
from swarmlet.runtime.pacing import RoundGate

_log: Final = structlog.get_logger("swarmlet.api")

HttpHandler = Callable[[Exchange], Awaitable[None]]

#: Seconds between two lines of the log on refused connections.
_REFUSAL_LOG_INTERVAL: Final = 30.0

#: What accept(2) says when descriptors or memory run out, and seconds until the next try.
_RESOURCE_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_ACCEPT_RETRY_DELAY: Final = 0.1

#: Requests that go on in one round of a busy event loop.
_REQUESTS_PER_ROUND: Final = 8

_JSON: Final = (b"content-type", b"application/json")


class HttpLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Bounds on what clients can make the daemon do."""

    #: All headers of a request. ``docker build`` sends all stored credentials in one, some 2 KiB
    #: each; Go's servers allow 1 MiB, nginx 32 KiB.
    header_bytes: int = 256 * 1024
    #: Connections at once; see :meth:`for_descriptor_limit`.
    connections: int = 256
    #: From a request's first byte to the end of its headers: local clients need a millisecond, a
    #: client on a machine that swaps may need seconds.
    header_seconds: float = 10.0
    #: Between requests. Clients keep connections in pools and make new ones for the asking.
    idle_seconds: float = 120.0
    #: For a client to read an answer that is ready. Paused clients (^Z) must not hold memory.
    send_seconds: float = 30.0
    #: Between two pieces of a body. A pipe into ``docker load`` may pause; one that stands still
    #: for so long holds a connection here and one at the engine for nothing.
    silence_seconds: float = 600.0
    #: Unread rest of a body that is skipped to keep a connection usable; Go's server skips 256 KiB.
    leftover_bytes: int = 256 * 1024
    #: For that rest to arrive, and for the last bytes of a connection to be taken.
    linger_seconds: float = 1.0
    #: From cancellation to the cut of what still runs. Writes end within 2 s (no quorum), streams
    #: never do; systemd would kill after 90 s.
    drain_seconds: float = 5.0

    @classmethod
    def for_descriptor_limit(cls, descriptors: int) -> "HttpLimits":
        """For a process with so many descriptors.

        A proxied connection takes two, and half of all are for Raft, agents and the engine. More
        than 4096 clients of one machine are a loop that forgot to close.
        """
        return cls(connections=min(max(descriptors // 4, 64), 4096))


class HttpStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """Counters of a server."""

    connections: int
    idle: int
    accepted: int
    refused: int
    requests: int
    bad_requests: int
    broken_handlers: int
    broken_connections: int
    clients_gone: int


class _Counters:
    """What :class:`HttpStatistics` shows."""

    def __init__(self) -> None:
        self.accepted = self.refused = self.requests = 0
        self.bad_requests = self.clients_gone = 0
        self.broken_handlers = self.broken_connections = 0


class HttpServer:
    """Serves one handler on any number of streams."""

    def __init__(self, handler: HttpHandler, *, limits: HttpLimits | None = None) -> None:
        self._handler = handler
        self._limits = limits or HttpLimits()
        self._count = _Counters()
        self._open = 0
        self._idle: set[trio.CancelScope] = set()
        self._draining = trio.Event()
        self._refusals_logged_at = float("-inf")
        #: Requests pass it when they arrive. Handlers use it where many of them wake together.
        self.gate = RoundGate(_REQUESTS_PER_ROUND)

    def statistics(self) -> HttpStatistics:
        """A snapshot of the counters."""
        return HttpStatistics(connections=self._open, idle=len(self._idle), **vars(self._count))

    async def serve(
        self,
        listener: trio.abc.Listener[trio.SocketStream],
        connection: Callable[[trio.SocketStream], Awaitable[None]] | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept connections until cancelled; then drain. Closes the listener.

        ``connection`` serves one and closes it, by way of :meth:`serve_stream`, which does it alone
        unless given.
        """
        async with trio.open_nursery() as nursery:
            connections = await nursery.start(self._connections)
            try:
                task_status.started()
                async with listener:
                    await self._accept(listener, connection or self.serve_stream, connections)
            finally:
                self._drain()

    async def _accept(
        self,
        listener: trio.abc.Listener[trio.SocketStream],
        connection: Callable[[trio.SocketStream], Awaitable[None]],
        connections: trio.Nursery,
    ) -> NoReturn:
        """Start a task for each connection.

        :func:`trio.serve_listeners` does so too, but closes each one again by force, which costs a
        tenth of what a small request does.
        """
        warned = False
        while True:
            try:
                stream = await listener.accept()
            except OSError as exc:
                if exc.errno not in _RESOURCE_ERRORS:
                    raise
                if not warned:  # once, however long it lasts: a full log helps nobody
                    _log.error("accept-failed", reason=exc.strerror)
                warned = True
                await trio.sleep(_ACCEPT_RETRY_DELAY)
            else:
                warned = False
                connections.start_soon(connection, stream)

    def _drain(self) -> None:
        self._draining.set()
        for scope in self._idle:
            scope.cancel()

    async def _connections(self, *, task_status: trio.TaskStatus[trio.Nursery]) -> None:
        """Hold the connections' tasks: shielded, so that they outlive the accept loop."""
        with trio.CancelScope(shield=True) as shield:
            async with trio.open_nursery() as nursery:
                task_status.started(nursery)
                await self._draining.wait()
                shield.deadline = trio.current_time() + self._limits.drain_seconds

    async def serve_stream(self, stream: trio.abc.HalfCloseableStream) -> None:
        """Serve one connection to its end, and close it."""
        self._count.accepted += 1
        self._open += 1
        wire = HttpConnection(stream, header_bytes=self._limits.header_bytes)
        try:
            if self._open > self._limits.connections:
                await self._refuse(wire)
            else:
                await self._requests(wire)
        except ClientGone:
            self._count.clients_gone += 1
        except Exception as exc:  # noqa: BLE001 - raised, it would cancel all connections
            # Beyond its handler: a wire whose state forbids even the 500, or a bug in here.
            self._count.broken_connections += 1
            _log.error("connection-failed", exc_info=exc)
        finally:
            self._open -= 1
            # Bounded within: linger_seconds, and cancellation cuts it short.
            await self._close(wire)  # noqa: ASYNC102

    async def _refuse(self, wire: HttpConnection) -> None:
        """Say that there are too many connections, at once: waiting would cost a descriptor."""
        self._count.refused += 1
        now = trio.current_time()
        if now - self._refusals_logged_at >= _REFUSAL_LOG_INTERVAL:
            self._refusals_logged_at = now
            _log.warning("connections-refused", open=self._open, refused=self._count.refused)
        await self._reject(wire, 503, "too many connections to the swarmlet daemon")

    async def _requests(self, wire: HttpConnection) -> None:
        while True:
            request = await self._next_request(wire)
            if request is None or not await self._answer(wire, request):
                return
            wire.http.start_next_cycle()

    async def _next_request(self, wire: HttpConnection) -> HttpRequest | None:
        """Wait for a request's head; None when the connection is over."""
        if not wire.buffered and not await self._wait_first_byte(wire):
            return None
        await self.gate.wait()
        try:
            event = wire.ready_event()  # most heads come in one piece
            if event is h11.NEED_DATA:
                with trio.move_on_after(self._limits.header_seconds):
                    event = await wire.next_event()
            if event is not h11.NEED_DATA:
                return wire.begin(event) if isinstance(event, h11.Request) else None
            await self._reject(wire, 408, "the request's headers did not arrive in time")
        except h11.RemoteProtocolError as exc:
            await self._reject(wire, exc.error_status_hint, f"malformed request: {exc}")
        return None

    async def _wait_first_byte(self, wire: HttpConnection) -> bool:
        """Wait while the connection is idle; False when it ends, times out or the server drains."""
        if self._draining.is_set():
            return False
        with trio.move_on_after(self._limits.idle_seconds) as scope:
            self._idle.add(scope)
            try:
                return await wire.receive()
            finally:
                self._idle.discard(scope)
        return False

    async def _reject(self, wire: HttpConnection, status: int, message: str) -> None:
        """Answer what cannot be handed to the handler; the connection ends after it."""
        self._count.bad_requests += 1
        if wire.http.our_state not in {h11.IDLE, h11.SEND_RESPONSE}:
            return
        body = msgspec.json.encode({"message": message})
        headers = [_JSON, (b"connection", b"close"), (b"content-length", b"%d" % len(body))]
        with trio.move_on_after(self._limits.linger_seconds):
            await wire.send(
                response_head(status, headers),
                h11.Data(data=body),
                h11.EndOfMessage(),
            )

    async def _answer(self, wire: HttpConnection, request: HttpRequest) -> bool:
        """Run the handler; whether the connection can take another request."""
        self._count.requests += 1
        number = self._count.requests
        exchange = Exchange(
            wire,
            request,
            send_seconds=self._limits.send_seconds,
            silence_seconds=self._limits.silence_seconds,
            draining=self._draining,
        )
        try:
            request.require_unambiguous_length()
            await self._handler(exchange)
        except ClientGone:
            raise
        except ResponseTruncated as exc:
            _log.warning("response-truncated", request=number, reason=str(exc))
            return False
        except h11.RemoteProtocolError as exc:
            self._count.bad_requests += 1
            await self._end_with(exchange, exc.error_status_hint, f"malformed request: {exc}")
            return False
        except Exception as exc:  # noqa: BLE001 - isolation of handlers
            await self._handle_crash(exchange, number, exc)
            return False
        if wire.hijacked or self._draining.is_set():
            return False
        return await self._reusable(wire)

    async def _handle_crash(self, exchange: Exchange, number: int, exc: Exception) -> None:
        """A handler failed: log it, tell the client which log line is its own, go on serving."""
        self._count.broken_handlers += 1
        request = exchange.request
        _log.error(
            "handler-failed",
            request=number,
            method=request.method,
            target=request.target.decode("latin-1"),
            exc_info=exc,
        )
        text = f"internal error in request {number}; the daemon's log says more"
        await self._end_with(exchange, 500, text)

    async def _end_with(self, exchange: Exchange, status: int, message: str) -> None:
        """Answer, if nothing was yet, and end the connection."""
        if not exchange.started:
            exchange.closing = True
            await exchange.respond(status, [_JSON], msgspec.json.encode({"message": message}))

    async def _reusable(self, wire: HttpConnection) -> bool:
        """Whether another request may follow; what is left of this one's body is skipped first.

        That is done for a client that closes, too: one that still sends must not be cut off before
        it reads why it was refused.
        """
        if wire.http.our_state not in {h11.DONE, h11.MUST_CLOSE}:
            return False
        if wire.http.they_are_waiting_for_100_continue:
            return False
        if wire.http.their_state is h11.SEND_BODY:
            await self._skip_rest(wire)
        return wire.http.our_state is h11.DONE and wire.http.their_state is h11.DONE

    async def _skip_rest(self, wire: HttpConnection) -> None:
        """Take the rest of a body, if it is little."""
        skipped = 0
        with trio.move_on_after(self._limits.linger_seconds):
            while wire.http.their_state is h11.SEND_BODY and skipped < self._limits.leftover_bytes:
                event = await self._body_event(wire)
                skipped += len(event.data) if isinstance(event, h11.Data) else 0

    async def _body_event(self, wire: HttpConnection) -> object:
        try:
            return await wire.next_event()
        except h11.RemoteProtocolError:  # the body was malformed, and is of no interest any more
            return None

    async def _close(self, wire: HttpConnection) -> None:
        """Let the last bytes be read before the connection goes: a reset would lose them.

        Cut short or broken, it is closed all the same (trio.abc.AsyncResource).
        """
        with trio.move_on_after(self._limits.linger_seconds, shield=True):
            with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await wire.stream.aclose()
