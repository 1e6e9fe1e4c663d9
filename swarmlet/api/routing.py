"""Finds the handler of a request in a table of routes."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from functools import wraps
from typing import Any, Final
from urllib.parse import unquote_to_bytes

import msgspec

from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.api.typed_requests import read_request, report_ignored_parts
from swarmlet.errors import InvalidInput
from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import AnyRoute, Nothing, Reply, Request, TypedRoute

# Short names for the rows of route tables.
VIEW: Final = Permission.VIEW
VIEW_ALL: Final = Permission.VIEW_ALL
DEPLOY: Final = Permission.DEPLOY
OPERATE: Final = Permission.OPERATE
ADMIN: Final = Permission.ADMIN

#: A handler that returns None leaves the request to the local engine.
RouteHandler = Callable[[ApiCall], Awaitable[ApiResponse | None]]

#: Resources that managers read from their replicas.
_REPLICATED: Final = frozenset(
    {"swarm", "nodes", "services", "tasks", "networks", "secrets", "configs", "info", "backup"}
    | {"problems"}
)

# First path segments that never go to the engine: it is in no swarm, so its answers would mislead.
_CLUSTER_SEGMENTS: Final = frozenset(
    {"_ping", "swarm", "swarmlet", "nodes", "services", "tasks", "secrets", "configs"}
)


class Route(msgspec.Struct, frozen=True):
    method: str
    pattern: tuple[str, ...]
    permission: Permission
    handler: RouteHandler
    #: None for a route of Docker's API.
    declared: AnyRoute | None = None

    def __post_init__(self) -> None:
        # Without a declaration, its readers would be untyped and the OpenAPI document incomplete.
        if self.pattern[0] == "swarmlet" and self.declared is None:
            raise TypeError(f"/{'/'.join(self.pattern)} needs a TypedRoute in swarmlet/model/api/")

    @property
    def resource(self) -> str:
        """The kind of object that the route is about, such as ``services``."""
        first, *others = self.pattern
        return others[0] if first == "swarmlet" else first

    @property
    def from_replica(self) -> bool:
        """Whether the route reads this manager's copy of the cluster state, which may be stale."""
        return self.method == "GET" and self.resource in _REPLICATED


def routes(*rows: tuple[str, str, Permission, RouteHandler] | Route) -> tuple[Route, ...]:
    """Build a table. A row for Docker's API has a method, a path, a permission and a handler.

    ``{x}`` in a path matches any segment.
    """
    return tuple(row if isinstance(row, Route) else _route(*row) for row in rows)


def _route(method: str, path: str, permission: Permission, handler: RouteHandler) -> Route:
    return Route(method, _pattern(path), permission, handler)


def _pattern(path: str) -> tuple[str, ...]:
    return tuple(path.split("/")[1:])


def typed_route(
    declared: TypedRoute[Request, Reply],
    handle: Callable[[ApiCall, Request], Awaitable[Reply | ApiResponse]],
) -> Route:
    """Build the route of a declaration, for a handler that takes and returns its types.

    A handler returns a response of its own only to send a long reply in pieces, or if the reply is
    declared as ``Lines``, a ``RawReply`` or ``Upgraded``.
    """

    @wraps(handle)
    async def with_request(call: ApiCall) -> Reply | ApiResponse:
        return await handle(call, await read_request(call, declared.request))

    return typed_reply(declared, with_request)


def typed_reply(
    declared: TypedRoute[Any, Reply], handle: Callable[[ApiCall], Awaitable[Reply | ApiResponse]]
) -> Route:
    """Like :func:`typed_route`, for a handler that makes checks before it converts the body."""

    @wraps(handle)
    async def handler(call: ApiCall) -> ApiResponse:
        await report_ignored_parts(call, declared)
        reply = await handle(call)
        if isinstance(reply, ApiResponse):
            return reply
        return ApiResponse(None if isinstance(reply, Nothing) else reply, declared.status)

    return Route(declared.method, _pattern(declared.path), declared.permission, handler, declared)


#: The first segment of a path or a pattern, if it has one, and the number of its segments.
_PathShape = tuple[tuple[str, ...], int]


def _shape(segments: tuple[str, ...]) -> _PathShape:
    return segments[:1], len(segments)


class Router:
    def __init__(self, table: Iterable[Route]) -> None:
        self._routes = tuple(table)
        self._by_shape = defaultdict[_PathShape, list[Route]](list)
        for route in self._routes:
            self._by_shape[_shape(route.pattern)].append(route)

    def declarations(self) -> list[AnyRoute]:
        own = (route for route in self._routes if route.pattern[:1] == ("swarmlet",))
        return [route.declared for route in own if route.declared]

    def find(self, method: str, segments: tuple[str, ...]) -> tuple[Route, dict[str, str]] | None:
        """Find a request's route and its path parameters. HEAD matches routes for GET."""
        if segments[:1] == ("distribution",) or segments[:1] + segments[-1:] == ("images", "push"):
            segments = (segments[0], "/".join(segments[1:-1]), segments[-1])  # names have slashes
        for route in self._by_shape.get(_shape(segments), ()):
            if route.method == method or (method == "HEAD" and route.method == "GET"):
                params = _match(route.pattern, segments)
                if params is not None:
                    return route, params
        return None


def _match(pattern: tuple[str, ...], segments: tuple[str, ...]) -> dict[str, str] | None:
    params: dict[str, str] = {}
    for expected, segment in zip(pattern, segments, strict=True):
        if expected.startswith("{"):
            params[expected[1:-1]] = segment
        elif expected != segment:
            return None
    return params


def is_swarm_path(segments: tuple[str, ...]) -> bool:
    """Whether a path belongs to the cluster's API and is never forwarded to the engine."""
    return segments[:1] != () and segments[0] in _CLUSTER_SEGMENTS


def split_path(path: bytes) -> tuple[str, ...]:
    """A path's segments, decoded after they were split: a name may hold a slash."""
    try:
        return tuple(unquote_to_bytes(part).decode() for part in path.split(b"/")[1:])
    except UnicodeDecodeError as exc:
        raise InvalidInput("the path is not valid UTF-8") from exc
