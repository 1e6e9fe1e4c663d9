"""What a route's handler gets and returns, and how fresh the state is that it reads."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, TypeVar, TypeVarTuple
from urllib.parse import parse_qsl

import msgspec

from swarmlet.api.backend import Backend
from swarmlet.api.core import bodies
from swarmlet.api.http.exchange import Exchange
from swarmlet.engine.connection import RawHeaders
from swarmlet.engine.core.versions import clamp, format_version
from swarmlet.engine.http import EngineHttpClient, EngineResponse
from swarmlet.errors import (
    InvalidInput,
    LeaderTimeout,
    NoQuorum,
    OutOfSequence,
    ReplicaBehind,
    SwarmletError,
    Unavailable,
)
from swarmlet.model.defaults import READ_BARRIER_TIMEOUT
from swarmlet.model.objects import Cluster, Node
from swarmlet.runtime.pacing import RoundGate, run_step
from swarmlet.state.store import StoreView

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
Json = Any  # builtins that msgspec.json can encode


# --- requests and responses ---------------------------------------------------------------------

#: Largest JSON body: a config of 1000 KiB in base64, or a service with as much environment as
#: execve(2) takes, each with room to spare.
BODY_BYTES: Final = 4 * 1024 * 1024

#: A body of more bytes takes milliseconds in each step that reads it.
LARGE_BODY_BYTES: Final = 32 * 1024

#: Seconds for a JSON body to arrive: it is sent from memory by every client.
BODY_SECONDS: Final = 30.0

#: Seconds for an engine to change something: it waits for disks.
_CHANGE_SECONDS: Final = 120.0

#: Docker's words for no; everything else that is given means yes (api/server/httputils).
_NO: Final = frozenset({"", "0", "no", "false", "none"})

#: The words of flags that are checked (strconv.ParseBool); "" is one that was not given.
_TRUE: Final = frozenset({"1", "t", "true"})
_FALSE: Final = frozenset({"", "0", "f", "false"})


class ApiResponse(msgspec.Struct, frozen=True):
    """An answer of our own. ``body`` None means no bytes at all; bytes go out as they are.

    ``stream`` sends the body through the exchange, which was started, instead.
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


class ApiCall(msgspec.Struct, frozen=True, kw_only=True):
    """One call of a route: who can answer it, and what was asked.

    ``metrics`` has the text of all metrics made. ``doubts`` collects why the answer may be behind,
    for its reader. All calls share ``gate``.
    """

    backend: Backend
    engine: EngineHttpClient
    exchange: Exchange
    gate: RoundGate
    metrics: Callable[[], Awaitable[bytes]]
    version: tuple[int, int]
    params: Mapping[str, str]
    query: Mapping[str, str]
    doubts: list[str] = msgspec.field(default_factory=list[str])
    _parsed: list[Json] = msgspec.field(default_factory=list[Json])

    async def engine_path(self, path: str) -> str:
        """A path of the engine's, in the client's version or the nearest that it speaks."""
        return f"/v{format_version(clamp(self.version, await self.engine.versions()))}{path}"

    async def request_engine(self, method: str, path: str, body: Json = None) -> EngineResponse:
        """Ask the engine in the client's version. Raises EngineError, EngineUnavailable."""
        data = b"" if body is None else msgspec.json.encode(body)
        return await self.engine.request(
            method, path, seconds=_CHANGE_SECONDS, body=data, version=self.version
        )

    def flag(self, name: str) -> bool:
        """A yes or no of the query, where Docker takes any other word for yes."""
        return self.query.get(name, "").strip().lower() not in _NO

    def checked_flag(self, name: str) -> bool:
        """A yes or no of the query, where Docker refuses other words. Raises InvalidInput."""
        text = self.query.get(name, "")
        if text.lower() not in _TRUE | _FALSE:
            raise InvalidInput(f"invalid value for {name}: {text}")
        return text.lower() in _TRUE

    def object_version(self) -> int:
        """The ``version`` that an update names."""
        text = self.query.get("version", "")
        if not text.isascii() or not text.isdigit() or len(text) > 20:
            raise InvalidInput(f'invalid version "{text}": a number is needed')
        return int(text)

    async def body(self, kind: type[T]) -> T:
        """The request's JSON body."""
        return await self.step(bodies.convert, await self.parsed_body(), kind)

    async def parsed_body(self) -> Json:
        """The request's JSON body without a type. It is parsed once, and must not be changed."""
        if not self._parsed:
            self._parsed.append(await self.step(bodies.parse, await self.raw_body()))
        return self._parsed[0]

    async def step(self, work: Callable[[*Ts], T], *args: *Ts) -> T:
        """Do work that grows with the body: in a time slice if that is large, else at once."""
        if len(await self.raw_body()) > LARGE_BODY_BYTES:
            return await run_step(lambda: work(*args))
        return work(*args)

    async def raw_body(self) -> bytes:
        """The request's body, bounded."""
        return await self.exchange.read_body(limit=BODY_BYTES, seconds=BODY_SECONDS)


