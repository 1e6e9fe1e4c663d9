"""An HTTP client for one engine. It negotiates the API version, also after an upgrade.

Callers get only :class:`EngineUnavailable` (no response; a retry may help), :class:`NotFound` (404)
and :class:`EngineError` (the engine refused, with its own message).
"""

import re
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from typing import Final
from urllib.parse import urlencode

import h11
import msgspec
import trio

from swarmlet.engine.connection import (
    FOREVER,
    Connector,
    EngineConnection,
    RawHeaders,
    ResponseHead,
)
from swarmlet.engine.core.dialect import EngineDialect, EngineRequest, detect_dialect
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
from swarmlet.model.json_types import Json
from swarmlet.runtime.clock import Seconds

#: Seconds for an engine to answer a ping: it needs a millisecond, unless it hangs.
_PING_SECONDS: Final = Seconds(2.0)

#: Timeout in seconds for a small request. ``/info`` takes two or three with thousands of
#: containers.
_RESPONSE_SECONDS: Final = 10.0

#: Largest answer that is read into memory: a list of some 64,000 containers with many labels.
_RESPONSE_BYTES: Final = 256 * 1024 * 1024

#: Bytes that are shown of an error that is not JSON.
_MAX_ERROR_BYTES: Final = 1000

#: The errors of iptables, passed on by the engine, when the engine's own chains are missing: for a
#: rule in such a chain, and (nf_tables, legacy) for a rule that jumps to one.
_MISSING_CHAIN: Final = re.compile(
    r"No chain/target/match by that name"
    r"|Chain 'DOCKER[\w-]*' does not exist"
    r"|Couldn't load target `DOCKER"
)


class EngineResponse(msgspec.Struct, frozen=True):
    status: int
    headers: RawHeaders
    body: bytes

    def header(self, name: bytes) -> str:
        """The value of a header (named in lower case), "" when absent."""
        return next((v.decode("latin-1") for k, v in self.headers if k == name), "")


