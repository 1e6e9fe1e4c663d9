"""The proxy through which managers on other nodes reach this node's engine.

It allows requests about the containers of tasks, the volumes of stacks and images. Those about the
node itself (host checks, disk usage, prunes) go to this node's own API, which knows what is in use.

A manager can make a node run any task, so the restrictions guard against mistakes, not against
managers. Each connection carries one request; after it, bytes are relayed in both directions.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Final
from urllib.parse import urlencode, urlsplit

import h11
import msgspec
import trio

from swarmlet.engine.client import Engine
from swarmlet.engine.connection import CHUNK, Connector
from swarmlet.engine.core import convert
from swarmlet.engine.core.attachments import is_detached
from swarmlet.engine.core.versions import clamp, format_version, parse_version
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import InvalidInput, NotAllowed, NotFound, SwarmletError
from swarmlet.model.compose_projects import CREATED_LABEL
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.naming import STACK_LABEL
from swarmlet.runtime.clock import Seconds
from swarmlet.runtime.splice import splice

#: Timeout in seconds for the head of a manager's request.
REQUEST_TIMEOUT: Final = Seconds(10.0)

#: Longest head of a request.
HEAD_BYTES: Final = 16_384

_READ_METHODS: Final = frozenset({"GET", "HEAD"})
_WORK: Final = frozenset({"POST"})

#: The allowed methods by resource and action. Starts, stops and removals are left to the task.
MAY_ASK: Final[Mapping[str, Mapping[str, frozenset[str]]]] = {
    "containers": {
        **dict.fromkeys(("json", "logs", "top", "stats", "export"), _READ_METHODS),
        "archive": _READ_METHODS | {"PUT"},
        **dict.fromkeys(("attach", "exec", "resize", "wait"), _WORK),
    },
    "exec": {"json": frozenset({"GET"}), **dict.fromkeys(("start", "resize"), _WORK)},
}

#: The same for a detached one-off, which has no task to end it. Without an action: its removal.
MAY_ASK_OF_ONE_OFFS: Final[Mapping[str, frozenset[str]]] = {
    **MAY_ASK["containers"],
    **dict.fromkeys(("stop", "kill"), _WORK),
    "": frozenset({"DELETE"}),
}

#: The requests that are passed to this node's own API instead of the engine.
OF_NODES: Final = frozenset(
    {
        ("GET", "/swarmlet/host"),
        ("GET", "/system/df"),
        ("GET", "/swarmlet/images/usage"),
        ("POST", "/swarmlet/images/sweep"),
        *(
            ("POST", f"/{kind}/prune")
            for kind in ("containers", "images", "networks", "volumes", "build")
        ),
    }
)

#: The one list of containers that is allowed. A stack must not harm a project that is among them.
LIST_COMPOSE_CONTAINERS: Final = "/containers/json?" + urlencode(
    {"all": "1", "filters": msgspec.json.encode({"label": [CREATED_LABEL]})}
)

#: A list of volumes, or the removal of one.
_VOLUME: Final = re.compile(r"GET /volumes|DELETE /volumes/([a-zA-Z0-9][a-zA-Z0-9_.-]*)")

#: The inspection of an image. No part of its name begins with a dot, so it leads to no other route.
_IMAGE: Final = re.compile(r"GET /images(/[a-zA-Z0-9][a-zA-Z0-9_.:@-]*)+/json")

_PATH: Final = re.compile(f"/(containers|exec)/({ENGINE_ID.pattern})(?:/([a-z]+))?")

#: Requests that upgrade their connection to a raw stream.
_RAW: Final = re.compile(r"/(?:attach|start)$")

_VERSIONED: Final = re.compile(r"/v(\d{1,3}\.\d{1,5})(/.*)", re.DOTALL)


def started_exec(path: str) -> str:
    """The ID of the exec that a request for this path starts; "" for any other path."""
    match = _PATH.fullmatch(path)
    return match[2] if match and (match[1], match[3]) == ("exec", "start") else ""


class RemoteEngineProxy:
    """Proxies managers' requests to the local engine. ``api`` connects to this node's own API.

    An exec starts only after ``wait_thawed`` has returned for its ID.
    """

    def __init__(
        self,
        engine: Engine,
        http: EngineHttpClient,
        *,
        api: Connector | None = None,
        wait_thawed: Callable[[str], Awaitable[None]] | None = None,
    ) -> None:
        self._wait_thawed = wait_thawed
        self._engine = engine
        self._http = http
        self._api = api

    async def serve(self, stream: trio.abc.HalfCloseableStream) -> None:
        """Forward one request, then relay bytes both ways. A refusal is sent as an HTTP error."""
        try:
            head = await _head(stream)
            method, target = _request(head)
            version, target = _split(target)
            if not target.startswith("/") or target.startswith("//") or "#" in target:
                raise InvalidInput("invalid path")
            path = urlsplit(target).path
            if self._api is not None and (method, path) in OF_NODES:
                engine = await self._api()
            else:
                if (method, target) != ("GET", LIST_COMPOSE_CONTAINERS):
                    await self._check(method, path)
                if self._wait_thawed and (exec_id := started_exec(path)):
                    await self._wait_thawed(exec_id)
                version = version and clamp(version, await self._http.versions())
                engine = await self._http.connect()
            if version is not None:
                target = f"/v{format_version(version)}{target}"
        except SwarmletError as exc:
            await _refuse(stream, exc)
            return
        try:
            _, _, rest = head.partition(b"\r\n")
            # Go's net/http uses the first such header, so no second request can follow.
            close_header = "" if _RAW.search(path) else "Connection: close\r\n"
            line = f"{method} {target} HTTP/1.1\r\n{close_header}"
            await engine.send_all(line.encode("latin-1") + rest)
            await splice(stream, engine)
        finally:
            await trio.aclose_forcefully(engine)

    async def _check(self, method: str, path: str) -> None:
        """Authorize a request. Raises NotAllowed, NotFound or EngineUnavailable."""
        if volume := _VOLUME.fullmatch(f"{method} {path}"):
            await self._check_volume(volume[1])
            return
        if _IMAGE.fullmatch(f"{method} {path}"):
            return
        match = _PATH.fullmatch(path)
        refusal = NotAllowed(f"managers may not ask this of a node's engine: {method} {path}")
        if match is None:
            raise refusal
        kind, container, action = match.groups("")
        is_for_tasks = method in MAY_ASK[kind].get(action, ())
        is_for_one_offs = kind == "containers" and method in MAY_ASK_OF_ONE_OFFS.get(action, ())
        if not is_for_tasks and not is_for_one_offs:
            raise refusal
        if kind == "exec":
            container = msgspec.convert(
                await self._engine.inspect_exec(container), _ExecBody
            ).ContainerID
        details = await self._engine.inspect(container)
        labels = (details.get("Config") or {}).get("Labels")
        if is_detached({"Names": [details.get("Name", "")], "Labels": labels}):
            return
        if not is_for_tasks:
            raise refusal
        if not convert.parse_container(details).task_id:
            raise NotFound(f"No such container: {container}")

    async def _check_volume(self, name: str | None) -> None:
        """Allow only the removal of a stack's volume. Raises NotFound or NotAllowed."""
        if name is None:
            return
        labels = (await self._engine.volume(name)).get("Labels") or {}
        if STACK_LABEL not in labels:
            raise NotAllowed(f"managers may remove only volumes of stacks, not {name}")


