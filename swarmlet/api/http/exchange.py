"""One HTTP request and the answer to it, as handlers see them."""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Final

import h11
import trio

from swarmlet.engine.connection import CHUNK, PushbackStream, RawHeaders
from swarmlet.errors import InvalidInput

#: Bytes of further requests that are kept while one is answered; a client that sends more waits.
_PIPELINED_BYTES: Final = 65_536

#: Lines of a request's head. Clients send some ten; h11 reads them all at once, which takes it half
#: a second where they are as many as their bytes allow.
_HEAD_LINES: Final = 1000

#: Headers that announce a body.
_FRAMING: Final = frozenset({b"content-length", b"transfer-encoding"})

#: The request has ended, the answer is due, and nothing may follow it.
_LAST_ANSWER_DUE: Final = {h11.CLIENT: h11.MUST_CLOSE, h11.SERVER: h11.SEND_RESPONSE}

#: Headers that h11 would write as they are: printable, and not about framing.
_PLAIN_NAME: Final = re.compile(
    rb"(?!(?i:connection|content-length|transfer-encoding)$)[A-Za-z0-9-]+"
)
_PLAIN_VALUE: Final = re.compile(rb"[!-~]+(?: [!-~]+)*")

#: They have no body by definition (RFC 9110, 8.6 and 15.4.5).
_BODILESS: Final = frozenset({204, 304})

#: The words of a status line. Clients need none, but scripts look for "200 OK" in it.
_WORDS: Final = {status.value: status.phrase.encode() for status in HTTPStatus}


class ClientGone(Exception):
    """The client closed its connection, or does not read its answer: nobody is left to tell."""


class ResponseTruncated(Exception):
    """An answer ended in its middle, and not by our fault: its client must see that it is cut."""


class RequestTooLarge(InvalidInput):
    """The body is longer than its endpoint allows."""

    code, http_status = "too-large", 413


class RequestTooSlow(InvalidInput):
    """The rest of the request did not come in time."""

    code, http_status = "too-slow", 408


@contextmanager
def client_errors() -> Iterator[None]:
    """Map what a broken client connection raises."""
    try:
        yield
    except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
        raise ClientGone from exc


class HttpConnection:
    """A client's connection: h11's state and the stream below it."""

    def __init__(self, stream: trio.abc.HalfCloseableStream, *, header_bytes: int) -> None:
        self.stream = stream
        self.http = h11.Connection(h11.SERVER, max_incomplete_event_size=header_bytes)
        self.hijacked = False

    async def receive(self) -> bool:
        """Take what the client sends next; False at its end."""
        if self.http.they_are_waiting_for_100_continue:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))
        with client_errors():
            data = bytes(await self.stream.receive_some(CHUNK))
        self.http.receive_data(data)
        return bool(data)

    async def next_event(self) -> h11.Event | type[h11.PAUSED]:
        """The next part of the request. Raises h11.RemoteProtocolError."""
        while (event := self.ready_event()) is h11.NEED_DATA:
            await self.receive()
        return event  # type: ignore[return-value]  # the other sentinel was handled

    def ready_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
        """The next part of the request if it is here, or NEED_DATA. Raises as next_event."""
        if self.http.their_state is h11.IDLE:
            self._count_lines()
        return self.http.next_event()

    def begin(self, head: h11.Request) -> "HttpRequest":
        """A request whose head has come; one without a body has ended with it."""
        request = HttpRequest(head)
        if not request.has_body:
            self.http.next_event()
        return request

    def _count_lines(self) -> None:
        head, _, _ = self.buffered.partition(b"\r\n\r\n")
        if head.count(b"\n") > _HEAD_LINES:
            raise h11.RemoteProtocolError("too many headers", error_status_hint=431)

    async def send(self, *events: h11.Event) -> None:
        """Send parts of the answer, in one write."""
        data = b"".join(part for event in events if (part := self.http.send(event)))
        if data:
            await self.write(data)

    async def write(self, data: bytes) -> None:
        """Send bytes past h11."""
        with client_errors():
            await self.stream.send_all(data)

    @property
    def buffered(self) -> bytes:
        """What was received and not parsed yet."""
        return bytes(self.http.trailing_data[0])


