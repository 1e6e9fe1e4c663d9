"""One HTTP request and its response, as handlers see them."""

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Final

import h11
import trio

from swarmlet.engine.connection import CHUNK, PushbackStream, RawHeaders
from swarmlet.errors import InvalidInput

#: Bytes of pipelined requests that are buffered during a response; more are not read yet.
_PIPELINED_BYTES: Final = 65_536

#: The most lines in a request's head. Clients send about ten; h11 parses all at once, which takes
#: half a second if the head is filled with tiny lines.
_HEAD_LINES: Final = 1000

#: Headers that announce a body.
_FRAMING: Final = frozenset({b"content-length", b"transfer-encoding"})

#: Statuses that never have a body (RFC 9110, 8.6 and 15.4.5).
_BODILESS: Final = frozenset({204, 304})

#: Reason phrases are optional, but scripts search for "200 OK".
_REASONS: Final = {status.value: status.phrase.encode() for status in HTTPStatus}

_BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


class ClientGone(Exception):
    """The client closed its connection or stopped reading, so no response can be sent."""


class ResponseTruncated(Exception):
    """A response broke off because of the engine or the client; the connection must be closed."""


class RequestTooLarge(InvalidInput):
    code, http_status = "too-large", 413


class RequestTooSlow(InvalidInput):
    code, http_status = "too-slow", 408


@contextmanager
def client_errors() -> Iterator[None]:
    """Turn the errors of a broken client connection into ClientGone."""
    try:
        yield
    except _BROKEN as exc:
        raise ClientGone from exc


class HttpConnection:
    def __init__(self, stream: trio.abc.HalfCloseableStream, *, header_bytes: int) -> None:
        self.stream = stream
        self.http = h11.Connection(h11.SERVER, max_incomplete_event_size=header_bytes)
        self.hijacked = False
        self.is_from_script = False

    async def receive(self) -> bool:
        """Wait for the client's next bytes, and buffer them. Returns False at EOF."""
        if self.http.they_are_waiting_for_100_continue:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))
        with client_errors():
            data = bytes(await self.stream.receive_some(CHUNK))
        self.http.receive_data(data)
        return bool(data)

    async def next_event(self, deadline: float = math.inf) -> h11.Event | type[h11.PAUSED]:
        """Wait for the next h11 event of the request.

        Raises h11.RemoteProtocolError, or trio.TooSlowError if its bytes miss the deadline.
        """
        while True:
            if self.http.their_state is h11.IDLE:
                self._count_lines()
            if (event := self.http.next_event()) is not h11.NEED_DATA:
                return event  # type: ignore[return-value]  # the other sentinel was handled
            # A timer only for the wait: most requests arrive in one piece, and need none.
            with trio.fail_at(deadline):
                await self.receive()

    def begin(self, head: h11.Request) -> "HttpRequest":
        """Build a request from its head, and consume its end if it has no body."""
        request = HttpRequest(head)
        if not request.has_body:
            self.http.next_event()
        return request

    def _count_lines(self) -> None:
        head, _, _ = self.buffered.partition(b"\r\n\r\n")
        if head.count(b"\n") > _HEAD_LINES:
            raise h11.RemoteProtocolError("too many headers", error_status_hint=431)

    async def send(self, *events: h11.Event) -> None:
        """Send h11 events of the response in one write."""
        if data := b"".join(part for event in events if (part := self.http.send(event))):
            with client_errors():
                await self.stream.send_all(data)

    @property
    def buffered(self) -> bytes:
        """The bytes that were received but not parsed yet."""
        return bytes(self.http.trailing_data[0])

    async def aclose(self, seconds: float) -> None:
        """Close the stream. TLS may wait for the client, for at most ``seconds``."""
        with trio.move_on_after(seconds, shield=True):
            with suppress(*_BROKEN):
                await self.stream.aclose()


class HttpRequest:
    """The head of a request. Header names are in lower case."""

    def __init__(self, event: h11.Request) -> None:
        self.method = event.method.decode("ascii")
        self.target = event.target
        self.headers: RawHeaders = list(event.headers)

    @property
    def has_body(self) -> bool:
        """Whether the headers announce a body that may be non-empty."""
        return any(name in _FRAMING and value != b"0" for name, value in self.headers)

    def require_unambiguous_length(self) -> None:
        """Raise h11.RemoteProtocolError if both Content-Length and Transfer-Encoding are set.

        The engine might use the other header, and read a part of the body as a new request.
        """
        if {name for name, _ in self.headers} >= _FRAMING:
            raise h11.RemoteProtocolError("both Content-Length and Transfer-Encoding")

    def header(self, name: bytes) -> str:
        """The value of a header (named in lower case), "" when absent."""
        return next((v.decode("latin-1") for k, v in self.headers if k == name), "")

    @property
    def upgrade(self) -> str:
        """The protocol that the client asks to switch to, or ""."""
        words = self.header(b"connection").lower().replace(",", " ").split()
        return self.header(b"upgrade") if "upgrade" in words else ""


def response_head(status: int, headers: RawHeaders) -> h11.Response:
    return h11.Response(status_code=status, headers=headers, reason=_REASONS.get(status, b""))


