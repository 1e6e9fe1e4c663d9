"""The DNS server for tasks, on the gateway address of each of the node's networks.

Clients are untrusted, so everything is bounded: sizes, pending queries (in total and for each
client), connections and time. Names of the cluster are answered at once. Other queries are
forwarded, each in its own trio task.
"""

import logging
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

import dns.rcode
import trio

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.dns import messages, upstreams
from swarmlet.net.dns.files import NameTable
from swarmlet.net.dns.messages import DnsQuery, ResponseTemplate
from swarmlet.net.plan.dns_names import DnsAnswerKind, DnsClient, DnsIndex
from swarmlet.runtime.clock import Rng
from swarmlet.runtime.wakeup import Wakeup

#: Limits of concurrent forwarded queries. Each has a socket or two for at most 3.5 s. Docker's own
#: resolver allows 1,024 for each container; this limit is for the whole node.
MAX_FORWARDED: Final = 512
MAX_FORWARDED_PER_CLIENT: Final = 128

MAX_CONNECTIONS: Final = 256
MAX_CONNECTIONS_PER_CLIENT: Final = 32

#: Seconds after which an idle TCP connection is closed (RFC 7766, 6.2.3).
IDLE_TIMEOUT: Final = 10.0

#: Timeout in seconds for sending a response to a TCP client that does not read.
SEND_TIMEOUT: Final = 5.0

#: Queries to read from one socket before other tasks may run.
BATCH: Final = 32

#: Response templates that are cached until the table changes: a few megabytes at most.
MAX_TEMPLATES: Final = 4_096

#: Longer queries have options that differ each time (cookies), so they are not cached.
MAX_CACHED_QUERY: Final = 128

#: Seconds before a failed bind is retried.
BIND_RETRY: Final = 2.0

#: Seconds that a stopping server waits for pending queries.
DRAIN_TIMEOUT: Final = 2.0

#: Listen on an address before its bridge exists (ip(7)); Python has no name for it.
_IP_FREEBIND: Final = 15

_BACKLOG: Final = 128

log = logging.getLogger(__name__)


