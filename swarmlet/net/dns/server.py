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
from typing import Final

import dns.rcode
import trio

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.dns import messages, upstreams
from swarmlet.net.dns.files import NameTable
from swarmlet.net.dns.messages import DnsQuery, ResponseTemplate
from swarmlet.net.plan.dns_names import DnsAnswerKind, DnsClient, DnsIndex
from swarmlet.runtime.clock import Rng

#: Questions for others that are under way at once. Each has a socket or two, and lives 3.5 s at
#: most; Docker's own resolver allows 1,024 for each container, and this is for a node.
MAX_FORWARDED: Final = 512
MAX_FORWARDED_PER_CLIENT: Final = 128

MAX_CONNECTIONS: Final = 256
MAX_CONNECTIONS_PER_CLIENT: Final = 32

#: A connection that asks nothing for so long is closed (RFC 7766, 6.2.3: some seconds).
IDLE_FOR: Final = 10.0

#: For one answer to leave by TCP: on one machine only an asker that does not read takes long.
SEND_WITHIN: Final = 5.0

#: Questions that are read before others get their turn.
BATCH: Final = 32

#: Frames of answers that are kept until the table changes: a few megabytes at most.
MAX_TEMPLATES: Final = 4_096

#: Longer questions have options that differ each time (cookies): keeping them helps nobody.
LONGEST_KEPT: Final = 128

#: An address that another program has, or that the kernel refuses, is asked for again.
LISTEN_AGAIN_AFTER: Final = 2.0

#: A server that ends gives questions under way this long.
RETIRE_WITHIN: Final = 2.0

#: Listen on an address before its bridge exists (ip(7)); Python has no name for it.
_IP_FREEBIND: Final = 15

_BACKLOG: Final = 128

log = logging.getLogger(__name__)


