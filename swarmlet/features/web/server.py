"""The listener of the web page: its files, the login, and the calls of the page (docs/web.md).

It has only the routes below. No request of a browser is passed on to the API or to an engine.
"""

import ssl
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from importlib.resources import files
from typing import Final, NamedTuple, TypeVar

import msgspec
import trio

from swarmlet.api.backend import Backend
from swarmlet.api.handler import ApiResponse, check_staleness, error_response, require_cluster
from swarmlet.api.http.exchange import Exchange
from swarmlet.api.http.http1 import HttpLimits, HttpServer
from swarmlet.api.http.tls_acceptor import TlsAcceptor
from swarmlet.api.http.transports import HalfCloseableTlsStream
from swarmlet.api.server import unwrap_errors
from swarmlet.errors import InvalidInput, NotAllowed, NotFound, SwarmletError, Unavailable
from swarmlet.features.web import actions
from swarmlet.features.web.core import guards
from swarmlet.features.web.core.guards import is_known_host
from swarmlet.features.web.core.places import parse_place
from swarmlet.features.web.feeds import BoardFeeds
from swarmlet.features.web.local_api import ApiHandler, LocalApi
from swarmlet.features.web.logs import log_query, send_log_file
from swarmlet.features.web.rendering import PageRenderer
from swarmlet.features.web.tab import BrowserTab
from swarmlet.features.web.websocket import JsonSocket
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.api import web_sessions
from swarmlet.model.api.web_sessions import LoginRequest
from swarmlet.model.api_routes import Nothing
from swarmlet.model.https.certificates import DAY, THE_ISSUERS
from swarmlet.model.web import WebSession
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.security import api_certificates, tls, web
from swarmlet.security.dates import TOLERANCE
from swarmlet.security.https import host_certificates

T = TypeVar("T")

LIMITS: Final = HttpLimits(
    header_bytes=32 * 1024, connections=512, idle_seconds=30.0, drain_seconds=0.0
)

#: The most open tabs on one manager, and of one client.
MAX_TABS: Final = 128
MAX_TABS_OF_CLIENT: Final = 32

#: Seconds between two checks of an open tab's session.
SESSION_CHECK_INTERVAL: Final = 0.25

_BODY_BYTES: Final = 4096
_BODY_SECONDS: Final = 10.0

_FILES: Final = {
    "index.html": b"text/html; charset=utf-8",
    "app.js": b"text/javascript; charset=utf-8",
    "style.css": b"text/css; charset=utf-8",
    "icon.svg": b"image/svg+xml",
}


class LoginRequired(NotAllowed):
    code, http_status = "login-required", 401

    def __init__(self) -> None:
        super().__init__("you are not logged in", advice="swarmlet web prints a link")


class _Login(msgspec.Struct, frozen=True):
    code: str


class _Download(msgspec.Struct, frozen=True):
    address: str


class _Visitor(NamedTuple):
    session_id: str
    session: WebSession
    api: LocalApi


