"""The daemon's API: version negotiation, routing, errors, and forwarding to the engine."""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from urllib.parse import unquote

import msgspec
import trio
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.api.access import backend as scoped
from swarmlet.api.access.clients import expiry_warning
from swarmlet.api.access.containers import without_values
from swarmlet.api.access.permissions import require_permission, require_route
from swarmlet.api.auditor import Auditor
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
    header_value,
    parse_query,
    stale_reason,
)
from swarmlet.api.http import proxy
from swarmlet.api.http.exchange import ClientGone, Exchange, ResponseTruncated
from swarmlet.api.http.http1 import HttpLimits, HttpServer
from swarmlet.api.routes import container_gate, containers, scripts, stopped_copies
from swarmlet.api.routes.remote_containers import (
    COMMAND_SECONDS,
    ContainerRouter,
    ProxyTarget,
    is_inspection,
)
from swarmlet.api.routes.system import MetricsExporter
from swarmlet.api.routes.table import ROUTES
from swarmlet.api.routing import Route, Router, is_swarm_path, split_path
from swarmlet.engine.connection import RawHeaders
from swarmlet.engine.core import versions
from swarmlet.engine.core.versions import ApiVersion, clamp, format_version
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.remote_proxy import started_exec
from swarmlet.errors import UNKNOWN_ROUTE, NotFound, SwarmletError, Unavailable, first_of
from swarmlet.model.access.roles import LOCAL_ADMIN, Caller, Permission
from swarmlet.obs.audit_log import AuditLog

#: Header values that HTTP cannot carry.


