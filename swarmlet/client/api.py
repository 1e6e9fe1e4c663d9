"""The synchronous API client of the command line, over any transport of :mod:`.dial`.

It uses the standard library's ``http.client``;
trio stays on the daemon's side (docs/design/cli.md).
"""

import json
import socket
import ssl
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from http.client import HTTPResponse
from typing import Final, TypeVar
from urllib.parse import quote, urlencode

from swarmlet import __version__
from swarmlet.client.connections import IdleConnections, close_connection, dial, dial_duplex
from swarmlet.client.dial import (
    DEFAULT_SOCKET,
    DaemonAddress,
    DaemonTimeout,
    DaemonUnreachable,
    ManagerGone,
    NoneReachable,
    SocketDenied,
    SshAddress,
    TlsAddress,
    connection_errors,
)
from swarmlet.client.duplex import CHUNK, DuplexStream
from swarmlet.errors import UNKNOWN_ROUTE, About, NoQuorum, NotSupported, SwarmletError
from swarmlet.model import older_replies
from swarmlet.model.json_types import Json

T = TypeVar("T")

#: Seconds for an answer. Writes without a quorum fail within 2 s; joining may take longer.
TIMEOUT: Final = 60.0

#: Timeout in seconds for init, join and leave, which wait until the cluster has the change.
FORMING: Final = 120.0

#: Connection timeouts in seconds while another manager remains to be tried; ssh needs longer.
DIAL_TIMEOUT: Final = 4.0
SSH_DIAL_TIMEOUT: Final = 15.0

#: Header of an answer that comes from a replica which may be behind; its value says why.
STALE_HEADER: Final = "Swarmlet-Stale"

#: The code of the error that this reason belongs to, such as ``no-quorum``.
_STALE_CODE_HEADER: Final = "Swarmlet-Stale-Code"

#: Set on the same answers while something is wrong with this node's part in the cluster.
ERROR_HEADER: Final = "Swarmlet-Error"

#: The header with the ID of the answering node, on every response that is not the engine's.
NODE_HEADER: Final = "Swarmlet-Node"

#: The User-Agent, which the cluster records in the history of changes.
_PROGRAM: Final = f"swarmlet/{__version__}"

_TAR: Final = "application/x-tar"


class RemoteError(SwarmletError):
    """An error response of the daemon, with its HTTP status, error code and exit status."""

    def __init__(
        self, status: int, message: str, *, code: str, advice: str, about: About | None = None
    ) -> None:
        super().__init__(message, advice=advice, about=about)
        kind = _errors_by_code(SwarmletError).get(code)
        self.status = status
        self.remote_code = code or _CODE_BY_STATUS.get(status, "failed")
        self.remote_exit_status = kind.exit_status if kind else _EXIT_BY_STATUS.get(status, 1)

    def missing_name(self, kind: str, names: Iterable[str]) -> str:
        """Which of ``names`` this error reports as not found; "" if it is about something else."""
        if self.about is None:
            return older_replies.name_not_found(self.message, kind, names)
        missing = self.about.names if self.about.kind == kind else ()
        return next((name for name in names if name in missing), "")


def is_unknown_route(error: SwarmletError) -> bool:
    """Whether the daemon is too old for a route. A missing object has the same status and code."""
    if error.about is None:
        return older_replies.is_unknown_route(error.message)
    return error.about == UNKNOWN_ROUTE


def is_unsupported(error: RemoteError) -> bool:
    """Whether the daemon is too old for a route, or declines it because another manager is."""
    return is_unknown_route(error) or error.status == NotSupported.http_status


@contextmanager
def if_route_is_unknown(refusal: SwarmletError) -> Generator[None]:
    """Raise ``refusal`` if the daemon is too old for a request in the block."""
    try:
        yield
    except RemoteError as error:
        if is_unknown_route(error):
            raise refusal from error
        raise


#: For answers without a code: those that the daemon passes on from the local engine.
_EXIT_BY_STATUS: Final = {400: 8, 403: 7, 404: 3, 409: 4, 501: 16, 503: 6}
_CODE_BY_STATUS: Final = {
    400: "invalid",
    403: "not-allowed",
    404: "not-found",
    409: "conflict",
    501: "not-supported",
    503: "unavailable",
}