class WebServer:
    """Serves the page on one manager. ``hosts`` returns this machine's names."""

    def __init__(
        self,
        handler: ApiHandler,
        backend: Backend,
        nursery: trio.Nursery,
        *,
        hosts: Callable[[], Iterable[str]],
    ) -> None:
        self.http = HttpServer(self._handle, limits=LIMITS)
        self._handler = handler
        self._backend = backend
        self._certificates = WebCertificates(backend, hosts)
        self._feeds = BoardFeeds(nursery)
        self._renderer = PageRenderer()
        self.tls = TlsAcceptor(
            self._certificates.context,
            lambda stream: self.http.serve_stream(HalfCloseableTlsStream(stream)),
            max_pending=LIMITS.connections,
        )
        self._tabs = Counter[str]()
        folder = files("swarmlet.features.web") / "static"
        self._files = {
            name: ApiResponse((folder / name).read_bytes(), headers=[(b"Content-Type", kind)])
            for name, kind in _FILES.items()
        }
        self._calls = {
            "/api/session": self._confirm_session,
            "/api/logout": self._log_out,
            "/api/log": self._download_log,
            "/api/plan": self._plan_action,
            "/api/act": self._perform_action,
        }

    async def _handle(self, exchange: Exchange) -> None:
        try:
            with unwrap_errors():
                response = await self._route(exchange)
        except SwarmletError as error:
            response = error_response(error)
        if response is not None and not exchange.started:
            is_file = isinstance(response.body, bytes)
            kind = [] if is_file else [(b"Content-Type", b"application/json")]
            headers = [*guards.RESPONSE_HEADERS, *kind, *response.headers]
            await exchange.respond(response.status, headers, response.encode_body())

    async def _route(self, exchange: Exchange) -> ApiResponse | None:
        request = exchange.request
        host, path = request.header(b"host"), request.target.decode("latin-1").partition("?")[0]
        guards.require_known_host(host, self._certificates.hosts())
        if request.method in {"GET", "HEAD"} and not path.startswith("/api/"):
            return self._file(path)
        guards.require_same_origin(request.header(b"origin"), host)
        if (request.method, path) == ("GET", "/api/live"):
            await self._serve_tab(exchange)
            return None
        key = request.header(guards.KEY_HEADER)
        if not key:
            raise NotAllowed(f"the header {guards.KEY_HEADER.decode()} is missing")
        if (request.method, path) == ("POST", "/api/login"):
            return await self._log_in(exchange)
        if request.method != "POST" or path not in self._calls:
            raise NotFound("page not found")
        visitor = await self._identify(exchange)
        _require_key(visitor, key)
        return await self._calls[path](exchange, visitor)

    def _file(self, path: str) -> ApiResponse:
        """A static file, or the empty page, which has no data of the cluster."""
        if path.startswith("/static/") and path.removeprefix("/static/") in self._files:
            return self._files[path.removeprefix("/static/")]
        status = 404 if parse_place(path).view == "missing" else 200
        return msgspec.structs.replace(self._files["index.html"], status=status)

    # --- sessions -------------------------------------------------------------------------------

    def _cookie_name(self) -> str:
        return guards.cookie_name(require_cluster(self._backend).id)

    def _session(self, session_id: str) -> WebSession | None:
        return web.valid_session(self._backend.view(), session_id, self._backend.now())

    async def _identify(self, exchange: Exchange) -> _Visitor:
        """The session of a request's cookie. Raises LoginRequired, or Unavailable if in doubt."""
        cookie = guards.read_cookie(exchange.request.header(b"cookie"), self._cookie_name())
        ident = web.session_id_of(cookie)
        session = self._session(ident)
        if cookie and not (session and session.cookie_digest):  # this manager may lag
            doubt = await check_staleness(self._backend)
            if (session := self._session(ident)) is None and doubt:
                raise Unavailable(doubt.message)
        if session is None or not web.matches(cookie, session.cookie_digest):
            raise LoginRequired
        return _Visitor(ident, session, LocalApi(self._handler, session.caller(_address(exchange))))

    async def _log_in(self, exchange: Exchange) -> ApiResponse:
        """Exchange a link's code for a cookie and a key. The API decides, and records it."""
        code, address = (await _body(exchange, _Login)).code, _address(exchange)
        await self._backend.barrier()
        link = web.link_of(self._backend.view(), code, self._backend.now())
        stranger = Caller(name="a browser", role=ClientRole.VIEWER, stacks=("-",), address=address)
        ident = web.session_id_of(code) if link else "unknown"
        cookie, key = web.new_secret(ident), web.new_secret(ident)
        login = LoginRequest(
            code=code, cookie_digest=web.digest(cookie), key_digest=web.digest(key)
        )
        api = LocalApi(self._handler, link.caller(address) if link else stranger)
        await api.ask(web_sessions.LOG_IN, login, id=ident)
        return ApiResponse({"key": key}, headers=[guards.set_cookie(self._cookie_name(), cookie)])

    async def _confirm_session(self, _exchange: Exchange, _visitor: _Visitor) -> ApiResponse:
        """Succeed for a valid session: a browser does not show why a WebSocket was refused."""
        return ApiResponse({})

    async def _log_out(self, _exchange: Exchange, visitor: _Visitor) -> ApiResponse:
        await visitor.api.ask(web_sessions.END, Nothing(), id=visitor.session_id)
        return ApiResponse({}, headers=[guards.set_cookie(self._cookie_name(), "")])

    async def _action_request(self, exchange: Exchange, visitor: _Visitor) -> actions.ActionRequest:
        request = await _body(exchange, actions.ActionRequest)
        if self._session(visitor.session_id) is None:  # it has ended while the body arrived
            raise LoginRequired
        return request

    # --- actions and tabs -----------------------------------------------------------------------

    async def _plan_action(self, exchange: Exchange, visitor: _Visitor) -> ApiResponse:
        request = await self._action_request(exchange, visitor)
        with self._feeds.subscribe(visitor.api, Wakeup()) as feed:
            await feed.wait_loaded()
            plan = await actions.plan_action(visitor.api, feed.cluster, request)
        html = await self._renderer.render("dialog", plan=plan, cluster=feed.cluster)
        return ApiResponse({"html": html})

    async def _perform_action(self, exchange: Exchange, visitor: _Visitor) -> ApiResponse:
        request = await self._action_request(exchange, visitor)
        return ApiResponse({"lines": await actions.perform_action(visitor.api, request)})

    async def _download_log(self, exchange: Exchange, visitor: _Visitor) -> None:
        place = parse_place((await _body(exchange, _Download)).address)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_at_end, visitor.session_id, nursery.cancel_scope)
            await send_log_file(visitor.api, exchange, log_query(place, self._backend.now()))
            nursery.cancel_scope.cancel()

    async def _serve_tab(self, exchange: Exchange) -> None:
        """Serve a tab's WebSocket. Its first message is the key, since it can have no header."""
        visitor = await self._identify(exchange)
        socket = await JsonSocket.accept(exchange)
        key = ""
        with trio.move_on_after(_BODY_SECONDS):
            key = await socket.receive()
        _require_key(visitor, key)
        name = visitor.session.name
        if self._tabs.total() >= MAX_TABS or self._tabs[name] >= MAX_TABS_OF_CLIENT:
            await socket.send({"refusal": "Too many tabs are open. Close some of them."})
            return
        self._tabs[name] += 1
        try:
            async with trio.open_nursery() as nursery:
                changed = Wakeup()
                nursery.start_soon(self._cancel_at_end, visitor.session_id, nursery.cancel_scope)
                with self._feeds.subscribe(visitor.api, changed) as feed:
                    node_id = self._backend.local_state().node_id
                    tab = BrowserTab(socket, visitor.api, feed, self._renderer, node_id)
                    await tab.run(changed)
        finally:
            self._tabs -= Counter([name])

    async def _cancel_at_end(self, session_id: str, scope: trio.CancelScope) -> None:
        with suppress(Unavailable):  # this node is no longer a manager
            while self._session(session_id):  # noqa: ASYNC110 - it also ends by the clock
                await trio.sleep(SESSION_CHECK_INTERVAL)
        scope.cancel()