class _ExecBody(msgspec.Struct):
    ContainerID: str


async def _head(stream: trio.abc.ReceiveStream) -> bytes:
    """Read at least up to the end of a request's head. Raises InvalidInput."""
    head = bytearray()
    with trio.move_on_after(REQUEST_TIMEOUT):
        while len(head) < HEAD_BYTES and (data := await stream.receive_some(CHUNK)):
            head += data
            # The body may arrive in the same read, and does not count toward the limit.
            if b"\r\n\r\n" in head[:HEAD_BYTES]:
                return bytes(head)
    raise InvalidInput("invalid request")


def _request(head: bytes) -> tuple[str, str]:
    """Parse the method and target of a request. Raises InvalidInput."""
    http = h11.Connection(h11.SERVER)
    try:
        http.receive_data(head)
        event = http.next_event()
    except h11.RemoteProtocolError as exc:
        raise InvalidInput(f"invalid request: {exc}") from exc
    if not isinstance(event, h11.Request):
        raise InvalidInput("invalid request")
    return event.method.decode("latin-1"), event.target.decode("latin-1")


def _split(target: str) -> tuple[tuple[int, int] | None, str]:
    """Split a request target into its API version, if any, and the rest."""
    match = _VERSIONED.fullmatch(target)
    return (parse_version(match[1]), match[2]) if match else (None, target)


async def _refuse(stream: trio.abc.SendStream, exc: SwarmletError) -> None:
    http = h11.Connection(h11.SERVER)
    body = msgspec.json.encode({"message": exc.message})
    headers = [("Content-Length", str(len(body))), ("Connection", "close")]
    answer = [
        h11.Response(status_code=exc.http_status, headers=headers),
        h11.Data(data=body),
        h11.EndOfMessage(),
    ]
    await stream.send_all(b"".join(http.send(event) or b"" for event in answer))