class DnsServer:
    """A DNS server that answers from the latest name table, and forwards other queries."""

    def __init__(self, upstream_servers: upstreams.Upstreams, rng: Rng) -> None:
        self._upstreams = upstream_servers
        self._rng = rng
        self._table = NameTable(tables=ForwardingTables())
        self._index = DnsIndex(self._table.tables)
        self._templates: dict[tuple[str, bool, bytes], ResponseTemplate] = {}
        self._changed = Wakeup()
        self._listeners: dict[tuple[str, int], trio.CancelScope] = {}
        self._forwards = _QueryLimiter(MAX_FORWARDED, MAX_FORWARDED_PER_CLIENT)
        self._connections = _QueryLimiter(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_CLIENT)

    def set_table(self, table: NameTable) -> None:
        self._index = DnsIndex(table.tables, table.nameservers)
        self._table = table
        self._templates.clear()
        self._changed.set()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. Reports its start after the first attempt to bind each address."""
        async with trio.open_nursery() as forwards, trio.open_nursery() as nursery:
            while True:
                self._changed.clear()
                await self._listen(nursery, forwards)
                task_status.started()
                task_status = trio.TASK_STATUS_IGNORED
                await self._changed.wait()

    async def drain(self) -> None:
        """Wait with a timeout until all forwarded queries are answered."""
        with trio.move_on_after(DRAIN_TIMEOUT):
            await self._forwards.wait_idle()

    # --- listening ------------------------------------------------------------------------------

    async def _listen(self, nursery: trio.Nursery, forwards: trio.Nursery) -> None:
        desired = {(address, self._table.port) for address in self._table.listen}
        for sockaddr in set(self._listeners) - desired:
            self._listeners.pop(sockaddr).cancel()
        for sockaddr in sorted(desired - set(self._listeners)):
            scope = self._listeners[sockaddr] = trio.CancelScope()
            await nursery.start(self._serve, sockaddr, scope, forwards)

    async def _serve(
        self,
        sockaddr: tuple[str, int],
        scope: trio.CancelScope,
        forwards: trio.Nursery,
        *,
        task_status: trio.TaskStatus[None],
    ) -> None:
        async def udp(sock: socket.socket) -> None:
            await self._serve_udp(sock, forwards)

        with scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(_listen_with_retry, sockaddr, socket.SOCK_DGRAM, udp)
                await nursery.start(
                    _listen_with_retry, sockaddr, socket.SOCK_STREAM, self._serve_tcp
                )
                task_status.started()

    # --- UDP ------------------------------------------------------------------------------------

    async def _serve_udp(self, sock: socket.socket, forwards: trio.Nursery) -> None:
        try:
            while True:
                await trio.lowlevel.wait_readable(sock)
                self._read_batch(sock, forwards)
        finally:
            # Connecting the socket makes the kernel deliver new queries only to our successor.
            # Queries that are already queued are still answered.
            with suppress(OSError):
                sock.connect(sock.getsockname())
            self._read_batch(sock, None)

    def _read_batch(self, sock: socket.socket, forwards: trio.Nursery | None) -> None:
        for _ in range(BATCH):
            try:
                wire, peer = sock.recvfrom(messages.MAX_QUERY + 1)
            except BlockingIOError:
                return
            with _log_errors():
                answer = self._decide(wire, peer[0], tcp=False)
                if isinstance(answer, _ForwardedQuery):
                    if forwards is not None and self._forwards.try_acquire(peer[0]):
                        forwards.start_soon(self._forward_udp, sock, peer, answer)
                        continue
                    answer = messages.error_response(answer.question, dns.rcode.SERVFAIL)
                _send(sock, answer, peer)

    async def _forward_udp(
        self, sock: socket.socket, peer: tuple[str, int], forward: "_ForwardedQuery"
    ) -> None:
        try:
            with _log_errors():
                _send(sock, await self._forward(forward, tcp=False), peer)
        finally:
            self._forwards.release(peer[0])

    # --- TCP ------------------------------------------------------------------------------------

    async def _serve_tcp(self, sock: socket.socket) -> None:
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(sock))
        await trio.serve_listeners(self._connection, [listener])

    async def _connection(self, stream: trio.SocketStream) -> None:
        with _log_errors(), suppress(trio.BrokenResourceError, OSError):
            host = stream.socket.getpeername()[0]
            if not self._connections.try_acquire(host):
                return  # the connection is closed, and the client may retry
            try:
                await self._serve_connection(stream, host)
            finally:
                self._connections.release(host)

    async def _serve_connection(self, stream: trio.SocketStream, host: str) -> None:
        """Answer the queries of a TCP connection in order."""
        while True:
            wire = b""
            with trio.move_on_after(IDLE_TIMEOUT):
                wire = await upstreams.read_framed(stream, largest=messages.MAX_QUERY)
            answer = self._decide(wire, host, tcp=True) if wire else b""
            if isinstance(answer, _ForwardedQuery):
                answer = await self._forward_for(answer, host)
            if not answer:
                return
            with trio.move_on_after(SEND_TIMEOUT) as sending:
                await stream.send_all(len(answer).to_bytes(2, "big") + answer)
            if sending.cancelled_caught:
                return

    async def _forward_for(self, forward: "_ForwardedQuery", host: str) -> bytes:
        if not self._forwards.try_acquire(host):
            return messages.error_response(forward.question, dns.rcode.SERVFAIL)
        try:
            return await self._forward(forward, tcp=True)
        finally:
            self._forwards.release(host)

    # --- answers --------------------------------------------------------------------------------

    def _decide(self, wire: bytes, host: str, *, tcp: bool) -> "bytes | _ForwardedQuery":
        """The response to a query, or the query to forward; b"" if the input is to be ignored."""
        key = (host, tcp, wire[2:])
        template = self._templates.get(key)
        if template is not None:
            return template.render(wire[:2], self._rng)
        question = messages.parse_query(wire)
        if question is None:
            return b""
        client = self._index.find_client(host)
        if client is None:  # clients outside our networks are refused
            return messages.error_response(question, dns.rcode.REFUSED)
        refusal = question.refusal
        if client.closed and not question.is_internet_class:  # internal networks never forward
            refusal = refusal or dns.rcode.REFUSED
        if refusal:
            return messages.error_response(question, refusal)
        answer = self._index.lookup(client, question.name, question.rtype)
        if answer.kind is DnsAnswerKind.FOREIGN or not question.is_internet_class:
            return _ForwardedQuery(wire, question, client)
        limit = messages.TCP_LARGEST if tcp else question.udp_size
        template = messages.response_template(question, answer, limit)
        if len(wire) <= MAX_CACHED_QUERY:
            if len(self._templates) >= MAX_TEMPLATES:
                self._templates.clear()
            self._templates[key] = template
        return template.render(wire[:2], self._rng)

    async def _forward(self, forward: "_ForwardedQuery", *, tcp: bool) -> bytes:
        servers = self._upstreams.choose(forward.client.nameservers, self._table.listen)
        question = forward.question
        answer = await self._upstreams.query(forward.wire, question.end, servers, tcp=tcp)
        return answer or messages.error_response(question, dns.rcode.SERVFAIL)


class _ForwardedQuery(NamedTuple):
    wire: bytes
    question: DnsQuery
    client: DnsClient


class _QueryLimiter:
    """Limits concurrent queries or connections, in total and for each client."""

    def __init__(self, limit: int, per_host: int) -> None:
        self._limit, self._per_host = limit, per_host
        self._host_counts: Counter[str] = Counter()
        self._total = 0
        self._idle = Wakeup()

    def try_acquire(self, host: str) -> bool:
        """Take a slot for a client; return False if a limit is reached."""
        if self._total >= self._limit or self._host_counts[host] >= self._per_host:
            return False
        self._total += 1
        self._host_counts[host] += 1
        return True

    def release(self, host: str) -> None:
        self._total -= 1
        self._host_counts[host] -= 1
        if not self._host_counts[host]:
            del self._host_counts[host]
        if not self._total:
            self._idle.notify()

    async def wait_idle(self) -> None:
        if self._total:
            await self._idle.wait()


async def _listen_with_retry(
    sockaddr: tuple[str, int],
    kind: socket.SocketKind,
    serve: Callable[[socket.socket], Awaitable[None]],
    *,
    task_status: trio.TaskStatus[None],
) -> None:
    """Bind and serve, and retry after a failure. Reports its start after the first attempt."""
    last_error = ""
    while True:
        try:
            with _open(sockaddr, kind) as sock:
                log.info("listening address=%s port=%d kind=%s", *sockaddr, kind.name)
                last_error = ""
                task_status.started()
                task_status = trio.TASK_STATUS_IGNORED
                await serve(sock)
        except OSError as exc:
            if last_error != str(exc):
                last_error = str(exc)
                log.warning(
                    "bind-failed address=%s port=%d kind=%s reason=%s formerly=address-not-had",
                    *sockaddr,
                    kind.name,
                    exc,
                )
        task_status.started()
        task_status = trio.TASK_STATUS_IGNORED
        await trio.sleep(BIND_RETRY)


def _open(sockaddr: tuple[str, int], kind: socket.SocketKind) -> socket.socket:
    sock = socket.socket(socket.AF_INET, kind)
    try:
        sock.settimeout(0.0)
        # Coexist with a server of the host that listens on all addresses, such as dnsmasq.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # A successor binds before this process exits, so that no query finds a closed port.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        sock.bind(sockaddr)
        if kind is socket.SOCK_STREAM:
            sock.listen(_BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock


def _send(sock: socket.socket, answer: bytes, peer: tuple[str, int]) -> None:
    """Send a response and ignore errors: the client will retry."""
    if answer:
        with suppress(OSError):
            sock.sendto(answer, peer)


@contextmanager
def _log_errors() -> Iterator[None]:
    """Log an exception instead of raising it, so that one bad query cannot stop the server."""
    try:
        yield
    except Exception:
        log.exception("dns-query-failed formerly=question-failed")
