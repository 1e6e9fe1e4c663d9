"""The daemon's HTTP client for servers outside the cluster. Only the ACME library has its own.

Each request has its own connection. An HTTPS server needs a certificate of a trusted CA.
Every wait ends after :data:`IDLE_TIMEOUT`, every read has a limit, and every failure raises
ConnectionLost. A caller adds the timeout for its whole request.
"""

import base64
import ssl
import string
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import cache
from typing import Final
from urllib.parse import SplitResult, quote, unquote_to_bytes, urljoin, urlsplit
from urllib.request import getproxies, proxy_bypass_environment  # type: ignore[attr-defined]

import h11
import trio

from swarmlet import __version__
from swarmlet.rpc.channel import ConnectionLost, stream_errors
from swarmlet.rpc.tls_stream import TlsStream

#: Timeout in seconds for connecting, for the head of a response, and for each read of its body.
IDLE_TIMEOUT: Final = 20.0
MAX_REDIRECTS: Final = 10

_MAX_HEAD: Final = 64 << 10
_BATCH: Final = 256 << 10
_PORTS: Final = {"http": 80, "https": 443}
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_HEADERS: Final = {
    "User-Agent": f"swarmlet/{__version__}",
    "Accept-Encoding": "identity",
    "Connection": "close",
}

#: The only headers that follow a redirect to another server. Any other might be a credential.
_HARMLESS_HEADERS: Final = ("Accept", "Range")


def new_tls_context() -> ssl.SSLContext:
    """TLS settings that trust the system's CAs, and judge certificates as Docker and restic do."""
    context = ssl.create_default_context()
    # Python 3.13 would refuse a private CA that a plain ``openssl req -x509`` has made.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # A trusted certificate need not be a root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


_tls_context: Final = cache(new_tls_context)


def origin_of(url: str) -> str:
    """The scheme, host and port of a URL: whom a credential is meant for. Raises ValueError."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.hostname}:{parts.port or _PORTS.get(parts.scheme)}"


class Response:
    """The response to one request. The names in ``headers`` are in lower case."""

    def __init__(self, stream: trio.abc.Stream, peer: str) -> None:
        self.status = 0
        #: The URL that has answered, after any redirects.
        self.url = ""
        self.headers: dict[str, str] = {}
        #: Each ``WWW-Authenticate`` header. ``headers`` has only the first of a name.
        self.challenges: list[str] = []
        #: The part of the body that has arrived. Clear it to read a large body in pieces.
        self.body = bytearray()
        self._stream = stream
        self._peer = peer
        self._protocol = h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_HEAD)

    async def read_body(self, limit: int) -> bool:
        """Read to the body's end; return False as soon as ``body`` exceeds ``limit`` bytes."""
        with _errors(self._peer):
            while not isinstance(event := await self._next_event(), h11.EndOfMessage):
                if isinstance(event, h11.Data):
                    self.body += event.data
                    if len(self.body) > limit:
                        return False
        return True

    async def exchange(
        self, method: str, target: str, headers: dict[str, str], body: bytes
    ) -> None:
        """Send the request, and read the head. :func:`request` does this."""
        length = [("Content-Length", str(len(body)))] if body else []
        head = h11.Request(method=method, target=target, headers=[*headers.items(), *length])
        with trio.fail_after(IDLE_TIMEOUT):
            await self._stream.send_all(self._protocol.send(head) + body)
            while not isinstance(event := await self._next_event(), h11.Response):
                pass
        self.status = event.status_code
        self.headers = {
            name.decode(): text.decode("latin-1") for name, text in reversed(event.headers)
        }
        self.challenges = [
            text.decode("latin-1") for name, text in event.headers if name == b"www-authenticate"
        ]

    async def _next_event(self) -> object:
        while (event := self._protocol.next_event()) is h11.NEED_DATA:
            with trio.fail_after(IDLE_TIMEOUT):
                data = bytearray(await self._stream.receive_some())
            if isinstance(self._stream, TlsStream):  # a turn of the loop per record is too slow
                with suppress(OSError):  # the next read fails too
                    while len(data) < _BATCH and (record := self._stream.receive_nowait()):
                        data += record
            self._protocol.receive_data(bytes(data))
        return event