class DnsServer:
    """Answers from its latest table; ``run`` serves, ``set_table`` changes the table."""

    def __init__(self, ask: upstreams.Upstreams, rng: Rng) -> None:
        self._upstreams = ask
        self._rng = rng
        self._table = NameTable(tables=ForwardingTables())
        self._names = DnsIndex(self._table.tables)
        self._frames: dict[tuple[str, bool, bytes], ResponseTemplate] = {}
        self._changed = trio.Event()
        self._listeners: dict[tuple[str, int], trio.CancelScope] = {}
        self._forwards = _QueryLimiter(MAX_FORWARDED, MAX_FORWARDED_PER_CLIENT)
        self._connections = _QueryLimiter(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_CLIENT)

    def set_table(self, table: NameTable) -> None:
        """Answer from this table from the next question on."""
        self._names = DnsIndex(table.tables, table.nameservers)
        self._table = table
        self._frames.clear()
        self._changed.set()
        self._changed = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve; started once each address has been listened on, or could not be."""
        async with trio.open_nursery() as forwards, trio.open_nursery() as nursery:
            while True:
                changed = self._changed
                await self._listen(nursery, forwards)
                task_status.started()
                task_status = trio.TASK_STATUS_IGNORED
                await changed.wait()

    async def drain(self) -> None:
        """Wait until what is under way is answered, for a while; then ``run`` may be cancelled."""
        with trio.move_on_after(RETIRE_WITHIN):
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
            # A connected socket gets nothing from others: from here on the kernel gives questions
            # to our successor's socket alone, and those that came before are answered.
            with suppress(OSError):
                sock.connect(sock.getsockname())
            self._read_batch(sock, None)

    def _read_batch(self, sock: socket.socket, forwards: trio.Nursery | None) -> None:
        for _ in range(BATCH):
            try:
                wire, peer = sock.recvfrom(messages.LARGEST_QUESTION + 1)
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
                return  # closed: the asker may come back
            try:
                await self._serve_connection(stream, host)
            finally:
                self._connections.release(host)

    async def _serve_connection(self, stream: trio.SocketStream, host: str) -> None:
        """Answer one question after the other, in order."""
        while True:
            wire = b""
            with trio.move_on_after(IDLE_FOR):
                wire = await upstreams.read_framed(stream, largest=messages.LARGEST_QUESTION)
            answer = self._decide(wire, host, tcp=True) if wire else b""
            if isinstance(answer, _ForwardedQuery):
                answer = await self._forward_for(answer, host)
            if not answer:
                return
            with trio.move_on_after(SEND_WITHIN) as sending:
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
        """An answer, or what must be asked of others; b"" for what deserves none."""
        key = (host, tcp, wire[2:])
        frame = self._frames.get(key)
        if frame is not None:
            return frame.render(wire[:2], self._rng)
        question = messages.parse_query(wire)
        if question is None:
            return b""
        client = self._names.find_client(host)
        if client is None:  # who is not in our networks has other resolvers
            return messages.error_response(question, dns.rcode.REFUSED)
        refusal = question.refusal
        if (
            client.closed and not question.is_internet_class
        ):  # nothing of internal networks goes out
            refusal = refusal or dns.rcode.REFUSED
        if refusal:
            return messages.error_response(question, refusal)
        answer = self._names.lookup(client, question.name, question.rtype)
        if answer.kind is DnsAnswerKind.FOREIGN or not question.is_internet_class:
            return _ForwardedQuery(wire, question, client)
        limit = messages.TCP_LARGEST if tcp else question.udp_size
        frame = messages.response_template(question, answer, limit)
        if len(wire) <= LONGEST_KEPT:
            if len(self._frames) >= MAX_TEMPLATES:
                self._frames.clear()
            self._frames[key] = frame
        return frame.render(wire[:2], self._rng)

    async def _forward(self, forward: "_ForwardedQuery", *, tcp: bool) -> bytes:
        servers = self._upstreams.choose(forward.client.nameservers, self._table.listen)
        question = forward.question
        answer = await self._upstreams.query(forward.wire, question.end, servers, tcp=tcp)
        return answer or messages.error_response(question, dns.rcode.SERVFAIL)


class _ForwardedQuery:
    """A question that others must answer."""

    __slots__ = ("client", "question", "wire")

    def __init__(self, wire: bytes, question: DnsQuery, client: DnsClient) -> None:
        self.wire, self.question, self.client = wire, question, client


class _QueryLimiter:
    """Counts what is under way, in all and for each asker."""

    def __init__(self, limit: int, per_host: int) -> None:
        self._limit, self._per_host = limit, per_host
        self._host_counts: Counter[str] = Counter()
        self._total = 0
        self._idle = trio.Event()

    def try_acquire(self, host: str) -> bool:
        """Whether there is room for one more, which is counted then."""
        if self._total >= self._limit or self._host_counts[host] >= self._per_host:
            return False
        self._total += 1
        self._host_counts[host] += 1
        return True

    def release(self, host: str) -> None:
        """One less."""
        self._total -= 1
        self._host_counts[host] -= 1
        if not self._host_counts[host]:
            del self._host_counts[host]
        if not self._total:
            self._idle.set()

    async def wait_idle(self) -> None:
        """Wait until nothing is under way."""
        if self._total:
            self._idle = trio.Event()
            await self._idle.wait()


async def _listen_with_retry(
    sockaddr: tuple[str, int],
    kind: socket.SocketKind,
    serve: Callable[[socket.socket], Awaitable[None]],
    *,
    task_status: trio.TaskStatus[None],
) -> None:
    """Listen and serve; an address that cannot be had is asked for again. Started either way."""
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
        await trio.sleep(LISTEN_AGAIN_AFTER)


def _open(sockaddr: tuple[str, int], kind: socket.SocketKind) -> socket.socket:
    sock = socket.socket(socket.AF_INET, kind)
    try:
        sock.settimeout(0.0)
        # A server of the host's that listens on all addresses, as dnsmasq does, stays where it is.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # The next version listens before this one ends, so that no question meets a closed port.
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
    """Send, or not: an asker that gets no answer asks again."""
    if answer:
        with suppress(OSError):
            sock.sendto(answer, peer)


@contextmanager
def _log_errors() -> Iterator[None]:
    """One question that brings out a mistake of ours must not take the names from all tasks."""
    try:
        yield
    except Exception:
        log.exception("dns-query-failed formerly=question-failed")
