"""Proxies all requests that are not about the swarm to an engine, unchanged.

Bodies are streamed both ways and never buffered, so a slow reader slows its writer. After an
upgrade (or a raw stream after a 200, for clients that did not ask for one), the two connections are
spliced until both sides have closed; each half-close is passed on.
"""

from typing import Final

import h11
import trio

from swarmlet.api.core.versions import NEWEST
from swarmlet.api.http.exchange import ClientGone, Exchange, RequestTooSlow, ResponseTruncated
from swarmlet.engine.connection import EngineConnection, RawHeaders
from swarmlet.engine.core.versions import format_version
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import EngineUnavailable
from swarmlet.runtime.splice import splice

#: Headers about one connection, not about the message; each side has its own.
_HOP_BY_HOP: Final = frozenset(
    {
        b"connection",
        b"expect",
        b"keep-alive",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"proxy-connection",
        b"te",
        b"trailer",
        b"upgrade",
    }
)


async def forward(
    exchange: Exchange, engine: EngineHttpClient, target: bytes, body: bytes | None = None
) -> None:
    """Forward one request and its response. ``body`` is the body if it was read already."""
    connection = await engine.open()
    try:
        await connection.send(_request_head(exchange, target))
        await _Relay(exchange, connection, body).run()
    finally:
        await connection.aclose()


def _request_head(exchange: Exchange, target: bytes) -> h11.Request:
    request = exchange.request
    headers = _end_to_end(request.headers)
    if request.upgrade:
        headers += [(b"Connection", b"Upgrade"), (b"Upgrade", request.upgrade.encode("latin-1"))]
    return h11.Request(method=request.method, target=target, headers=headers)


def _end_to_end(headers: RawHeaders) -> RawHeaders:
    """Drop the hop-by-hop headers. Framing headers stay: both sides frame the body alike."""
    return [(name, value) for name, value in headers if name not in _HOP_BY_HOP]


class _Relay:
    def __init__(
        self, exchange: Exchange, connection: EngineConnection, body: bytes | None
    ) -> None:
        self._exchange = exchange
        self._connection = connection
        self._body = body
        self._error: Exception | None = None
        self._uploader = trio.CancelScope()

    async def run(self) -> None:
        """Copy both directions at once: the engine may respond before it has the whole body."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._upload, nursery.cancel_scope)
            try:
                await self._download()
            except (
                ClientGone,
                EngineUnavailable,
                ResponseTruncated,
                h11.RemoteProtocolError,
            ) as exc:
                self._error = self._error or exc
            nursery.cancel_scope.cancel()
        if self._error is not None:
            raise self._error

    async def _upload(self, relay_scope: trio.CancelScope) -> None:
        """Send the request's body to the engine, then watch for the client's disconnect."""
        with self._uploader:
            try:
                await self._send_body()
                if not self._exchange.request.upgrade:  # after an upgrade, EOF only ends stdin
                    await self._exchange.wait_disconnected()
                    await self._on_client_eof(relay_scope)
            except EngineUnavailable:
                return  # it stopped reading the body; its response explains why
            except (ClientGone, RequestTooSlow, h11.RemoteProtocolError) as exc:
                self._error = exc
                relay_scope.cancel()

    async def _on_client_eof(self, relay_scope: trio.CancelScope) -> None:
        """Handle the client's EOF: abort a GET or HEAD, else pass the half-close to the engine.

        The client may still be reading, so the engine decides: it aborts ``docker wait``, for
        example, but completes ``docker stop``.
        """
        if self._exchange.request.method not in {"GET", "HEAD"}:
            await self._connection.send_eof()
            return
        self._error = ClientGone()
        relay_scope.cancel()

    async def _send_body(self) -> None:
        if self._body is not None:
            await self._connection.send(h11.Data(data=self._body))
        while chunk := await self._exchange.receive_body():
            await self._connection.send(h11.Data(data=chunk))
        await self._connection.send(h11.EndOfMessage())

    async def _download(self) -> None:
        while True:
            event = await self._connection.next_event()
            if isinstance(event, h11.Response):
                break
            if not isinstance(event, h11.InformationalResponse):
                raise EngineUnavailable("the Docker Engine sent no answer")
            if event.status_code == 101:
                return await self._join(101, self._upgrade_headers(event))
            if event.status_code > 101:
                await self._exchange.send_informational(
                    event.status_code, _end_to_end(list(event.headers))
                )
        headers = self._response_headers(event)
        if self._is_raw(event):
            return await self._join(event.status_code, headers)
        await self._exchange.start(event.status_code, headers)
        return await self._copy_response()

    async def _copy_response(self) -> None:
        try:
            while True:
                event = await self._connection.next_event()
                if isinstance(event, h11.Data) and self._exchange.request.method != "HEAD":
                    await self._exchange.send(bytes(event.data))
                elif isinstance(event, h11.EndOfMessage):
                    return await self._exchange.end(event.headers)
        except EngineUnavailable as exc:
            raise ResponseTruncated(str(exc)) from exc

    def _response_headers(self, event: h11.Response | h11.InformationalResponse) -> RawHeaders:
        forwarded = [pair for pair in _end_to_end(list(event.headers)) if pair[0] != b"api-version"]
        return [*forwarded, (b"api-version", format_version(NEWEST).encode())]

    def _upgrade_headers(self, event: h11.InformationalResponse) -> RawHeaders:
        protocol = next((v for k, v in event.headers if k == b"upgrade"), b"tcp")
        return [
            *self._response_headers(event),
            (b"Connection", b"Upgrade"),
            (b"Upgrade", protocol),
        ]

    def _is_raw(self, event: h11.Response) -> bool:
        """Whether a raw stream follows this response head (attach and exec without Upgrade)."""
        names = {name for name, _ in event.headers}
        framed = names & {b"content-length", b"transfer-encoding"}
        return self._exchange.request.method == "POST" and event.status_code == 200 and not framed

    async def _join(self, status: int, headers: RawHeaders) -> None:
        """Send the response head, then splice the client's connection to the engine's."""
        self._uploader.cancel()
        client = await self._exchange.hijack(status, headers)
        await splice(client, self._connection.raw())
