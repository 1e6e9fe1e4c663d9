"""Finds the upstream DNS servers, and forwards queries to them.

Responses are relayed unchanged, so EDNS and DNSSEC work. A query is forwarded by the protocol that
it arrived with; after a truncated response the client retries over TCP.
"""

import ipaddress
import itertools
import math
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import trio

from swarmlet.model.networks import is_ip_address
from swarmlet.net.detached.files import WatchedFile
from swarmlet.net.dns import messages
from swarmlet.net.dns.files import PORT
from swarmlet.runtime.clock import Rng

RESOLV_CONF: Final = Path("/etc/resolv.conf")

#: The total timeout in seconds. Docker's own resolver, our client, gives up after 4 s.
ANSWER_WITHIN: Final = 3.5

#: Seconds without a response after which the next server is queried as well.
HEDGE_DELAY: Final = 0.6

#: Attempts with a single server. With several servers, each gets two.
TRIES: Final = 3

#: Seconds for which a server is tried last after a later one answered first.
SLOW_FOR: Final = 15.0

#: The same limit as in the C library.
MAX_UPSTREAMS: Final = 3

#: The C library's default if resolv.conf names no server.
_DEFAULT_SERVERS: Final[tuple[str, ...]] = ("127.0.0.1",)

#: The minimum seconds between checks of resolv.conf.
_RELOAD_INTERVAL: Final = 1.0


def parse_nameservers(text: str) -> tuple[str, ...]:
    servers = []
    for line in text.splitlines():
        match line.split():
            case ["nameserver", address, *_] if is_ip_address(address):
                servers.append(address)
            case _:
                pass
    return tuple(servers[:MAX_UPSTREAMS]) or _DEFAULT_SERVERS


class Upstreams:
    """Chooses upstream DNS servers, and queries them at ``port``."""

    def __init__(self, rng: Rng, *, port: int = PORT, resolv_conf: Path = RESOLV_CONF) -> None:
        self._rng = rng
        self._port = port
        self._file = WatchedFile(resolv_conf)
        self._host = _DEFAULT_SERVERS
        self._read_at = -math.inf
        self._slow: dict[str, float] = {}

    def choose(self, configured: Iterable[str], own_addresses: Iterable[str]) -> list[str]:
        """The servers for a task: the ``configured`` ones, or else the host's; slow ones last.

        It excludes ``own_addresses``, which would loop, and configured loopback addresses, which
        mean the container but would reach the node.
        """
        excluded = set(own_addresses)
        usable = [
            a for a in configured if is_ip_address(a) and a not in excluded and not _is_loopback(a)
        ]
        if not usable:
            usable = [address for address in self._host_nameservers() if address not in excluded]
        now = trio.current_time()
        return sorted(
            usable[:MAX_UPSTREAMS], key=lambda address: self._slow.get(address, 0.0) > now
        )

    async def query(self, question: bytes, end: int, servers: list[str], *, tcp: bool) -> bytes:
        """Query the servers in turn, moving on when one fails or is slow; b"" if none responds.

        ``end`` is the end of the question section. Returns the first good response, or else the
        last error response.
        """
        # Use a random id: the client's may be guessable, which would allow forged responses.
        query = self._rng.getrandbits(16).to_bytes(2, "big") + question[2:]
        race = _HedgedQuery(query, end, tcp=tcp, port=self._port)
        rounds = max(TRIES, 2 * len(servers)) if servers else 0
        with trio.move_on_after(ANSWER_WITHIN):
            async with trio.open_nursery() as nursery:
                for server in itertools.islice(itertools.cycle(servers), rounds):
                    if server in race.done:
                        continue
                    finished = trio.Event()
                    nursery.start_soon(race.run, server, finished, nursery.cancel_scope)
                    with trio.move_on_after(HEDGE_DELAY):
                        await finished.wait()
        if race.winner:
            self._record_slow_servers(race)
        return question[:2] + race.answer[2:] if race.answer else b""

    def _record_slow_servers(self, race: "_HedgedQuery") -> None:
        self._slow.pop(race.winner, None)
        if len(self._slow) > 1000:  # specs may name any number of servers
            self._slow.clear()
        until = trio.current_time() + SLOW_FOR
        self._slow |= dict.fromkeys(race.queried - race.done, until)

    def _host_nameservers(self) -> tuple[str, ...]:
        """The servers in the host's resolv.conf. The small file is read without a thread."""
        now = trio.current_time()
        if now - self._read_at >= _RELOAD_INTERVAL:
            self._read_at = now
            if self._file.changed():
                try:
                    text = self._file.path.read_text(errors="replace")
                except OSError:
                    text = ""
                self._host = parse_nameservers(text)
        return self._host


class _HedgedQuery:
    """One query, sent to several servers. ``done`` are those that responded or failed."""

    def __init__(self, question: bytes, end: int, *, tcp: bool, port: int) -> None:
        self._question, self._end, self._tcp, self._port = question, end, tcp, port
        self.answer = b""
        self.winner = ""
        self.queried: set[str] = set()
        self.done: set[str] = set()

    async def run(self, server: str, ended: trio.Event, scope: trio.CancelScope) -> None:
        """Query one server. A good response cancels ``scope``."""
        self.queried.add(server)
        try:
            answer = await (self._query_tcp if self._tcp else self._query_udp)(server)
        except (OSError, trio.BrokenResourceError):  # closed port, or no route
            self.done.add(server)
        else:
            self.done.add(server)
            if answer and not self.winner:
                self.answer = answer
                if not messages.is_server_failure(answer):
                    self.winner = server
                    scope.cancel()
        finally:
            ended.set()

    async def _query_udp(self, server: str) -> bytes:
        with trio.socket.socket(_family(server), socket.SOCK_DGRAM) as sock:
            # A connected socket drops packets from other senders, and reports a closed port.
            await sock.connect((server, self._port))
            await sock.send(self._question)
            while True:
                answer = await sock.recv(messages.TCP_LARGEST)
                if messages.is_response_to(self._question, self._end, answer):
                    return answer

    async def _query_tcp(self, server: str) -> bytes:
        with trio.socket.socket(_family(server), socket.SOCK_STREAM) as sock:
            await sock.connect((server, self._port))
            stream = trio.SocketStream(sock)
            await stream.send_all(len(self._question).to_bytes(2, "big") + self._question)
            answer = await read_framed(stream, largest=messages.TCP_LARGEST)
            return answer if messages.is_response_to(self._question, self._end, answer) else b""


async def read_framed(stream: trio.abc.ReceiveStream, *, largest: int) -> bytes:
    """One message of a TCP stream (RFC 1035, 4.2.2); b"" at its end, or if it is too large."""
    length = int.from_bytes(await _receive_exactly(stream, 2), "big")
    return await _receive_exactly(stream, length) if length <= largest else b""


async def _receive_exactly(stream: trio.abc.ReceiveStream, count: int) -> bytes:
    parts = []
    while count:
        part = await stream.receive_some(count)
        if not part:
            return b""
        parts.append(part)
        count -= len(part)
    return b"".join(parts)


def _is_loopback(address: str) -> bool:
    """Whether an IPv4 or IPv6 address is a loopback or the unspecified address."""
    ip = ipaddress.ip_address(address)
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return ip.is_loopback or ip.is_unspecified


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