class Client:
    """An API client for a daemon. Each call opens a connection, except over ssh.

    If the daemon at ``path`` does not answer, the ``others`` are tried, and the first that answers
    becomes ``path``; ``on_switch`` is called with it. ``on_stale`` is called with the reason when a
    response may be outdated (no quorum), and ``on_error`` with a problem that the node has or that
    the request has caused. Clients with the same ``idle`` use each other's ssh connections.
    """

    def __init__(
        self,
        path: DaemonAddress = DEFAULT_SOCKET,
        others: Sequence[DaemonAddress] = (),
        *,
        timeout: float = TIMEOUT,
        on_stale: Callable[[str], None] | None = None,
        on_error: Callable[[str], None] | None = None,
        idle: IdleConnections | None = None,
    ) -> None:
        self.path = path
        self.others = tuple(others)
        self.timeout = timeout
        self.on_stale = on_stale
        self.on_error = on_error
        self.on_switch: Callable[[DaemonAddress], None] | None = None
        #: Names who asks for a change, for the cluster's history.
        self.find_person: Callable[[], str] = str
        #: Whether an answer was marked as stale because the managers had no leader.
        self.saw_no_leader = False
        self._node_id = ""
        self._idle = idle or IdleConnections()
        self._owns_idle = idle is None

    def close(self) -> None:
        """Close the idle connections, unless they are shared: their owner closes those."""
        if self._owns_idle:
            self._idle.close()

    @property
    def is_over_ssh(self) -> bool:
        return isinstance(self.path, SshAddress)

    def node_id(self) -> str:
        """Return the daemon's node ID, "" outside a cluster, from the last response or a ping.

        ``/info`` has it too, but waits for the engine.
        """
        if not self._node_id:
            self._exchange("HEAD", "/_ping", None, {})
        return self._node_id

    def get(self, path: str, query: Mapping[str, str] | None = None) -> Json:
        """GET; returns the decoded JSON body. Raises RemoteError or DaemonUnreachable."""
        return self.call("GET", path, query=query)

    def find(self, path: str, query: Mapping[str, str] | None = None) -> Json | None:
        """GET one object; None if there is none. Raises as :meth:`get`."""
        try:
            return self.get(path, query)
        except RemoteError as error:
            if error.status != 404:
                raise
            return None

    def post(
        self,
        path: str,
        body: Json = None,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Json:
        """POST a JSON body; returns the decoded JSON answer or None."""
        return self.call("POST", path, body=body, query=query, headers=headers)

    def delete(self, path: str, query: Mapping[str, str] | None = None) -> Json:
        """DELETE; returns the decoded JSON answer or None."""
        return self.call("DELETE", path, query=query)

    def call(
        self,
        method: str,
        path: str,
        *,
        body: Json = None,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Json:
        """Make one call. ``path`` is taken as it is; quote names with :func:`quote_segment`."""
        target = f"{path}?{urlencode(query)}" if query else path
        data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
        sent = {"Content-Type": "application/json"} if data is not None else {}
        if method != "GET" and (person := self.find_person()):
            sent["Swarmlet-Person"] = quote(person, errors="replace")
        status, stale, raw = self._exchange(method, target, data, sent | dict(headers or {}))
        if stale and self.on_stale is not None:
            self.on_stale(stale)
        if status >= 400:
            raise _refusal(status, raw)
        return self._decode(raw)

    def _decode(self, raw: bytes) -> Json:
        try:
            return json.loads(raw) if raw.strip() else None
        except ValueError as exc:
            raise DaemonUnreachable(self.path, "the answer is not JSON") from exc

    def stream(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        on_open: Callable[[socket.socket], object] | None = None,
    ) -> Iterator[bytes]:
        """GET a streaming response, and yield its chunks as they arrive. Raises as :meth:`get`.

        ``on_open`` receives the socket, so that another thread can end the stream by shutting it
        down.
        """
        target = f"{path}?{urlencode(query)}" if query else path
        connection = self._connect_any(dial)
        try:
            with self.connection_errors():
                connection.sock.settimeout(self.timeout)
                connection.request("GET", target)
                sock = connection.sock
                response = self._check_response(connection.getresponse())
                sock.settimeout(None)  # a stream may be idle for any time
            if on_open is not None:
                on_open(sock)
            while True:
                with self.connection_errors():
                    piece = response.read1(CHUNK)
                if not piece:
                    return
                yield piece
        finally:
            close_connection(connection)

    def stream_json(self, path: str, query: Mapping[str, str] | None = None) -> Iterator[Json]:
        """GET a stream of JSON lines, and decode each one. Raises as :meth:`get`."""
        return map(json.loads, split_lines(self.stream(path, query)))

    def head(self, path: str, query: Mapping[str, str], header: str) -> str:
        """Send a HEAD request, and return one header of the response.

        Raises as :meth:`get` does, but without the daemon's message, since there is no body.
        """
        connection = self._connect_any(dial)
        try:
            with self.connection_errors():
                connection.sock.settimeout(self.timeout)
                connection.request("HEAD", f"{path}?{urlencode(query)}")
                return self._check_response(connection.getresponse()).getheader(header, "")
        finally:
            close_connection(connection)

    def upload(self, path: str, query: Mapping[str, str], archive: Iterable[bytes]) -> Json:
        """PUT a tar archive of any size. Returns and raises as :meth:`post`."""
        target = f"{path}?{urlencode(query)}"
        connection = self._connect_any(dial)
        try:
            with self.connection_errors():
                connection.sock.settimeout(None)  # the other end waits for its disk
                # A refusal does not wait for the body, and says more than the broken pipe.
                with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                    connection.request("PUT", target, archive, {"Content-Type": _TAR})
                return self._decode(self._check_response(connection.getresponse()).read())
        finally:
            close_connection(connection)

    @contextmanager
    def upgrade(self, path: str, body: Json) -> Generator[DuplexStream]:
        """POST with an HTTP upgrade, and yield the raw stream. Raises as :meth:`post`."""
        headers = {"Content-Type": "application/json", "Connection": "Upgrade", "Upgrade": "tcp"}
        connection, duplex = self._connect_any(self._idle.dial_duplex)
        try:
            with self.connection_errors():
                duplex.settimeout(self.timeout)
                connection.request("POST", path, body=json.dumps(body), headers=headers)
                self._check_response(connection.getresponse())
                duplex.settimeout(None)
            yield duplex
        finally:
            close_connection(connection)

    @contextmanager
    def connection_after(self, path: str) -> Generator[DuplexStream]:
        """GET a path on a new connection, then yield the connection for another program to use."""
        connection, duplex = self._connect_any(dial_duplex)
        try:
            with self.connection_errors():
                duplex.settimeout(self.timeout)
                connection.request("GET", path)
                self._check_response(connection.getresponse()).read()
                duplex.settimeout(None)
            yield duplex
        finally:
            close_connection(connection)

    def _check_response(self, response: HTTPResponse) -> HTTPResponse:
        if response.status >= 400:
            raise _refusal(response.status, response.read())
        return response

    def _exchange(
        self, method: str, target: str, data: bytes | None, headers: Mapping[str, str]
    ) -> tuple[int, str, bytes]:
        """Send a request; return the status, the reason why it may be stale, and the body."""
        connection = self._idle.take(self.path) or self._connect_any(self._idle.dial)
        keep = isinstance(self.path, SshAddress)  # a new ssh connection takes 0.3 s
        try:
            with self.connection_errors():
                connection.sock.settimeout(self.timeout)
                # This header spares the daemon the wait for another request.
                close_header = {} if keep else {"Connection": "close"}
                sent = {"User-Agent": _PROGRAM, **close_header, **headers}
                connection.request(method, target, body=data, headers=sent)
                response = connection.getresponse()
                body = response.read()
        except BaseException:
            close_connection(connection)
            raise
        if keep and connection.sock is not None:
            self._idle.keep(connection)
        else:
            close_connection(connection)
        self._node_id = response.getheader(NODE_HEADER, self._node_id)
        self.saw_no_leader |= _lacks_leader(response)
        if self.on_error is not None and (problem := response.getheader(ERROR_HEADER)):
            self.on_error(problem)
        return response.status, response.getheader(STALE_HEADER, ""), body

    def _connect_any(self, connect: Callable[..., T]) -> T:
        """Connect to the first manager that answers, or else to another daemon that does.

        Raises DaemonUnreachable if none does.
        """
        failed: dict[DaemonAddress, DaemonUnreachable] = {}
        addresses = tuple(dict.fromkeys((self.path, *self.others)))
        for address, timeout in self._attempts(addresses, failed):
            try:
                connection = connect(address, timeout, needs_manager=len(addresses) > 1)
            except DaemonUnreachable as error:
                failed[address] = error
                if len(addresses) == 1:
                    raise
                continue
            self.others = addresses
            self.path = address
            if failed and self.on_switch is not None:
                self.on_switch(address)
            return connection
        if other := next((a for a, e in failed.items() if isinstance(e, ManagerGone)), None):
            # That daemon will only say that it is no manager, which hides the real cause.
            for failure in failed.values():
                if self.on_error is not None and not isinstance(failure, ManagerGone):
                    self.on_error(f"{failure.message}: {failure.why}; asking {other} instead")
            self.path, self.others = other, ()
            return connect(other, self.timeout)
        raise NoneReachable(failed)

    def _attempts(
        self, addresses: Sequence[DaemonAddress], failed: Mapping[DaemonAddress, DaemonUnreachable]
    ) -> Iterator[tuple[DaemonAddress, float]]:
        """The addresses to try, with their timeouts. The caller adds each failure to ``failed``."""
        *earlier, last = addresses
        hurried = []
        for address in earlier:
            dial_timeout = SSH_DIAL_TIMEOUT if isinstance(address, SshAddress) else DIAL_TIMEOUT
            yield address, min(self.timeout, dial_timeout)
            if dial_timeout < self.timeout and isinstance(failed[address], DaemonTimeout):
                hurried.append(address)
        yield last, self.timeout
        # A manager that is only slow gets the time that the last address has not used.
        if not isinstance(failed[last], DaemonTimeout):
            for address in hurried:
                yield address, self.timeout / len(hurried)

    def connection_errors(self) -> AbstractContextManager[None]:
        """Turn socket and TLS errors into errors that name the daemon's address."""
        return connection_errors(self.path, self.timeout)


def split_lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield each line of a stream when it is complete, unless it is empty."""
    pieces: list[bytes] = []
    for chunk in chunks:
        *complete, rest = chunk.split(b"\n")
        for piece in complete:
            if line := b"".join([*pieces, piece]):
                yield line
            pieces.clear()
        pieces.append(rest)


def quote_segment(name: str) -> str:
    return quote(name, safe="")


def encode_filters(**criteria: list[str]) -> dict[str, str]:
    """Encode Docker's ``filters`` query parameter, in the form ``{"name": ["a"]}``."""
    return {"filters": json.dumps(criteria)} if criteria else {}


def _errors_by_code(cls: type[SwarmletError]) -> dict[str, type[SwarmletError]]:
    classes = {cls.code: cls}
    for sub in cls.__subclasses__():
        classes |= _errors_by_code(sub)
    return classes


def _lacks_leader(response: HTTPResponse) -> bool:
    if code := response.getheader(_STALE_CODE_HEADER):
        return code == NoQuorum.code
    return older_replies.is_stale_without_leader(response.getheader(STALE_HEADER, ""))


def _refusal(status: int, raw: bytes) -> RemoteError:
    try:
        body = json.loads(raw)
        message, code, advice = (str(body.get(k, "")) for k in ("message", "code", "advice"))
        missing = body.get("missing")
        about = About(missing["kind"], tuple(missing["names"])) if missing else None
    except (ValueError, AttributeError, LookupError, TypeError):
        text = raw.decode(errors="replace").strip()
        return RemoteError(status, text or f"status {status}", code="", advice="")
    message = message or f"status {status}"
    return RemoteError(status, message, code=code, advice=advice, about=about)


__all__ = [
    "DEFAULT_SOCKET",
    "FORMING",
    "STALE_HEADER",
    "Client",
    "DaemonAddress",
    "DaemonTimeout",
    "DaemonUnreachable",
    "RemoteError",
    "SocketDenied",
    "SshAddress",
    "TlsAddress",
    "encode_filters",
    "if_route_is_unknown",
    "is_unknown_route",
    "is_unsupported",
    "quote_segment",
]
