"""Calls the ordinary API inside the daemon, with the rights of a session.

So the page passes the same permissions, filters, policy and audit log as every other client.
"""

from collections.abc import Awaitable, Callable, Iterable
from types import SimpleNamespace
from typing import Any, Final, cast
from urllib.parse import quote, urlencode

import h11
import msgspec
import trio

from swarmlet.api.http.exchange import Exchange, HttpRequest, ResponseTruncated
from swarmlet.engine.connection import RawHeaders
from swarmlet.engine.core.lines import LineSplitter
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.model.access.roles import Caller
from swarmlet.model.api_routes import ApiQuery, Reply, Request, TypedRoute, read_reply
from swarmlet.model.json_types import Json

ApiHandler = Callable[[Exchange, Caller], Awaitable[None]]
ChunkReceiver = Callable[[bytes], Awaitable[None]]

#: Seconds for a whole response, and for the receiver of a stream to take one chunk.
TIMEOUT: Final = 30.0

#: The most bytes of a response, and of a stream's line.
MAX_BYTES: Final = 64 * 1024 * 1024


class ApiRefusal(SwarmletError):
    """An error response of the API. ``reason`` is the code of its error."""

    code = "api-refusal"

    def __init__(self, status: int, body: bytes) -> None:
        error = msgspec.json.decode(body)
        super().__init__(error["message"], advice=error.get("advice", ""))
        self.status = status
        self.reason = error.get("code", "")


class _LocalExchange(Exchange):
    """A request without a connection. The body of a successful response goes to a callback."""

    def __init__(self, method: str, target: str, body: bytes, receive: ChunkReceiver) -> None:
        headers = [("Host", "web"), ("User-Agent", "swarmlet-web")]
        super().__init__(
            # The auditor tells connections apart by their streams.
            cast("Any", SimpleNamespace(stream=self, is_from_script=False)),
            HttpRequest(h11.Request(method=method, target=target, headers=headers)),
            send_seconds=TIMEOUT,
            silence_seconds=TIMEOUT,
            draining=trio.Event(),
        )
        self.buffered_body = body
        self._receive = receive

    async def respond(self, status: int, headers: RawHeaders, body: bytes = b"") -> None:
        await self.start(status, headers)
        await self.send(body)

    async def start(self, status: int, headers: RawHeaders) -> None:
        self.started, self.status = True, status

    async def send(self, data: bytes) -> None:
        self.last_chunk = data
        await trio.lowlevel.checkpoint()
        if self.status < 400:
            await self._receive(data)

    async def end(self, trailers: Iterable[tuple[bytes, bytes]] = ()) -> None:
        del trailers

    async def receive_body(self) -> bytes:
        return b""

    async def wait_disconnected(self) -> None:
        await trio.sleep_forever()


def api_path(template: str, *names: str, **query: str) -> str:
    """Fill each ``{}`` of a path with one quoted segment, and add the non-empty parameters."""
    path = template.format(*(quote(name, safe="") for name in names))
    parameters = urlencode({key.replace("_", "-"): text for key, text in query.items() if text})
    return f"{path}?{parameters}" if parameters else path


class LocalApi:
    """The API as one caller sees it. All methods raise ApiRefusal or Unavailable."""

    def __init__(self, handler: ApiHandler, caller: Caller) -> None:
        self._handler = handler
        self.caller = caller

    async def _run(self, method: str, target: str, body: Json, receive: ChunkReceiver) -> None:
        data = b"" if body is None else msgspec.json.encode(body)
        exchange = _LocalExchange(method, target, data, receive)
        try:
            await self._handler(exchange, self.caller)
        except ResponseTruncated as error:
            raise Unavailable(str(error)) from error
        if exchange.status >= 400:
            raise ApiRefusal(exchange.status, exchange.last_chunk)

    async def read(self, method: str, target: str, body: Json = None) -> bytes:
        response = bytearray()

        async def collect(chunk: bytes) -> None:
            response.extend(chunk)
            if len(response) > MAX_BYTES:
                raise Unavailable("the answer is too large for the web page")

        with trio.move_on_after(TIMEOUT):
            await self._run(method, target, body, collect)
            return bytes(response)
        raise Unavailable(f"there was no answer within {TIMEOUT:g} s")

    async def call(self, method: str, target: str, body: Json = None) -> Json:
        """Send a request, and return its decoded response; None if that is empty."""
        return msgspec.json.decode(await self.read(method, target, body) or b"null")

    async def ask(
        self, route: TypedRoute[Request, Reply], request: Request, /, **segments: str
    ) -> Reply:
        """Send a request to a declared route, and return its reply."""
        body = None if isinstance(request, ApiQuery) else request
        answer = await self.call(route.method, route.target(request, **segments), body)
        return read_reply(answer, route.reply)

    async def follow(self, target: str, on_line: ChunkReceiver) -> None:
        """Pass each line of a streamed response to a callback, until the response ends."""
        lines = LineSplitter(MAX_BYTES)

        async def split(chunk: bytes) -> None:
            for line in lines.feed(chunk):
                await on_line(line)

        await self._run("GET", target, None, split)