class Exchange:
    """An HTTP request with its body, and the methods to respond to it.

    Either one :meth:`respond`; or :meth:`start`, any number of :meth:`send`, :meth:`end`; or
    :meth:`hijack`, after which the connection belongs to the handler.
    """

    def __init__(
        self,
        connection: HttpConnection,
        request: HttpRequest,
        *,
        send_seconds: float,
        silence_seconds: float,
        draining: trio.Event,
    ) -> None:
        self.request = request
        self.started = False
        #: Whether the response is a stream, or the handler has taken the connection.
        self.is_streaming = False
        #: The status of the response once it has started, and the latest chunk of its body.
        self.status = 0
        self.last_chunk = b""
        self.closing = False
        #: Whether it is for one of swarmlet's own routes, and not for one of Docker's.
        self.is_own_route = False
        #: Headers that the response gets, whatever it is.
        self.extra_headers: RawHeaders = []
        self._draining = draining
        self._connection = connection
        self._send_seconds = send_seconds
        self._silence_seconds = silence_seconds
        self.buffered_body: bytes | None = None

    @property
    def connection(self) -> trio.abc.HalfCloseableStream:
        """The client's stream, from which a handler can identify the client."""
        return self._connection.stream

    async def receive_body(self) -> bytes:
        """The next chunk of the request's body, b"" at its end. Raises RequestTooSlow."""
        if self._connection.http.their_state is not h11.SEND_BODY:
            return b""
        await trio.lowlevel.checkpoint()  # many chunks may be buffered
        with suppress(trio.TooSlowError):
            event = await self._connection.next_event(trio.current_time() + self._silence_seconds)
            return bytes(event.data) if isinstance(event, h11.Data) else b""
        raise RequestTooSlow(
            f"no part of the request's body arrived for {self._silence_seconds:g} s"
        )

    @property
    def is_from_script(self) -> bool:
        """Whether the connection comes from ``swarmlet as-docker``. That gives it no rights."""
        return self._connection.is_from_script

    def mark_as_script(self) -> None:
        self._connection.is_from_script = True

    async def read_body(self, *, limit: int, seconds: float) -> bytes:
        """Read the whole body, and cache it. Raises RequestTooLarge or RequestTooSlow."""
        if self.buffered_body is not None:
            return self.buffered_body
        deadline = trio.current_time() + seconds
        with suppress(trio.TooSlowError):
            self.buffered_body = await self._receive_whole_body(limit, deadline)
            return self.buffered_body
        raise RequestTooSlow(f"the request's body did not arrive within {seconds:g} s")

    async def _receive_whole_body(self, limit: int, deadline: float) -> bytes:
        body = bytearray()
        while self._connection.http.their_state is h11.SEND_BODY:
            event = await self._connection.next_event(deadline)
            if not isinstance(event, h11.Data):
                break
            if body:  # many chunks may be buffered; a usual body has one, and need not wait
                await trio.lowlevel.checkpoint()
            body += event.data
            if len(body) > limit:
                raise RequestTooLarge(f"the request's body is longer than {limit} bytes")
        return bytes(body)

    async def respond(self, status: int, headers: RawHeaders, body: bytes = b"") -> None:
        """Send a complete response. A client that does not read it in time is dropped."""
        self.last_chunk = body
        payload = b"" if self.request.method == "HEAD" else body
        length = [] if status in _BODILESS else [(b"content-length", b"%d" % len(body))]
        events: list[h11.Event] = [self._head(status, [*headers, *length])]
        events += [h11.Data(data=payload)] if payload else []
        with trio.move_on_after(self._send_seconds):
            await self._connection.send(*events, h11.EndOfMessage())
            return
        raise ClientGone

    async def send_informational(self, status: int, headers: RawHeaders) -> None:
        await self._connection.send(h11.InformationalResponse(status_code=status, headers=headers))

    async def start(self, status: int, headers: RawHeaders) -> None:
        self.is_streaming = True
        await self._connection.send(self._head(status, headers))

    async def send(self, data: bytes) -> None:
        self.last_chunk = data
        await self._connection.send(h11.Data(data=data))

    async def send_promptly(self, data: bytes) -> None:
        """Send a chunk with a timeout, for a streamed response that holds much memory.

        Raises ResponseTruncated for a stalled reader.
        """
        with trio.move_on_after(self._send_seconds):
            if data:  # an empty chunk would end the response
                await self.send(data)
            return
        raise ResponseTruncated(f"the client did not read for {self._send_seconds:g} s")

    async def end(self, trailers: Iterable[tuple[bytes, bytes]] = ()) -> None:
        await self._connection.send(h11.EndOfMessage(headers=list(trailers)))

    async def hijack(self, status: int, headers: RawHeaders) -> PushbackStream:
        """Send a response head, then hand over the raw connection, as for attach and exec.

        Use 101 only if the client asked to upgrade. The request's body must have been read.
        """
        self.started, self.status = True, status
        self.is_streaming = self._connection.hijacked = True
        first = self._connection.buffered
        headers = [*headers, *self.extra_headers]
        if status == 101:
            head = self._connection.http.send(
                h11.InformationalResponse(status_code=101, headers=headers, reason=b"UPGRADED")
            )
        else:  # bypass h11, which would frame the body
            lines = [b"HTTP/1.1 %d OK" % status, *(b"%s: %s" % pair for pair in headers)]
            head = b"\r\n".join([*lines, b"", b""])
        with client_errors():
            await self._connection.stream.send_all(head or b"")
        return PushbackStream(self._connection.stream, first)

    async def wait_disconnected(self) -> None:
        """Return when the client has closed its end. The request's body must have been read.

        Pipelined requests are buffered meanwhile; beyond a limit, reading stops.
        """
        while await self._connection.receive():
            if len(self._connection.buffered) > _PIPELINED_BYTES:
                await trio.sleep_forever()

    async def watch_client(self) -> None:
        """Raise ClientGone when the client disconnects. Runs beside a streamed response."""
        while await self.receive_body():
            pass
        await self.wait_disconnected()
        raise ClientGone

    def _head(self, status: int, headers: RawHeaders) -> h11.Response:
        self.started, self.status = True, status
        headers = [*headers, *self.extra_headers]
        if self.closing or self._draining.is_set():
            headers = [*headers, (b"connection", b"close")]
        return response_head(status, headers)
