"""The daemon's API: version negotiation, routing, errors; what is not ours goes to the engine."""

import platform
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import unquote, unquote_to_bytes

import msgspec
import trio
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.api.backend import Backend
from swarmlet.api.core import messages, shapes
from swarmlet.api.core.versions import (
    NEWEST,
    OF_RELEASE,
    check_version,
    require_supported,
    split_version,
)
from swarmlet.api.handler import (
    BODY_BYTES,
    BODY_SECONDS,
    ApiCall,
    ApiResponse,
    error_response,
    parse_query,
    stale_reason,
)
from swarmlet.api.http.exchange import ClientGone, Exchange, ResponseTruncated
from swarmlet.api.http.http1 import HttpLimits, HttpServer
from swarmlet.api.http.proxy import EngineProxy
from swarmlet.api.routes import containers
from swarmlet.api.routes.remote_containers import ContainerRouter, ProxyTarget, is_inspection
from swarmlet.api.routes.system import MetricsExporter
from swarmlet.api.routes.table import ROUTES
from swarmlet.api.routing import Route, Router, is_swarm_path
from swarmlet.engine.connection import RawHeaders
from swarmlet.engine.core import versions
from swarmlet.engine.core.versions import ApiVersion, clamp, format_version
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import InvalidInput, NotFound, SwarmletError, Unavailable, first_of

#: Seconds for an engine to take down a command: it waits for its locks of one container.
COMMAND_SECONDS: Final = 30.0

#: Header values that HTTP cannot carry.
_NOT_PRINTABLE: Final = re.compile(r"[^\x20-\x7e]+")


