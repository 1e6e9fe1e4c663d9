"""HTTP/1.1 server on trio and h11 (docs/design/api.md).

Each connection has one task. A handler gets an :class:`Exchange`; an error in the handler or in its
response ends only that connection. Cancelling :meth:`HttpServer.serve` drains the server: it
accepts no new connections or requests, and running requests get a deadline.
"""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn

import h11
import msgspec
import trio

from swarmlet.api.http.exchange import (
    ClientGone,
    Exchange,
    HttpConnection,
    HttpRequest,
    ResponseTruncated,
    response_head,
)
from swarmlet.runtime import log
from swarmlet.runtime.pacing import RoundGate

HttpHandler = Callable[[Exchange], Awaitable[None]]

#: Seconds between log entries about refused connections.
_REFUSAL_LOG_INTERVAL: Final = 30.0

#: The errors of accept(2) when descriptors or memory run out, and seconds until the retry.
_RESOURCE_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_ACCEPT_RETRY_DELAY: Final = 0.1

#: Requests that may start in one iteration of a busy event loop.
_REQUESTS_PER_ROUND: Final = 8

_JSON: Final = (b"content-type", b"application/json")


class HttpLimits(msgspec.Struct, frozen=True, kw_only=True):
    #: All headers of a request. ``docker build`` sends all stored credentials in one, some 2 KiB
    #: each; Go's servers allow 1 MiB, nginx 32 KiB.
    header_bytes: int = 256 * 1024
    #: Connections at once; see :meth:`for_descriptor_limit`.
    connections: int = 256
    #: From a request's first byte to the end of its headers: local clients need a millisecond, a
    #: client on a machine that swaps may need seconds.
    header_seconds: float = 10.0
    #: Idle time between requests. Clients pool connections, and reconnect when needed.
    idle_seconds: float = 120.0
    #: For a client to read an answer that is ready. Paused clients (^Z) must not hold memory.
    send_seconds: float = 30.0
    #: Between two chunks of a body. A pipe into ``docker load`` may pause, but a stalled one holds
    #: a connection here and another at the engine.
    silence_seconds: float = 600.0
    #: Unread rest of a body that is skipped to keep a connection usable; Go's server skips 256 KiB.
    leftover_bytes: int = 256 * 1024
    #: For that rest to arrive, and for the client to read the last bytes of a connection.
    linger_seconds: float = 1.0
    #: From cancellation until running requests are cut. Writes end within 2 s (no quorum), streams
    #: never do; systemd would kill the daemon after 90 s.
    drain_seconds: float = 5.0

    @classmethod
    def for_descriptor_limit(cls, descriptors: int) -> "HttpLimits":
        """The limits for a process that may open this many file descriptors.

        A proxied connection takes two, and half of all are reserved for Raft, agents and the
        engine. More than 4096 connections to one machine indicate a leak.
        """
        return cls(connections=min(max(descriptors // 4, 64), 4096))


class HttpStatistics(msgspec.Struct):
    """An HTTP server's counters: ``connections`` are those that are open, ``failures`` its bugs."""

    connections: int = 0
    refused: int = 0
    requests: int = 0
    failures: int = 0
    clients_gone: int = 0


class HttpServer:
    """An HTTP/1.1 server that passes the requests of all its connections to one handler."""

    def __init__(self, handler: HttpHandler, *, limits: HttpLimits | None = None) -> None:
        self._handler = handler
        self._limits = limits or HttpLimits()
        self.statistics = HttpStatistics()
        self._idle: set[trio.CancelScope] = set()
        self._draining = trio.Event()
        self._refusals_logged_at = float("-inf")
        #: Limits how many requests start, or wake together, in one iteration of the event loop.
        self.gate = RoundGate(_REQUESTS_PER_ROUND)

    async def serve(
        self,
        listener: trio.abc.Listener[trio.SocketStream],
        connection: Callable[[trio.SocketStream], Awaitable[None]] | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept connections until cancelled; then drain. Closes the listener.

        ``connection`` serves and closes each accepted stream. It defaults to :meth:`serve_stream`,
        which a replacement must call.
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
        """Start a task for each connection, and wait out a lack of descriptors or memory."""
        warned = False
        while True:
            try:
                stream = await listener.accept()
            except OSError as exc:
                if exc.errno not in _RESOURCE_ERRORS:
                    raise
                if not warned:  # once per outage, so as not to fill the log
                    log.error("accept-failed", reason=exc.strerror)  # noqa: TRY400 - no bug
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
        """Run the nursery of the connections, shielded so that they outlive the accept loop."""
        with trio.CancelScope(shield=True) as shield:
            async with trio.open_nursery() as nursery:
                task_status.started(nursery)
                await self._draining.wait()
                shield.deadline = trio.current_time() + self._limits.drain_seconds

    async def serve_stream(self, stream: trio.abc.HalfCloseableStream) -> None:
        """Serve one connection to its end, and close it."""
        self.statistics.connections += 1
        connection = HttpConnection(stream, header_bytes=self._limits.header_bytes)
        try:
            if self.statistics.connections > self._limits.connections:
                await self._refuse(connection)
            else:
                await self._requests(connection)
        except ClientGone:
            self.statistics.clients_gone += 1
        except Exception:
            # Outside the handler: the connection's state forbids even a 500, or this is a bug.
            self.statistics.failures += 1
            log.exception("connection-failed")
        finally:
            self.statistics.connections -= 1
            # Bounded within: linger_seconds, and cancellation cuts it short.
            await connection.aclose(self._limits.linger_seconds)  # noqa: ASYNC102

    async def _refuse(self, connection: HttpConnection) -> None:
        """Respond with 503 to a connection over the limit; queueing would cost a descriptor."""
        self.statistics.refused += 1
        now = trio.current_time()
        if now - self._refusals_logged_at >= _REFUSAL_LOG_INTERVAL:
            self._refusals_logged_at = now
            log.warning(
                "connections-refused",
                open=self.statistics.connections,
                refused=self.statistics.refused,
            )
        await self._reject(connection, 503, "too many connections to the swarmlet daemon")

    async def _requests(self, connection: HttpConnection) -> None:
        while True:
            request = await self._next_request(connection)
            if request is None or not await self._handle_request(connection, request):
                return
            connection.http.start_next_cycle()
            if connection.buffered:  # pipelined requests must not hold the event loop
                await trio.lowlevel.checkpoint()

    async def _next_request(self, connection: HttpConnection) -> HttpRequest | None:
        """Wait for a request's head; None when the connection is over."""
        if not connection.buffered and not await self._wait_first_byte(connection):
            return None
        await self.gate.wait()
        try:
            event = await connection.next_event(trio.current_time() + self._limits.header_seconds)
            return connection.begin(event) if isinstance(event, h11.Request) else None
        except trio.TooSlowError:
            await self._reject(connection, 408, "the request's headers did not arrive in time")
        except h11.RemoteProtocolError as exc:
            await self._reject(connection, exc.error_status_hint, f"malformed request: {exc}")
        return None

    async def _wait_first_byte(self, connection: HttpConnection) -> bool:
        """Wait while the connection is idle; False when it ends, times out or the server drains."""
        if self._draining.is_set():
            return False
        with trio.move_on_after(self._limits.idle_seconds) as scope:
            self._idle.add(scope)
            try:
                return await connection.receive()
            finally:
                self._idle.discard(scope)
        return False

    async def _reject(self, connection: HttpConnection, status: int, message: str) -> None:
        """Send an error for a request that cannot reach the handler; the connection then ends."""
        if connection.http.our_state not in {h11.IDLE, h11.SEND_RESPONSE}:
            return
        body = msgspec.json.encode({"message": message})
        headers = [_JSON, (b"connection", b"close"), (b"content-length", b"%d" % len(body))]
        with trio.move_on_after(self._limits.linger_seconds):
            await connection.send(
                response_head(status, headers),
                h11.Data(data=body),
                h11.EndOfMessage(),
            )

    async def _handle_request(self, connection: HttpConnection, request: HttpRequest) -> bool:
        """Run the handler for a request. Returns whether the connection can be reused."""
        self.statistics.requests += 1
        number = self.statistics.requests
        exchange = Exchange(
            connection,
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
            log.warning("response-truncated", request=number, reason=str(exc))
            return False
        except h11.RemoteProtocolError as exc:
            await self._end_with(exchange, exc.error_status_hint, f"malformed request: {exc}")
            return False
        except Exception as exc:  # noqa: BLE001 - isolation of handlers
            await self._handle_crash(exchange, number, exc)
            return False
        if connection.hijacked or self._draining.is_set():
            return False
        return await self._reusable(connection)

    async def _handle_crash(self, exchange: Exchange, number: int, exc: Exception) -> None:
        """Log a handler's crash, and respond with 500 and the request's number in the log."""
        self.statistics.failures += 1
        request = exchange.request
        log.error(
            "handler-failed",
            request=number,
            method=request.method,
            target=request.target.decode("latin-1"),
            exc_info=exc,
        )
        text = f"internal error in request {number}; the daemon's log says more"
        await self._end_with(exchange, 500, text)

    async def _end_with(self, exchange: Exchange, status: int, message: str) -> None:
        """Send an error and close the connection, unless the response has already begun."""
        if not exchange.started:
            exchange.closing = True
            await exchange.respond(status, [_JSON], msgspec.json.encode({"message": message}))

    async def _reusable(self, connection: HttpConnection) -> bool:
        """Skip the rest of the request's body, and return whether another request may follow.

        The body is skipped even on a connection that will close, so that a client that is still
        sending can read why it was refused.
        """
        if connection.http.our_state not in {h11.DONE, h11.MUST_CLOSE}:
            return False
        if connection.http.they_are_waiting_for_100_continue:
            return False
        if connection.http.their_state is h11.SEND_BODY:
            await self._skip_rest(connection)
        return connection.http.our_state is h11.DONE and connection.http.their_state is h11.DONE

    async def _skip_rest(self, connection: HttpConnection) -> None:
        """Read and discard the rest of a request's body, up to a limit."""
        skipped, limit = 0, self._limits.leftover_bytes
        with trio.move_on_after(self._limits.linger_seconds), suppress(h11.RemoteProtocolError):
            while connection.http.their_state is h11.SEND_BODY and skipped < limit:
                event = await connection.next_event()
                skipped += len(event.data) if isinstance(event, h11.Data) else 0