class HttpRequest:
    """The head of a request. Header names are in lower case."""

    def __init__(self, event: h11.Request) -> None:
        self.method = event.method.decode("ascii")
        self.target = event.target
        self.headers: RawHeaders = list(event.headers)

    @property
    def has_body(self) -> bool:
        """Whether one is announced, and may have bytes."""
        return any(name in _FRAMING and value != b"0" for name, value in self.headers)

    def require_unambiguous_length(self) -> None:
        """Raise h11.RemoteProtocolError for a body whose length is told in two ways.

        An engine behind us may believe the other one, and take a part of it for the next request.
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
    """The head of an answer, for h11 to write."""
    return h11.Response(status_code=status, headers=headers, reason=_WORDS.get(status, b""))


def final_response_head(status: int, headers: RawHeaders, length: int) -> bytes:
    """What h11 writes before the last body of a connection; b"" for what it has to judge."""
    is_plain = all(_PLAIN_NAME.fullmatch(k) and _PLAIN_VALUE.fullmatch(v) for k, v in headers)
    if status in _BODILESS or not is_plain:
        return b""
    lines = b"".join([b"%s: %s\r\n" % header for header in headers])
    last_headers = b"content-length: %d\r\nConnection: close\r\n\r\n" % length
    return b"HTTP/1.1 %d %s\r\n%s%s" % (status, _WORDS.get(status, b""), lines, last_headers)


class Exchange:
    """A request with its body, and the ways to answer it.

    Either one :meth:`respond`; or :meth:`start`, any number of :meth:`send`, :meth:`end`; or
    :meth:`hijack`, after which the connection belongs to the handler.
    """

    def __init__(
        self,
        wire: HttpConnection,
        request: HttpRequest,
        *,
        send_seconds: float,
        silence_seconds: float,
        draining: trio.Event,
    ) -> None:
        self.request = request
        self.started = False
        self.closing = False
        self._draining = draining
        self._wire = wire
        self._send_seconds = send_seconds
        self._silence_seconds = silence_seconds
        self._buffered_body: bytes | None = None

    @property
    def connection(self) -> trio.abc.HalfCloseableStream:
        """What the request came through, for who wants to know from whom."""
        return self._wire.stream

    async def receive_body(self) -> bytes:
        """The next piece of the request's body, b"" at its end. Raises RequestTooSlow."""
        if self._wire.http.their_state is not h11.SEND_BODY:
            return b""
        with trio.move_on_after(self._silence_seconds):
            await trio.lowlevel.checkpoint()  # pieces may be many, and here already
            event = await self._wire.next_event()
            return bytes(event.data) if isinstance(event, h11.Data) else b""
        raise RequestTooSlow(
            f"no part of the request's body arrived for {self._silence_seconds:g} s"
        )

    async def read_body(self, *, limit: int, seconds: float) -> bytes:
        """The whole body; the same again when called again. Raises RequestTooLarge or -Slow."""
        if self._buffered_body is not None:
            return self._buffered_body
        body = bytearray()
        with trio.move_on_after(seconds):
            while self._wire.http.their_state is h11.SEND_BODY:
                event = await self._wire.next_event()
                if not isinstance(event, h11.Data):
                    break
                body += event.data
                if len(body) > limit:
                    raise RequestTooLarge(f"the request's body is longer than {limit} bytes")
                await trio.lowlevel.checkpoint()  # pieces may be many, and here already
            self._buffered_body = bytes(body)
            return self._buffered_body
        raise RequestTooSlow(f"the request's body did not arrive within {seconds:g} s")

    async def respond(self, status: int, headers: RawHeaders, body: bytes = b"") -> None:
        """Answer at once. A client that does not read its answer in time is dropped."""
        payload = b"" if self.request.method == "HEAD" else body
        with trio.move_on_after(self._send_seconds):
            # Where nothing follows on the connection, h11 has nothing to remember: it would take a
            # tenth of the time of a small request.
            if self._wire.http.states == _LAST_ANSWER_DUE and (
                head := final_response_head(status, headers, len(body))
            ):
                self.started = True
                await self._wire.write(head + payload)
                return
            length = [] if status in _BODILESS else [(b"content-length", b"%d" % len(body))]
            events: list[h11.Event] = [self._head(status, [*headers, *length])]
            events += [h11.Data(data=payload)] if payload else []
            await self._wire.send(*events, h11.EndOfMessage())
            return
        raise ClientGone

    async def send_informational(self, status: int, headers: RawHeaders) -> None:
        """Send an interim answer (1xx)."""
        await self._wire.send(h11.InformationalResponse(status_code=status, headers=headers))

    async def start(self, status: int, headers: RawHeaders) -> None:
        """Begin a streamed answer."""
        await self._wire.send(self._head(status, headers))

    async def send(self, data: bytes) -> None:
        """Send a piece of a streamed answer; waits for a slow reader."""
        await self._wire.send(h11.Data(data=data))

    async def send_promptly(self, data: bytes) -> None:
        """Send a piece of an answer that holds memory.

        Raises ResponseTruncated for a stalled reader.
        """
        with trio.move_on_after(self._send_seconds):
            if data:  # an empty chunk would end the answer
                await self.send(data)
            return
        raise ResponseTruncated(f"the client did not read for {self._send_seconds:g} s")

    async def end(self, trailers: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """End a streamed answer."""
        await self._wire.send(h11.EndOfMessage(headers=list(trailers)))

    async def hijack(self, status: int, headers: RawHeaders) -> PushbackStream:
        """Answer with 101 (only if the client asked to upgrade) or a raw stream after another head.

        The request's body must have been read. Returns the connection, from its next byte on.
        """
        self.started = True
        self._wire.hijacked = True
        first = self._wire.buffered
        if status == 101:
            head = self._wire.http.send(
                h11.InformationalResponse(status_code=101, headers=headers, reason=b"UPGRADED")
            )
        else:  # past h11, which would frame the body
            lines = [b"HTTP/1.1 %d OK" % status, *(b"%s: %s" % pair for pair in headers)]
            head = b"\r\n".join([*lines, b"", b""])
        with client_errors():
            await self._wire.stream.send_all(head or b"")
        return PushbackStream(self._wire.stream, first)

    async def wait_disconnected(self) -> None:
        """Return when the client has closed its end. The request's body must have been read.

        What it sends meanwhile is its next request and waits, as the client will past a bound.
        """
        while await self._wire.receive():
            if len(self._wire.buffered) > _PIPELINED_BYTES:
                await trio.sleep_forever()

    async def watch_client(self) -> None:
        """Raise ClientGone when the client leaves: beside a streamed answer that may be silent."""
        while await self.receive_body():
            pass
        await self.wait_disconnected()
        raise ClientGone

    def _head(self, status: int, headers: RawHeaders) -> h11.Response:
        self.started = True
        if self.closing or self._draining.is_set():
            headers = [*headers, (b"connection", b"close")]
        return response_head(status, headers)