def parse_query(raw: bytes) -> dict[str, str]:
    """A query string; of a repeated name the first counts, as in Go."""
    try:
        pairs = parse_qsl(
            raw.decode("ascii"), keep_blank_values=True, errors="strict", max_num_fields=100
        )
    except (UnicodeDecodeError, ValueError) as exc:
        raise InvalidInput(f"malformed query: {exc}") from exc
    return dict(reversed(pairs))


def error_response(exc: SwarmletError) -> ApiResponse:
    """The body that tells a client what went wrong, and how to go on."""
    body = {"message": exc.message, "code": exc.code}
    if exc.advice:
        body["advice"] = exc.advice
    status = getattr(exc, "status", exc.http_status)  # the engine's own, if it was the engine's
    return ApiResponse(body, status)


# --- freshness ----------------------------------------------------------------------------------
# A response reflects the last acknowledged write, or is marked as stale.
#
# A read waits until this manager's replica has every write that was acknowledged before, on
# whichever manager (ReadIndex, Raft §6.4). Where nobody can confirm that, a reader gets what is
# known, at once or nearly so, and is told why it may be behind; a writer is refused. A leader
# that holds a lease answers readers without asking.

#: Why nobody can confirm that the replica is up to date.
UNCONFIRMED: Final = (NoQuorum, LeaderTimeout, ReplicaBehind)


def stale_reason(backend: Backend) -> str:
    """Why the replica may be behind; "" when it is not, or when this is no manager at all."""
    try:
        return backend.stale_reason()
    except Unavailable:
        return ""


def require_cluster(backend: Backend) -> Cluster:
    """The cluster object. Raises NotASwarmManager or Unavailable."""
    cluster = backend.view().cluster
    if cluster is None:
        raise Unavailable(
            "this manager does not have the cluster's state yet: the cluster is being created, "
            "or the manager is still catching up"
        )
    return cluster


async def fresh_view(call: ApiCall) -> StoreView:
    """The replica, brought up to now; for readers, marked when it may be behind.

    Raises NotASwarmManager; for writers also NoQuorum, LeaderTimeout, and ReplicaBehind.
    """
    backend = call.backend
    backend.view()  # raises when this is no manager
    if call.exchange.request.method not in {"GET", "HEAD"}:
        await backend.barrier()
    elif not backend.has_lease() and not backend.stale_reason():
        call.doubts.extend(await _stale_reasons(backend))
    await call.gate.wait()  # all that waited for one barrier wake together
    return backend.view()


async def check_staleness(backend: Backend) -> str:
    """Why the replica may be behind, as far as can be found out at once; "" when it is not."""
    return stale_reason(backend) or next(iter(await _stale_reasons(backend)), "")


async def _stale_reasons(backend: Backend) -> list[str]:
    try:
        await backend.barrier(within=READ_BARRIER_TIMEOUT)
    except UNCONFIRMED as exc:
        return [exc.message]
    return []


def require_unedited(view: StoreView, stored: Node | Cluster, version: int) -> None:
    """Refuse a change of what a person changed since ``version``, which its client read.

    What managers noted there meanwhile is no reason: the change is made on the present version.
    Raises OutOfSequence.
    """
    if not view.last_edit_index(stored.id) <= version <= stored.version:
        raise OutOfSequence("the swarm" if isinstance(stored, Cluster) else f"node {stored.id}")