class Api:
    """Answers the requests of an HTTP server. The ``routes`` of features go before the core's."""

    def __init__(
        self,
        backend: Backend,
        engine: EngineHttpClient,
        routes: Iterable[Route] = (),
        *,
        limits: HttpLimits | None = None,
    ) -> None:
        self._backend = backend
        self._engine = engine
        self._router = Router((*routes, *ROUTES))
        system = platform.system().lower().encode()
        api_version = format_version(NEWEST).encode()
        self._proxy = EngineProxy(patches={b"api-version": api_version})
        #: What every answer of our own begins with.
        self._first_headers: RawHeaders = [
            (b"Api-Version", api_version),
            (b"Docker-Experimental", b"false"),
            (b"Ostype", system),
            (b"Server", b"swarmlet/%s (%s)" % (__version__.encode(), system)),
        ]
        self._remote_containers = ContainerRouter(backend)
        self.http = HttpServer(self, limits=limits)
        self.metrics = MetricsExporter(backend, self.http.statistics)

    async def __call__(self, exchange: Exchange) -> None:
        """Answer one exchange."""
        try:
            with unwrap_errors():
                await self._dispatch(exchange)
        except SwarmletError as exc:
            if exchange.started:  # the client is told by a cut, and the log why
                raise ResponseTruncated(exc.message) from exc
            await self._respond(exchange, error_response(exc))

    async def _dispatch(self, exchange: Exchange) -> None:
        path, _, query = exchange.request.target.partition(b"?")
        requested, path = split_version(path)
        version = check_version(requested)
        segments = _segments(path)
        if node_target := self._remote_containers.resolve_node_path(
            exchange.request.method, segments
        ):
            path = node_target.path.encode()
            version = min(version, OF_RELEASE)
            if node_target.node_id:
                await self._forward_to_node(exchange, node_target, version, query)
                return
            segments = _segments(path)
        matched = self._router.find(exchange.request.method, segments)
        if matched is None and not is_swarm_path(segments):
            location = self._remote_containers.resolve(segments) or ProxyTarget("", path.decode())
            if exchange.request.method == "GET" and is_inspection(segments):
                call = self._call(exchange, version, {"id": segments[1]}, query)
                await self._respond(exchange, await self._inspect(call, location, query))
            elif location.node_id:
                await self._forward_to_node(exchange, location, version, query)
            else:
                await self._forward(exchange, version, location.path.encode(), query)
            return
        if matched is None:
            raise NotFound(messages.PAGE_NOT_FOUND)
        route, params = matched
        call = self._call(exchange, version, params, query)
        started_at = trio.current_time()
        answer = await route.handler(call)
        self.metrics.observe_request(route.resource, trio.current_time() - started_at)
        if answer is None:
            await self._forward(exchange, version, path, query, exchange.buffered_body)
        elif answer.status != 101:  # else the handler has served the connection
            await self._respond(exchange, self._with_status_headers(route, call, answer))

    def _call(
        self, exchange: Exchange, version: ApiVersion, params: Mapping[str, str], query: bytes
    ) -> ApiCall:
        return ApiCall(
            backend=self._backend,
            engine=self._engine,
            exchange=exchange,
            gate=self.http.gate,
            metrics=self.metrics.render,
            version=version,
            params=params,
            query=parse_query(query),
        )

    async def _forward(
        self,
        exchange: Exchange,
        version: ApiVersion,
        path: bytes,
        query: bytes,
        body: bytes | None = None,
    ) -> None:
        features = versions.query_features(
            exchange.request.method, unquote(path.decode("latin-1")), query.decode("latin-1")
        )
        await require_supported(self._engine, version, features)
        engine_version = clamp(version, await self._engine.versions())
        query = versions.translate_query(engine_version, path, query)
        target = (
            b"/v"
            + format_version(engine_version).encode()
            + path
            + (b"?" + query if query else b"")
        )
        await self._proxy.forward(exchange, self._engine, target, body)

    async def _inspect(self, call: ApiCall, location: ProxyTarget, query: bytes) -> ApiResponse:
        """A container; with its task if that was named: each client finds what it looks for.

        Raises NotFound where a task's container cannot be seen: then clients ask for the task.
        """
        task, engine, version = (
            self._remote_containers.find_task(call.params["id"]),
            self._engine,
            call.version,
        )
        requested_task = task if task is not None and task.id == call.params["id"] else None
        try:
            if location.node_id:
                engine = await self._backend.engine_of(location.node_id)
            else:
                version = clamp(version, await engine.versions())
            target = (
                f"/v{format_version(version)}{location.path}{'?' * bool(query)}{query.decode()}"
            )
            answer = await engine.request("GET", target, seconds=COMMAND_SECONDS)
        except Unavailable as exc:
            if requested_task is None:
                raise
            raise NotFound(f"No such container: {requested_task.id}: {exc.message}") from exc
        details = msgspec.json.decode(answer.body, type=dict[str, Any])
        details = await containers.with_listed_networks(
            call, details, task if location.node_id else None
        )
        if requested_task is not None:
            details = shapes.task_to_json(requested_task, self._backend.view()) | details
        return ApiResponse(details)

    async def _forward_to_node(
        self, exchange: Exchange, location: ProxyTarget, version: ApiVersion, query: bytes
    ) -> None:
        """Pass a call on to another node's engine, which is asked in a version that it speaks."""
        engine = await self._backend.engine_of(location.node_id)
        target = f"/v{format_version(version)}{location.path}".encode() + (
            b"?" + query if query else b""
        )
        if not (exchange.request.method == "POST" and location.creates_exec):
            await self._proxy.forward(exchange, engine, target)
            return
        body = await exchange.read_body(limit=BODY_BYTES, seconds=BODY_SECONDS)
        answer = await engine.request("POST", target.decode(), seconds=COMMAND_SECONDS, body=body)
        self._remote_containers.record_exec(answer.body, location.node_id)
        await self._respond(exchange, ApiResponse(answer.body, answer.status))

    def _with_status_headers(self, route: Route, call: ApiCall, answer: ApiResponse) -> ApiResponse:
        """Say when an answer from the replica may be behind, and what is wrong with this node."""
        if not route.from_replica:
            return answer
        if error := self._backend.local_state().error:
            answer = replace(answer, headers=[*answer.headers, (b"Swarmlet-Error", _header(error))])
        stale_reasons = [stale_reason(self._backend), *call.doubts]
        reason = next(filter(None, stale_reasons), "")
        if not reason:
            return answer
        text = _header(reason)
        stale = [(b"Swarmlet-Stale", text), (b"Warning", b'110 swarmlet "' + text + b'"')]
        return replace(answer, headers=[*answer.headers, *stale])

    async def _respond(self, exchange: Exchange, answer: ApiResponse) -> None:
        await self.http.gate.wait()
        body = answer.encode_body()
        header_names = {name.lower() for name, _ in answer.headers}
        default_headers = [
            header for header in self._first_headers if header[0].lower() not in header_names
        ]
        node_id = self._backend.local_state().node_id
        if node_id:
            default_headers.append((b"Swarmlet-Node", node_id.encode()))
        if body and b"content-type" not in header_names:
            default_headers.append((b"Content-Type", b"application/json"))
        if answer.stream is None:
            await exchange.respond(answer.status, [*default_headers, *answer.headers], body)
            return
        await exchange.start(answer.status, [*default_headers, *answer.headers])
        if exchange.request.method != "HEAD":
            await answer.stream()
        await exchange.end()


def _header(text: str) -> bytes:
    return _NOT_PRINTABLE.sub(" ", text).replace('"', "'").encode()


def _segments(path: bytes) -> tuple[str, ...]:
    """A path's segments, decoded after they were split: a name may hold a slash."""
    try:
        return tuple(unquote_to_bytes(part).decode() for part in path.split(b"/")[1:])
    except UnicodeDecodeError as exc:
        raise InvalidInput("the path is not valid UTF-8") from exc


@contextmanager
def unwrap_errors() -> Iterator[None]:
    """Take what happened out of the group that a nursery of the daemon wrapped it in.

    A client that has gone comes first: nobody is left to tell of the rest. So it is when the
    answer was cancelled meanwhile.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        _, others = group.split((SwarmletError, ClientGone, ResponseTruncated))
        if others is not None:
            raise others from None
        for kind in (ClientGone, ResponseTruncated, SwarmletError):
            if error := first_of(group, kind):
                raise error from group
