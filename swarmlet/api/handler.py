"""The request and response types of route handlers, and reads of up-to-date state.

A read waits until the replica has every acknowledged write (ReadIndex, Raft §6.4), unless the
leader holds a lease. If that cannot be confirmed, a read is marked stale and a write is refused.
"""

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final, TypeVar, TypeVarTuple
from urllib.parse import parse_qsl

import msgspec
from msgspec.structs import replace

from swarmlet.api.backend import Backend
from swarmlet.api.core import bodies
from swarmlet.api.http.exchange import Exchange
from swarmlet.engine.connection import PushbackStream, RawHeaders
from swarmlet.engine.core.versions import clamp, format_version
from swarmlet.engine.http import EngineHttpClient, EngineResponse
from swarmlet.errors import (
    Collision,
    InvalidInput,
    LeaderTimeout,
    NoQuorum,
    NotFound,
    OutOfSequence,
    ReplicaBehind,
    SwarmletError,
    Unavailable,
)
from swarmlet.model.access.roles import Caller
from swarmlet.model.defaults import READ_BARRIER_TIMEOUT
from swarmlet.model.json_types import Json
from swarmlet.model.objects import Cluster, Node
from swarmlet.runtime.pacing import RoundGate, run_step
from swarmlet.state.store import StoreView

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


#: Largest JSON body: a config of 1000 KiB in base64, or a service with as much environment as
#: execve(2) takes, each with room to spare.
BODY_BYTES: Final = 4 * 1024 * 1024

# Larger bodies take milliseconds to process, so that work runs in time slices.
LARGE_BODY_BYTES: Final = 32 * 1024

# Timeout in seconds for a JSON body; every client sends it from memory.
BODY_SECONDS: Final = 30.0

# Timeout in seconds for engine requests, which may wait for disks.
_CHANGE_SECONDS: Final = 120.0

# The query values that Docker reads as false; all others are true (api/server/httputils).
_NO: Final = frozenset({"", "0", "no", "false", "none"})

# The valid values of strictly parsed flags (strconv.ParseBool); "" means absent.
_TRUE: Final = frozenset({"1", "t", "true"})
_FALSE: Final = frozenset({"", "0", "f", "false"})


_NOT_PRINTABLE: Final = re.compile(r"[^\x20-\x7e]+")


class ApiResponse(msgspec.Struct, frozen=True):
    """A handler's response. ``body`` is encoded as JSON, unless it is bytes or None (no body).

    If ``stream`` is given, it is called after the headers are sent, and writes the body itself.
    """

    body: Json = None
    status: int = 200
    headers: RawHeaders = []
    stream: Callable[[], Awaitable[None]] | None = None

    def encode_body(self) -> bytes:
        """The body's bytes. Go's encoder ends with a newline, and so do we."""
        if self.body is None:
            return b""
        if isinstance(self.body, bytes):
            return self.body
        return msgspec.json.encode(self.body) + b"\n"


def header_value(text: str) -> bytes:
    return _NOT_PRINTABLE.sub(" ", text).replace('"', "'").encode()


def warning_headers(warnings: Iterable[str]) -> RawHeaders:
    """Warnings for a response that has no body in Docker's API. swarmlet's clients print them."""
    text = header_value(". Also, ".join(filter(None, warnings)))
    if not text:
        return []
    return [(b"Swarmlet-Error", text), (b"Warning", b'299 swarmlet "%s"' % text)]