@asynccontextmanager
async def request(  # noqa: PLR0913 - options by keyword
    method: str,
    url: str,
    *,
    peer: str,
    headers: Mapping[str, str] = {},
    authorize: Callable[[str], str] = lambda _url: "",
    body: bytes = b"",
    public: bool = False,
    tls: ssl.SSLContext | None = None,
    proxies: Mapping[str, str] = {},
) -> AsyncIterator[Response]:
    """Send a request, and yield the response after its head. Errors call the server ``peer``.

    Only a request for ``public`` data follows redirects and obeys ``HTTPS_PROXY``, ``HTTP_PROXY``
    and ``NO_PROXY``. Any other goes directly to the server that the user has named. ``tls``
    takes the place of the system's CAs, and ``proxies`` that of the three variables.

    Credentials in ``headers`` and ``body`` never follow a redirect to another server.
    ``authorize`` returns the ``Authorization`` header for each URL on the way, or "" for none.
    """
    for _ in range(MAX_REDIRECTS + 1):
        async with AsyncExitStack() as streams:
            with _errors(peer):
                proxy = proxy_for(url, proxies or getproxies()) if public else None
                stream, target, fields = await _connect(streams, urlsplit(url), peer, tls, proxy)
                response = Response(stream, peer)
                response.url = url
                if authorization := authorize(url):
                    fields["Authorization"] = authorization
                await response.exchange(method, target, {**fields, **headers}, body)
                location = response.headers.get("location", "")
                if is_redirected := public and response.status in _REDIRECTS and location:
                    url = urljoin(url, quote(location, string.punctuation, "latin-1"))
                is_other_server = origin_of(url) != origin_of(response.url)
            if not is_redirected:
                yield response
                return
        if is_other_server:
            if body:
                raise ConnectionLost(f"{peer} redirects to another server, which gets no login")
            headers = {name: text for name, text in headers.items() if name in _HARMLESS_HEADERS}
    raise ConnectionLost(f"{peer} redirects more than {MAX_REDIRECTS} times")


async def _connect(
    streams: AsyncExitStack,
    url: SplitResult,
    peer: str,
    tls: ssl.SSLContext | None,
    proxy: SplitResult | None,
) -> tuple[trio.abc.Stream, str, dict[str, str]]:
    """Return a stream for a request, with the target and the headers that suit its proxy."""
    if url.scheme not in _PORTS or not url.hostname:
        raise ConnectionLost(f"{peer} redirects to a URL that is not HTTP")
    authority = url.netloc.rpartition("@")[2]
    target = (url.path or "/") + (f"?{url.query}" if url.query else "")
    fields = {"Host": authority, **_HEADERS}
    server = proxy or url
    with trio.fail_after(IDLE_TIMEOUT):
        port = server.port or _PORTS.get(server.scheme, 80)
        socket = await trio.open_tcp_stream(server.hostname or "", port)
        await streams.enter_async_context(socket)
        if proxy and url.scheme == "https":
            server, end = url, authority if url.port else f"{authority}:443"
            tunnel = Response(socket, peer)
            await tunnel.exchange("CONNECT", end, {"Host": end, **_login(proxy)}, b"")
            if tunnel.status != 200:
                raise ConnectionLost(f"the proxy refuses to connect to {end}: HTTP {tunnel.status}")
        elif proxy:
            target, fields = f"http://{authority}{target}", fields | _login(proxy)
        if server.scheme != "https":
            return socket, target, fields
        if tls is None:
            tls = await trio.to_thread.run_sync(_tls_context)  # it reads all CAs
        stream = TlsStream(socket, tls, server_name=server.hostname)
        await streams.enter_async_context(stream)
        await stream.do_handshake()
    return stream, target, fields


def proxy_for(url: str, proxies: Mapping[str, str]) -> SplitResult | None:
    """The proxy for a URL, if any. The keys of ``proxies`` are ``http``, ``https`` and ``no``."""
    parts = urlsplit(url)
    proxy = proxies.get(parts.scheme)
    if not proxy or proxy_bypass_environment(parts.netloc, proxies):
        return None
    return urlsplit(proxy if "://" in proxy else f"{parts.scheme}://{proxy}")


def _login(proxy: SplitResult) -> dict[str, str]:
    login = base64.b64encode(unquote_to_bytes(f"{proxy.username}:{proxy.password}")).decode()
    return {"Proxy-Authorization": f"Basic {login}"} if proxy.password else {}


@contextmanager
def _errors(peer: str) -> Iterator[None]:
    try:
        with stream_errors(peer):
            yield
    except h11.ProtocolError as exc:
        raise ConnectionLost(f"{peer} sends no complete HTTP answer") from exc
    except ValueError as exc:
        raise ConnectionLost(f"{peer} has no valid host name") from exc
