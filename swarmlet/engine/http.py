"""HTTP to one Docker Engine, in an API version that it speaks, also after it was replaced.

Foreign exceptions end here: a caller meets :class:`EngineUnavailable` (no answer; trying again may
help), :class:`NotFound` (404) and :class:`EngineError` (the engine refused, in its own words).
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Final
from urllib.parse import urlencode

import h11
import msgspec
import trio

from swarmlet.engine.connection import FOREVER, Connector, EngineConnection, RawHeaders
from swarmlet.engine.core import dialect
from swarmlet.engine.core.dialect import EngineDialect, EngineRequest, Json
from swarmlet.engine.core.lines import LineSplitter
from swarmlet.engine.core.versions import (
    NEWEST_API,
    OLDEST_API,
    ApiVersion,
    EngineVersions,
    clamp,
    format_version,
    parse_version,
)
from swarmlet.errors import (
    ENGINE_RULES_BACK,
    EngineError,
    EngineRulesGone,
    EngineUnavailable,
    NotFound,
)
from swarmlet.runtime.clock import Seconds

#: Seconds for an engine to answer a ping: it needs a millisecond, unless it hangs.
_PING_SECONDS: Final = Seconds(2.0)

#: Seconds for an answer to a small question. ``/info`` of an engine with thousands of containers
#: takes two or three.
_ANSWER_SECONDS: Final = 10.0

#: Largest answer that is read into memory: a list of some 64,000 containers with many labels.
_ANSWER_BYTES: Final = 256 * 1024 * 1024

#: What is shown of an error that is not in JSON: engines say one sentence.
_MAX_ERROR_BYTES: Final = 1000

#: What iptables says, and an engine passes on, when the engine's own chains are not there: to a
#: rule in one of them, and (by nf_tables, legacy) to a rule that leads to one.
_MISSING_CHAIN: Final = re.compile(
    r"No chain/target/match by that name"
    r"|Chain 'DOCKER[\w-]*' does not exist"
    r"|Couldn't load target `DOCKER"
)


class EngineResponse(msgspec.Struct, frozen=True):
    """A whole answer of the engine."""

    status: int
    headers: RawHeaders
    body: bytes

    def header(self, name: bytes) -> str:
        """The value of a header (named in lower case), "" when absent."""
        return next((v.decode("latin-1") for k, v in self.headers if k == name), "")


class EngineHttpClient:
    """The way to an engine.

    Each answer of an engine names the engine's release. When another one answers, what was known of
    its versions is asked again.
    """

    def __init__(self, connect: Connector) -> None:
        self._connect = connect
        self._versions: EngineVersions | None = None
        self._versions_current = False  # what it speaks: false again after it was replaced
        self._release: RawHeaders = []
        self._versions_lock = trio.Lock()

    # --- connections ----------------------------------------------------------------------------

    async def open(self) -> EngineConnection:
        """Connect, for one request. Raises EngineUnavailable."""
        return EngineConnection(await self.connect(), self._track_release)

    async def connect(self) -> trio.abc.HalfCloseableStream:
        """Connect. Raises EngineUnavailable."""
        try:
            return await self._connect()
        except EngineUnavailable:
            self._versions_current = False  # whatever answers next may be another version
            raise

    def _track_release(self, headers: RawHeaders) -> None:
        release = [pair for pair in headers if pair[0] in {b"server", b"api-version"}]
        if release != self._release:
            self._release = release
            self._versions_current = False

    # --- versions -------------------------------------------------------------------------------

    @property
    def api_version(self) -> str:
        """The API version that swarmlet's own calls use (``1.41``), "" before the first one."""
        return format_version(clamp(NEWEST_API, self._versions)) if self._versions else ""

    @property
    def dialect(self) -> EngineDialect:
        """How the engine that answered last differs from others."""
        return dialect.detect_dialect(dict(self._release).get(b"server", b"").decode("latin-1"))

    async def versions(self, within: Seconds = _PING_SECONDS) -> EngineVersions:
        """What the engine speaks; asked once for each release of it that answers.

        Raises EngineUnavailable if it does not answer at all ``within`` these seconds.
        """
        if self._versions is None or not self._versions_current:
            async with self._versions_lock:
                if self._versions is None or not self._versions_current:
                    self._versions = await self._fetch_versions(within)
                    self._versions_current = True
        return self._versions

    async def _fetch_versions(self, within: Seconds) -> EngineVersions:
        ping = await self.request("GET", "/_ping", seconds=within)
        if oldest := self.dialect.oldest_api:
            newest = parse_version(ping.header(b"api-version"))
            return EngineVersions(oldest=oldest, newest=newest)
        answer = await self.request("GET", "/version", seconds=_ANSWER_SECONDS)
        reported = msgspec.json.decode(answer.body, type=_Version)
        newest = parse_version(reported.ApiVersion)
        if newest < OLDEST_API:
            raise EngineError(
                f"the Docker Engine offers API {reported.ApiVersion}, "
                f"swarmlet needs {format_version(OLDEST_API)} (Docker 20.10) or newer",
                status=400,
            )
        return EngineVersions(
            oldest=parse_version(reported.MinAPIVersion),
            newest=newest,
            builder=ping.header(b"builder-version"),
            experimental=ping.header(b"docker-experimental") == "true",
        )

    # --- calls that answer JSON -----------------------------------------------------------------

    async def call(self, request: EngineRequest) -> Json:
        """Return the answer, None for an empty one."""
        async with self._open_response(request) as tunnel:
            raw = await _read_body(tunnel, request.read_timeout)
        return _json_of(raw) if raw.strip() else None

    async def probe(self, request: EngineRequest) -> None:
        """Return when the engine has begun to answer, whatever it says."""
        async with self._open_response(request):
            pass

    @asynccontextmanager
    async def stream_objects(self, request: EngineRequest) -> AsyncIterator[AsyncIterator[Json]]:
        """The objects of an answer that goes on; it has begun once this is entered."""
        async with (
            self._open_response(request) as tunnel,
            aclosing(_objects(tunnel, request.read_timeout)) as objects,
        ):
            yield objects

    @asynccontextmanager
    async def stream_bytes(self, request: EngineRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        """The pieces of an answer, however long it is silent once it has begun."""
        async with self._open_response(request) as tunnel, aclosing(tunnel.iter_body()) as pieces:
            yield pieces

    # --- calls for others: the API's clients, managers of other nodes ---------------------------

    async def get(self, target: str, version: ApiVersion | None = None) -> EngineResponse:
        """GET a small answer, from an engine that answers at all.

        Raises EngineUnavailable, or EngineError for a status >= 400.
        """
        await self.request("GET", "/_ping", seconds=_PING_SECONDS)
        return await self.request("GET", target, seconds=_ANSWER_SECONDS, version=version)

    async def request(
        self,
        method: str,
        target: str,
        *,
        seconds: float,
        body: bytes = b"",
        version: ApiVersion | None = None,
    ) -> EngineResponse:
        """Ask, with JSON or nothing. Raises EngineUnavailable, or EngineError (status >= 400)."""
        request = EngineRequest(
            method, target, body=msgspec.Raw(body) if body else None, version=version
        )
        with trio.move_on_after(seconds):
            tunnel, head = await self._begin(request._replace(read_timeout=FOREVER))
            try:
                raw = await _read_body(tunnel, FOREVER)
            finally:
                await tunnel.aclose()
            if head.status_code >= 400:
                raise EngineError(_message(head.status_code, raw), status=head.status_code)
            return EngineResponse(head.status_code, list(head.headers), raw)
        raise EngineUnavailable(f"the Docker Engine did not answer within {seconds:g} s")

    @asynccontextmanager
    async def stream(self, target: str) -> AsyncIterator[AsyncIterator[bytes]]:
        """GET an answer piece by piece, for as long as it goes on; it has begun inside.

        Raises EngineUnavailable, also when it breaks off; NotFound, or EngineError.
        """
        request = EngineRequest("GET", target, read_timeout=FOREVER, version=None)
        async with self.stream_bytes(request) as pieces:
            yield pieces

    # --- one request ----------------------------------------------------------------------------

    @asynccontextmanager
    async def _open_response(self, request: EngineRequest) -> AsyncIterator[EngineConnection]:
        """The engine has accepted this, and begun to answer. Raises its refusal."""
        tunnel, head = await self._begin(request)
        try:
            if head.status_code >= 400:
                raise _refusal(head.status_code, await _read_body(tunnel, request.read_timeout))
            yield tunnel
        finally:
            await tunnel.aclose()

    async def _begin(self, request: EngineRequest) -> tuple[EngineConnection, h11.Response]:
        """Ask; return when an answer has begun.

        An engine that was replaced may refuse the version of its predecessor. It has done nothing
        then, and is asked again.
        """
        tunnel, head = await self._try(request)
        if head.status_code == 400 and request.version is not None and not self._versions_current:
            await tunnel.aclose()
            tunnel, head = await self._try(request)
        return tunnel, head

    async def _try(self, request: EngineRequest) -> tuple[EngineConnection, h11.Response]:
        target = request.path + (f"?{urlencode(request.query)}" if request.query else "")
        if request.version is not None:
            versions = await self.versions(request.read_timeout)
            target = f"/v{format_version(clamp(request.version, versions))}{target}"
        content = b"" if request.body is None else msgspec.json.encode(request.body)
        headers = {"Host": "docker", **(request.headers or {})}
        if request.method != "GET":
            headers["Content-Length"] = str(len(content))
        if content:
            headers["Content-Type"] = "application/json"
        tunnel = await self.open()
        try:
            await tunnel.send(
                h11.Request(method=request.method, target=target, headers=list(headers.items()))
            )
            if content:
                await tunnel.send(h11.Data(data=content))
            await tunnel.send(h11.EndOfMessage())
            return tunnel, await tunnel.read_response(request.read_timeout)
        except BaseException:
            await tunnel.aclose()
            raise


class _Version(msgspec.Struct):
    """The part of ``GET /version`` that is needed."""

    ApiVersion: str
    MinAPIVersion: str = "1.24"


class _Error(msgspec.Struct):
    message: str = ""


async def _read_body(tunnel: EngineConnection, silence: Seconds) -> bytes:
    """Read the body of one answer into memory."""
    body = bytearray()
    async with aclosing(tunnel.iter_body(silence)) as pieces:
        async for piece in pieces:
            body += piece
            if len(body) > _ANSWER_BYTES:
                raise EngineUnavailable("the Docker Engine's answer is too long")
    return bytes(body)


async def _objects(tunnel: EngineConnection, silence: Seconds) -> AsyncGenerator[Json, None]:
    """A stream of JSON objects; engines end each with a newline."""
    lines = LineSplitter()
    while not isinstance(event := await tunnel.next_event(silence), h11.EndOfMessage):
        if isinstance(event, h11.Data):
            for line in lines.feed(bytes(event.data)):
                if line.strip():
                    yield _json_of(line)
    if (rest := lines.flush()).strip():
        yield _json_of(rest)


def _refusal(status: int, raw: bytes) -> EngineError | NotFound | EngineRulesGone:
    message = _message(status, raw)
    if _MISSING_CHAIN.search(message):
        return EngineRulesGone(
            f"the Docker Engine's firewall rules are gone: {message}", advice=ENGINE_RULES_BACK
        )
    return NotFound(message) if status == 404 else EngineError(message, status=status)


def _message(status: int, raw: bytes) -> str:
    try:
        return msgspec.json.decode(raw, type=_Error).message
    except msgspec.MsgspecError:
        text = raw[:_MAX_ERROR_BYTES].decode(errors="replace").strip()
        return text or f"the Docker Engine answered with status {status}"


def _json_of(raw: bytes) -> Json:
    try:
        return msgspec.json.decode(raw)
    except msgspec.DecodeError as exc:
        raise EngineUnavailable(
            f"the Docker Engine sent an answer that is not JSON: {exc}"
        ) from exc
