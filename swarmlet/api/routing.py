"""Finds the handler of a request in a table of routes."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from functools import wraps
from typing import Final
from urllib.parse import unquote_to_bytes

import msgspec

from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.errors import InvalidInput
from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import Reply, Request, TypedRoute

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

    @property
    def resource(self) -> str:
        """The kind of object that the route is about, such as ``services``."""
        first, *others = self.pattern
        return others[0] if first == "swarmlet" else first

    @property
    def from_replica(self) -> bool:
        """Whether the route reads this manager's copy of the cluster state, which may be stale."""
        return self.method == "GET" and self.resource in _REPLICATED


def routes(*rows: tuple[str, str, Permission, RouteHandler]) -> tuple[Route, ...]:
    """Build routes from methods, paths, permissions and handlers. ``{x}`` matches any segment."""
    return tuple(
        Route(method, tuple(path.split("/")[1:]), permission, handler)
        for method, path, permission, handler in rows
    )


def typed_route(
    declared: TypedRoute[Request, Reply], handle: Callable[[ApiCall, Request], Awaitable[Reply]]
) -> Route:
    """Build the route of a declaration, for a handler that takes and returns its types."""

    @wraps(handle)
    async def handler(call: ApiCall) -> ApiResponse:
        if declared.method == "POST" and await call.raw_body():
            request = await call.body(declared.request)
        else:
            try:
                request = msgspec.convert(call.query, declared.request, strict=False)
            except msgspec.ValidationError as exc:
                raise InvalidInput(f"invalid request: {exc}") from exc
        return ApiResponse(await handle(call, request))

    [route] = routes((declared.method, declared.path, declared.permission, handler))
    return route


class Router:
    def __init__(self, table: Iterable[Route]) -> None:
        self._by_first_segment = defaultdict[tuple[str, ...], list[Route]](list)
        for route in table:
            self._by_first_segment[route.pattern[:1]].append(route)

    def find(self, method: str, segments: tuple[str, ...]) -> tuple[Route, dict[str, str]] | None:
        """Find a request's route and its path parameters. HEAD matches routes for GET."""
        if segments[:1] == ("distribution",) or segments[:1] + segments[-1:] == ("images", "push"):
            segments = (segments[0], "/".join(segments[1:-1]), segments[-1])  # names have slashes
        for route in self._by_first_segment.get(segments[:1], ()):
            if route.method == method or (method == "HEAD" and route.method == "GET"):
                params = _match(route.pattern, segments)
                if params is not None:
                    return route, params
        return None


def _match(pattern: tuple[str, ...], segments: tuple[str, ...]) -> dict[str, str] | None:
    if len(pattern) != len(segments):
        return None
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