def _require_key(visitor: _Visitor, key: str) -> None:
    """Refuse a cookie without its key: browsers send cookies to all ports of a host."""
    if not web.matches(key, visitor.session.key_digest):
        raise LoginRequired


def _address(exchange: Exchange) -> str:
    return str(getattr(exchange.connection, "address", ""))


async def _body(exchange: Exchange, kind: type[T]) -> T:
    data = await exchange.read_body(limit=_BODY_BYTES, seconds=_BODY_SECONDS)
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(f"invalid request: {error}") from None


async def serve(
    handler: ApiHandler,
    backend: Backend,
    hosts: Callable[[], Iterable[str]],
    listeners: Iterable[trio.SocketListener],
) -> None:
    async with trio.open_nursery() as nursery:
        server = WebServer(handler, backend, nursery, hosts=hosts)
        for listener in listeners:
            nursery.start_soon(partial(server.http.serve, listener, server.tls.serve_connection))


# --- certificate ----------------------------------------------------------------------------------


_LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")

#: Seconds for which the list of this machine's addresses is reused.
_HOSTS_REUSE: Final = 30.0


class WebCertificates:
    """Serves a route's certificate for its host name, else a default signed by the routes' CA.

    The default is rarely replaced, because a browser's security exception covers one certificate.
    """

    def __init__(self, backend: Backend, hosts: Callable[[], Iterable[str]]) -> None:
        self._backend = backend
        self._list_hosts = hosts
        self._hosts: tuple[str, ...] = ()
        self._hosts_until = float("-inf")
        self._context: ssl.SSLContext | None = None
        #: The CA, the names and the time of the own certificate.
        self._issued: tuple[str, frozenset[str], int] = ("", frozenset(), 0)
        #: The contexts of routes' certificates, with their chains, by host name.
        self._of_routes: dict[str, tuple[str, ssl.SSLContext]] = {}

    def hosts(self) -> tuple[str, ...]:
        """The names and addresses under which this manager serves the page."""
        if trio.current_time() >= self._hosts_until:
            self._hosts = tuple(dict.fromkeys((*_LOOPBACK, *self._list_hosts())))
            self._hosts_until = trio.current_time() + _HOSTS_REUSE
        return self._hosts

    def context(self) -> ssl.SSLContext:
        """The context for a new connection. Raises Unavailable."""
        cluster, now, hosts = require_cluster(self._backend), self._backend.now(), self.hosts()
        issuers = self._backend.view().certificate_issuers.get(THE_ISSUERS)
        if issuers is None:
            raise Unavailable("the page has no certificate before the first swarmlet web")
        root, names, issued_at = self._issued
        is_current = root == issuers.root.cert and -TOLERANCE <= now - issued_at < 299 * DAY
        if self._context is None or not is_current or not names.issuperset(hosts):
            pair = api_certificates.server_pair(
                cluster, hosts, now=now, root=issuers.root, lifetime=host_certificates.LIFETIME
            )
            self._context = tls.browser_context(pair.key, pair.cert)
            self._context.sni_callback = self._select
            self._issued = issuers.root.cert, frozenset(hosts), now
        return self._context

    def _select(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Switch to a route's certificate if the browser requests one of its names."""
        if not name or not is_known_host(name, self._hosts):
            return
        try:
            row = self._backend.view().certificates.get(name)
        except Unavailable:
            return
        if row is None or row.served is None or row.served.not_after <= self._backend.now():
            return
        if self._of_routes.get(name, ("",))[0] != row.served.chain:
            context = tls.browser_context(row.served.key.encode(), row.served.chain)
            self._of_routes[name] = row.served.chain, context
        connection.context = self._of_routes[name][1]