class Api:
    """The API's HTTP request handler. The given ``routes`` take precedence over built-in routes."""

    def __init__(
        self,
        backend: Backend,
        engine: EngineHttpClient,
        routes: Iterable[Route] = (),
        *,
        limits: HttpLimits | None = None,
        audit_log: AuditLog | None = None,
    ) -> None:
        self._backend = backend
        self._engine = engine
        self._router = Router((*routes, *ROUTES))
        self.auditor = Auditor(audit_log, backend, self._router) if audit_log else None
        system = os.uname().sysname.lower().encode()
        # The default headers of every response that is not the engine's.
        self._default_headers: RawHeaders = [
            (b"Api-Version", format_version(NEWEST).encode()),
            (b"Docker-Experimental", b"false"),
            (b"Ostype", system),
            (b"Server", b"swarmlet/%s (%s)" % (__version__.encode(), system)),
        ]
        self._remote_containers = ContainerRouter(backend)
        self._container_gate = container_gate.ContainerGate()
        self.http = HttpServer(self, limits=limits)
        self.metrics = MetricsExporter(backend, self.http.statistics)

    async def __call__(self, exchange: Exchange) -> None:
        """Handle one HTTP request on the daemon's own socket."""
        await self.handle(exchange, LOCAL_ADMIN)

    async def handle(self, exchange: Exchange, caller: Caller) -> None:
        """Handle one HTTP request with a caller's rights; a SwarmletError becomes its response."""
        try:
            if self.auditor is None:
                await self._dispatch_unwrapped(exchange, caller)
            else:
                await self.auditor.run(self._dispatch_unwrapped, exchange, caller)
        except SwarmletError as exc:
            if exchange.started:  # too late for an error response: cut the connection and log
                raise ResponseTruncated(exc.message) from exc
            await self._respond(exchange, error_response(exc, is_own_route=exchange.is_own_route))

    async def _dispatch_unwrapped(self, exchange: Exchange, caller: Caller) -> None:
        with unwrap_errors():
            await self._dispatch(exchange, caller)

    async def _dispatch(self, exchange: Exchange, caller: Caller) -> None:
        path, _, query = exchange.request.target.partition(b"?")
        requested, path = split_version(path)
        version = check_version(requested)
        segments = split_path(path)
        if node_target := self._remote_containers.resolve_node_path(
            exchange.request.method, segments
        ):
            require_permission(caller, Permission.ADMIN)
            path = node_target.path.encode()
            version = min(version, OF_RELEASE)
            if node_target.node_id:
                await self._forward_to_node(exchange, node_target, version, query)
                return
            segments = split_path(path)
        if exchange.is_from_script:
            call = self._call(exchange, caller, version, {}, query)
            outcome = await scripts.intercept(call, segments)
            if isinstance(outcome, ApiResponse):
                await self._respond(exchange, outcome)
                return
            if outcome is not None:
                path = outcome.encode()
                segments = split_path(path)
        matched = self._router.find(exchange.request.method, segments)
        if matched is None and not is_swarm_path(segments):
            call = self._call(exchange, caller, version, {}, b"")
            await self._dispatch_to_engine(call, segments, path, query)
            return
        if matched is None:
            raise NotFound(messages.PAGE_NOT_FOUND, about=UNKNOWN_ROUTE)
        route, params = matched
        exchange.is_own_route = route.declared is not None
        require_route(caller, route, params)
        call = self._call(exchange, caller, version, params, query)
        started_at = trio.current_time()
        response = await route.handler(call)
        self.metrics.observe_request(route.resource, trio.current_time() - started_at)
        if response is None:
            require_permission(caller, Permission.ADMIN)
            await self._forward(exchange, version, path, query, exchange.buffered_body)
        elif response.status != 101:  # else the handler has served the connection
            await self._respond(exchange, self._with_status_headers(route, call, response))

    async def _dispatch_to_engine(
        self, call: ApiCall, segments: tuple[str, ...], path: bytes, query: bytes
    ) -> None:
        """Pass a request without a route to the engine of this node, or of its task's node."""
        exchange = call.exchange
        if call.caller.is_admin:
            location = (
                self._remote_containers.resolve(segments)
                or self._remote_containers.resolve_one_off(exchange.request.method, segments)
                or ProxyTarget("", path.decode())
            )
        else:
            permitted = await self._container_gate.permit(call, segments, query)
            location, query = permitted.target, permitted.query
            if location.creates_exec:
                await self._respond(
                    exchange, await self._container_gate.create_exec(call, permitted)
                )
                return
        is_copy = segments[::2] == ("containers", "archive")
        if is_copy and (task := self._remote_containers.find_task(segments[1])):
            await stopped_copies.require_copy(call, task, parse_query(query).get("path", ""))
        if exchange.request.method == "GET" and is_inspection(segments):
            await self._respond(exchange, await self._inspect(call, segments[1], location, query))
        elif location.node_id:
            await self._forward_to_node(exchange, location, call.version, query)
        else:
            if exec_id := started_exec(location.path):
                await self._backend.wait_thawed(exec_id)
            await self._forward(exchange, call.version, location.path.encode(), query)

    def _call(
        self,
        exchange: Exchange,
        caller: Caller,
        version: ApiVersion,
        params: Mapping[str, str],
        query: bytes,
    ) -> ApiCall:
        backend = self.auditor.backend_for(exchange) if self.auditor else self._backend
        return ApiCall(
            caller=caller,
            backend=scoped.backend_for(backend, caller),
            unfiltered=backend,
            engine=self._engine,
            exchange=exchange,
            gate=self.http.gate,
            metrics=self.metrics.render,
            record_step=getattr(backend, "record_step", lambda *_, **__: None),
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
        await proxy.forward(exchange, self._engine, _target(engine_version, path, query), body)

    async def _inspect(
        self, call: ApiCall, reference: str, location: ProxyTarget, query: bytes
    ) -> ApiResponse:
        """Inspect a container; if a task ID named it, include the task's fields too.

        Raises NotFound if a task's container is unavailable, so that clients inspect the task
        instead.
        """
        task = ContainerRouter(call.backend).find_task(reference)
        engine, version = self._engine, call.version
        requested_task = task if task is not None and task.id == reference else None
        try:
            if location.node_id:
                engine = await self._backend.engine_of(location.node_id)
            else:
                version = clamp(version, await engine.versions())
            target = _target(version, location.path.encode(), query).decode()
            response = await engine.request("GET", target, seconds=COMMAND_SECONDS)
        except Unavailable as exc:
            if requested_task is None:
                raise
            raise NotFound(f"No such container: {requested_task.id}: {exc.message}") from exc
        details = msgspec.json.decode(response.body, type=dict[str, Any])
        details = await containers.with_listed_networks(
            call, without_values(call, details), task if location.node_id else None
        )
        if requested_task is not None:
            shown = shapes.api_task(requested_task, call.backend.view())
            details = msgspec.to_builtins(shown) | details
        if call.exchange.is_from_script:
            details = scripts.with_compose_names(call.backend.view(), details)
        return ApiResponse(details)

    async def _forward_to_node(
        self, exchange: Exchange, location: ProxyTarget, version: ApiVersion, query: bytes
    ) -> None:
        """Forward a request to another node's engine; that node adapts the API version."""
        engine = await self._backend.engine_of(location.node_id)
        target = _target(version, location.path.encode(), query)
        if not (exchange.request.method == "POST" and location.creates_exec):
            await proxy.forward(exchange, engine, target)
            return
        body = await exchange.read_body(limit=BODY_BYTES, seconds=BODY_SECONDS)
        response = await engine.request("POST", target.decode(), seconds=COMMAND_SECONDS, body=body)
        self._remote_containers.exec_nodes.record(response.body, location.node_id)
        await self._respond(exchange, ApiResponse(response.body, response.status))

    def _with_status_headers(
        self, route: Route, call: ApiCall, response: ApiResponse
    ) -> ApiResponse:
        """Add the node's error, a near expiry and staleness as headers to a read of the state."""
        if not route.from_replica:
            return response
        if error := self._backend.local_state().error or expiry_warning(call):
            response = replace(
                response, headers=[*response.headers, (b"Swarmlet-Error", header_value(error))]
            )
        stale_reasons = [stale_reason(self._backend), *call.stale_reasons]
        reason = next(filter(None, stale_reasons), None)
        if reason is None:
            return response
        text = header_value(reason.message)
        stale = [
            (b"Swarmlet-Stale", text),
            (b"Swarmlet-Stale-Code", reason.code.encode()),
            (b"Warning", b'110 swarmlet "' + text + b'"'),
        ]
        return replace(response, headers=[*response.headers, *stale])

    async def _respond(self, exchange: Exchange, response: ApiResponse) -> None:
        await self.http.gate.wait()
        body = response.encode_body()
        header_names = {name.lower() for name, _ in response.headers}
        default_headers = [h for h in self._default_headers if h[0].lower() not in header_names]
        if node_id := self._backend.own_id():
            default_headers.append((b"Swarmlet-Node", node_id.encode()))
        if body and b"content-type" not in header_names:
            default_headers.append((b"Content-Type", b"application/json"))
        if response.stream is None:
            await exchange.respond(response.status, [*default_headers, *response.headers], body)
            return
        await exchange.start(response.status, [*default_headers, *response.headers])
        if exchange.request.method != "HEAD":
            await response.stream()
        await exchange.end()


def _target(version: ApiVersion, path: bytes, query: bytes) -> bytes:
    return b"/v" + format_version(version).encode() + path + (b"?" + query if query else b"")


@contextmanager
def unwrap_errors() -> Iterator[None]:
    """Raise the most relevant API error of an exception group instead of the group.

    ClientGone comes first, since no other error can be reported to a client that has disconnected.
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