class ApiCall(msgspec.Struct, frozen=True, kw_only=True):
    """One request to a route, with the services that its handler needs.

    ``backend`` shows only the state that ``caller`` may see. ``unfiltered`` shows all of it, for
    decisions such as whether a port is free; its objects must not reach the response.
    ``metrics`` renders all metrics. ``stale_reasons`` collects why the response may be outdated.
    ``record_step`` tells the audit log of a change or a refusal that the response's status hides.
    """

    caller: Caller
    backend: Backend
    unfiltered: Backend
    engine: EngineHttpClient
    exchange: Exchange
    gate: RoundGate
    metrics: Callable[[], Awaitable[bytes]]
    record_step: Callable[..., None]
    version: tuple[int, int]
    params: Mapping[str, str]
    query: Mapping[str, str]
    stale_reasons: list[Unavailable] = msgspec.field(default_factory=list[Unavailable])
    _parsed: list[Json] = msgspec.field(default_factory=list[Json])
    _part_login: str = ""

    def for_part(self, body: Json, query: Mapping[str, str], login: str) -> "ApiCall":
        """A copy of this call for one item of a batch, as if that item had been sent alone."""
        return replace(self, query=query, _parsed=[body], _part_login=login)

    @property
    def registry_auth(self) -> str:
        """The registry login that the client has sent; "" if there is none."""
        return self._part_login or self.exchange.request.header(b"x-registry-auth")

    async def engine_path(self, path: str) -> str:
        """Prefix a path with the client's API version, or the nearest one the engine supports."""
        return f"/v{format_version(clamp(self.version, await self.engine.versions()))}{path}"

    async def request_engine(self, method: str, path: str, body: Json = None) -> EngineResponse:
        """Call the engine in the client's API version. Raises EngineError, EngineUnavailable."""
        data = b"" if body is None else msgspec.json.encode(body)
        return await self.engine.request(
            method, path, seconds=_CHANGE_SECONDS, body=data, version=self.version
        )

    def flag(self, name: str) -> bool:
        """A boolean query parameter; as in Docker, any unknown value is true."""
        return self.query.get(name, "").strip().lower() not in _NO

    def checked_flag(self, name: str) -> bool:
        """A boolean query parameter that Docker parses strictly. Raises InvalidInput."""
        text = self.query.get(name, "")
        if text.lower() not in _TRUE | _FALSE:
            raise InvalidInput(f"invalid value for {name}: {text}")
        return text.lower() in _TRUE

    def object_version(self) -> int:
        """The ``version`` query parameter of an update. Raises InvalidInput."""
        text = self.query.get("version", "")
        if not text.isascii() or not text.isdigit() or len(text) > 20:
            raise InvalidInput(f'invalid version "{text}": a number is needed')
        return int(text)

    async def body(self, kind: type[T]) -> T:
        return await self.step(bodies.convert, await self.parsed_body(), kind)

    async def parsed_body(self) -> Json:
        """The request's JSON body without a type. It is parsed once, and must not be changed."""
        if not self._parsed:
            self._parsed.append(await self.step(bodies.parse, await self.raw_body()))
        return self._parsed[0]

    async def step(self, work: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call ``work``; for a large request body, first yield to the event loop if it is busy."""
        if len(await self.raw_body()) > LARGE_BODY_BYTES:
            return await run_step(lambda: work(*args))
        return work(*args)

    async def raw_body(self) -> bytes:
        """The request's body, within limits on size and time."""
        return await self.exchange.read_body(limit=BODY_BYTES, seconds=BODY_SECONDS)


def parse_query(raw: bytes) -> dict[str, str]:
    """Parse a query string; the first value of a repeated name wins, as in Go."""
    return dict(reversed(query_pairs(raw)))


def query_pairs(raw: bytes) -> list[tuple[str, str]]:
    """The names and values of a query string, in their order. Raises InvalidInput."""
    try:
        return parse_qsl(
            raw.decode("ascii"), keep_blank_values=True, errors="strict", max_num_fields=100
        )
    except (UnicodeDecodeError, ValueError) as exc:
        raise InvalidInput(f"malformed query: {exc}") from exc


def require_upgrade(call: ApiCall) -> None:
    """Raise InvalidInput unless the client has asked to upgrade its connection."""
    if not call.exchange.request.upgrade:
        raise InvalidInput("this request needs the headers Connection: Upgrade and Upgrade: tcp")


async def upgrade(call: ApiCall) -> PushbackStream:
    """Take over the client's connection. The handler then returns the status 101."""
    return await call.exchange.hijack(101, [(b"Connection", b"Upgrade"), (b"Upgrade", b"tcp")])


def error_status(exc: SwarmletError, *, is_own_route: bool) -> int:
    """The HTTP status of an error, on one of Docker's routes or one below ``/swarmlet/``."""
    if is_own_route and isinstance(exc, Collision):
        return 409  # a program takes a 500 for a broken server
    return getattr(exc, "status", exc.http_status)  # an EngineError keeps the engine's status


def error_response(exc: SwarmletError, *, is_own_route: bool = False) -> ApiResponse:
    body: Json = {"message": exc.message, "code": exc.code}
    if is_own_route and isinstance(exc, OutOfSequence):
        body["message"] = exc.plain_message
    if exc.advice:
        body["advice"] = exc.advice
    # What is missing was named by the client. The objects of other errors may be hidden from it.
    if isinstance(exc, NotFound) and exc.about:
        body["missing"] = {"kind": exc.about.kind, "names": exc.about.names}
    return ApiResponse(body, error_status(exc, is_own_route=is_own_route))


# The errors raised when the replica cannot be confirmed to be up to date.
UNCONFIRMED: Final = (NoQuorum, LeaderTimeout, ReplicaBehind)


def stale_reason(backend: Backend) -> Unavailable | None:
    """Why the replica may be stale; None if it is current, or if this node is no manager."""
    try:
        return backend.stale_reason()
    except Unavailable:
        return None


def require_cluster(backend: Backend) -> Cluster:
    """The cluster object. Raises NotASwarmManager or Unavailable."""
    cluster = backend.view().cluster
    if cluster is None:
        raise Unavailable(
            "this manager does not have the cluster's state yet: the cluster is being created, "
            "or the manager is still catching up"
        )
    return cluster


def manager_view(call: ApiCall) -> StoreView | None:
    """This manager's copy of the cluster state; None on a node that is no manager."""
    try:
        return call.backend.view()
    except Unavailable:
        return None


async def fresh_view(call: ApiCall) -> StoreView:
    """Wait for up-to-date cluster state. A GET may get stale state, and is then marked as stale.

    Raises NotASwarmManager; for writes also NoQuorum, LeaderTimeout, and ReplicaBehind.
    """
    backend = call.backend
    backend.view()  # raises when this is no manager
    if call.exchange.request.method not in {"GET", "HEAD"}:
        await backend.barrier()
    elif not backend.has_lease() and not backend.stale_reason():
        call.stale_reasons.extend(filter(None, [await check_staleness(backend)]))
    await call.gate.wait()  # all that waited for one barrier wake together
    return backend.view()


async def check_staleness(backend: Backend) -> Unavailable | None:
    """Why this manager's state may be stale, after a short wait to catch up; None if current."""
    if reason := stale_reason(backend):
        return reason
    try:
        await backend.barrier(within=READ_BARRIER_TIMEOUT)
    except UNCONFIRMED as exc:
        return exc
    return None


def require_unedited(view: StoreView, stored: Node | Cluster, version: int) -> None:
    """Raise OutOfSequence if a user edited the object after the client read ``version``.

    Status updates by the managers since that version are no conflict.
    """
    if not view.last_edit_index(stored.id) <= version <= stored.version:
        raise OutOfSequence("the swarm" if isinstance(stored, Cluster) else f"node {stored.id}")