class EngineHttpClient:
    """An HTTP client for a node's engine.

    It caches the engine's API versions, and fetches them again when the headers of a response show
    another version of the engine.
    """

    def __init__(self, connect: Connector) -> None:
        self._connect = connect
        self._versions: EngineVersions | None = None
        self._versions_current = False  # false again after the engine was replaced
        self._release: RawHeaders = []
        self._versions_lock = trio.Lock()

    # --- connections ----------------------------------------------------------------------------

    async def open(self) -> EngineConnection:
        """Open an HTTP connection to the engine, for one request. Raises EngineUnavailable."""
        return EngineConnection(await self.connect(), self._track_release)

    async def connect(self) -> trio.abc.HalfCloseableStream:
        """Open a raw stream to the engine. Raises EngineUnavailable."""
        try:
            return await self._connect()
        except EngineUnavailable:
            self._versions_current = False  # the engine may return as another version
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
        """The dialect of the engine that sent the last response."""
        return detect_dialect(dict(self._release).get(b"server", b"").decode("latin-1"))

    async def versions(self, within: Seconds = _PING_SECONDS) -> EngineVersions:
        """The API versions that the engine supports, cached until the engine is replaced.

        Raises EngineUnavailable if it does not answer a ping ``within`` these seconds.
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
        response = await self.request("GET", "/version", seconds=_RESPONSE_SECONDS)
        reported = msgspec.json.decode(response.body, type=_Version)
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
        """Send a request, and return the decoded JSON response; None for an empty one."""
        async with self._open_response(request) as connection:
            raw = await _read_body(connection, request.read_timeout)
        return _json_of(raw) if raw.strip() else None

    async def probe(self, request: EngineRequest) -> None:
        """Send a request and check its status, without reading the body of a success."""
        async with self._open_response(request):
            pass

    @asynccontextmanager
    async def stream_objects(self, request: EngineRequest) -> AsyncIterator[AsyncIterator[Json]]:
        """Stream the JSON objects of a response. Entering waits for the response's head."""
        async with (
            self.stream_bytes(request, request.read_timeout) as chunks,
            aclosing(_objects(chunks)) as objects,
        ):
            yield objects

    @asynccontextmanager
    async def stream_bytes(
        self, request: EngineRequest, silence: Seconds = FOREVER
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Stream the body of a response. ``silence`` is the timeout after its head."""
        async with (
            self._open_response(request) as connection,
            aclosing(connection.iter_body(silence)) as chunks,
        ):
            yield chunks

    async def upload(
        self, path: str, query: Mapping[str, str], chunks: AsyncIterable[bytes | bytearray]
    ) -> None:
        """PUT a body of unknown length. Unlike other requests, it cannot be sent again."""
        version = format_version(clamp(NEWEST_API, await self.versions(FOREVER)))
        target = f"/v{version}{path}?{urlencode(query)}"
        headers = [("Host", "docker"), ("Transfer-Encoding", "chunked")]
        async with aclosing(await self.open()) as connection:
            await connection.send(h11.Request(method="PUT", target=target, headers=headers))
            with suppress(EngineUnavailable):  # an engine that stops reading still says why
                async for chunk in chunks:
                    await connection.send(h11.Data(data=bytes(chunk)))
                await connection.send(h11.EndOfMessage())
            head = await connection.read_response()
            if head.status_code >= 400:
                raise _refusal(head.status_code, await _read_body(connection, FOREVER))

    async def upgrade(self, request: EngineRequest) -> trio.abc.HalfCloseableStream:
        """Send a request that takes over its connection, and return that. The caller closes it."""
        headers = {"Connection": "Upgrade", "Upgrade": "tcp"}
        connection, head = await self._begin(request._replace(headers=headers))
        if head.status_code < 400:
            return connection.raw()
        try:
            raise _refusal(head.status_code, await _read_body(connection, request.read_timeout))
        finally:
            await connection.aclose()

    # --- calls for others: the API's clients, managers of other nodes ---------------------------

    async def get(self, target: str, version: ApiVersion | None = None) -> EngineResponse:
        """GET a small response, after a ping that detects a hung engine quickly.

        Raises EngineUnavailable, or EngineError for a status >= 400.
        """
        await self.request("GET", "/_ping", seconds=_PING_SECONDS)
        return await self.request("GET", target, seconds=_RESPONSE_SECONDS, version=version)

    async def request(
        self,
        method: str,
        target: str,
        *,
        seconds: float,
        body: bytes = b"",
        version: ApiVersion | None = None,
    ) -> EngineResponse:
        """Send a request with a timeout. Raises EngineUnavailable, or EngineError (>= 400)."""
        request = EngineRequest(
            method, target, body=msgspec.Raw(body) if body else None, version=version
        )
        with trio.move_on_after(seconds):
            connection, head = await self._begin(request._replace(read_timeout=FOREVER))
            try:
                raw = await _read_body(connection, FOREVER)
            finally:
                await connection.aclose()
            if head.status_code >= 400:
                raise EngineError(_message(head.status_code, raw), status=head.status_code)
            return EngineResponse(head.status_code, list(head.headers), raw)
        raise EngineUnavailable(f"the Docker Engine did not answer within {seconds:g} s")

    def stream(self, target: str) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """GET a response as a stream of chunks. Entering waits for the response's head.

        Raises EngineUnavailable, also when it breaks off; NotFound, or EngineError.
        """
        return self.stream_bytes(EngineRequest("GET", target, read_timeout=FOREVER, version=None))

    # --- one request ----------------------------------------------------------------------------

    @asynccontextmanager
    async def _open_response(self, request: EngineRequest) -> AsyncIterator[EngineConnection]:
        """Send a request, and yield the connection after the head. An error status raises."""
        connection, head = await self._begin(request)
        try:
            if head.status_code >= 400:
                raise _refusal(head.status_code, await _read_body(connection, request.read_timeout))
            yield connection
        finally:
            await connection.aclose()

    async def _begin(self, request: EngineRequest) -> tuple[EngineConnection, ResponseHead]:
        """Send a request, and return the connection and the head of the response.

        If the engine was up- or downgraded and answers 400, the request is sent again with a newly
        negotiated API version.
        """
        connection, head = await self._send_once(request)
        if head.status_code == 400 and request.version is not None and not self._versions_current:
            await connection.aclose()
            connection, head = await self._send_once(request)
        return connection, head

    async def _send_once(self, request: EngineRequest) -> tuple[EngineConnection, ResponseHead]:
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
        connection = await self.open()
        try:
            await connection.send(
                h11.Request(method=request.method, target=target, headers=list(headers.items()))
            )
            # A write of its own: before 0.6, another node's proxy counts all of the first one as
            # the head, and would refuse a large body.
            if content:
                await connection.send(h11.Data(data=content))
            await connection.send(h11.EndOfMessage())
            return connection, await connection.read_response(request.read_timeout)
        except BaseException:
            await connection.aclose()
            raise


class _Version(msgspec.Struct):
    """The part of ``GET /version`` that is needed."""

    ApiVersion: str
    MinAPIVersion: str = "1.24"


class _Error(msgspec.Struct):
    message: str = ""


async def _read_body(connection: EngineConnection, read_timeout: Seconds) -> bytes:
    body = bytearray()
    async with aclosing(connection.iter_body(read_timeout)) as chunks:
        async for chunk in chunks:
            body += chunk
            if len(body) > _RESPONSE_BYTES:
                raise EngineUnavailable("the Docker Engine's answer is too long")
    return bytes(body)


async def _objects(chunks: AsyncIterator[bytes]) -> AsyncGenerator[Json, None]:
    """Yield the newline-separated JSON objects of a response's body."""
    lines = LineSplitter()
    async for chunk in chunks:
        for line in lines.feed(chunk):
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
