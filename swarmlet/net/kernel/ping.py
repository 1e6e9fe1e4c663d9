"""Probes other nodes through the VXLAN device, by ICMP echo and by TCP."""

import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from swarmlet.model.diagnostics import Connectivity
from swarmlet.net.plan import icmp
from swarmlet.net.plan.constants import DEVICE
from swarmlet.runtime.clock import Rng

#: The number of nodes that are probed concurrently.
MAX_CONCURRENT: Final = 32

#: Attempts per node, and the timeout of each in seconds. They tolerate a lost packet.
TRIES: Final = 3
ANSWER_WITHIN: Final = 0.35

#: The size of a ping that fits any path.
SMALL: Final = 64

#: From linux/in.h: the device to send by. Unlike a bound socket, it receives from all.
_IP_UNICAST_IF: Final = 50

#: From linux/in.h: set "don't fragment", and ignore the cached path MTU.
_IP_MTU_DISCOVER: Final = 10
_IP_PMTUDISC_PROBE: Final = 3

#: From linux/icmp.h: a bit for each type of message that a raw socket does not get.
_SOL_RAW: Final = 255
_ICMP_FILTER: Final = 1
_ALL_BUT_REPLIES: Final = ~1

_LARGEST: Final = 65_535

#: Seconds between the pings of two groups of nodes, so that their replies fit the socket's buffer.
_BURST_PAUSE: Final = 0.01

#: Packets to read before other tasks may run.
_READ_BATCH: Final = 256


class PingResults(NamedTuple):
    """For each address, the result of our pings, and the pings received from it meanwhile."""

    round_trip: dict[str, Connectivity]
    inbound: dict[str, Connectivity]
    #: The addresses to which this host's own firewall let no ping out.
    refused: frozenset[str] = frozenset()


async def ping_peers(
    addresses: Sequence[str], *, mtu: int, rng: Rng, device: str = DEVICE, tries: int = TRIES
) -> PingResults:
    """Ping each address with small packets and with unfragmented packets of ``mtu`` bytes.

    They leave by ``device``. Replies may use another one while the cluster changes its encryption.
    """
    try:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        sock = socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP)
    except OSError:  # no permission or no free descriptor, so nothing is known about the peers
        untried = dict.fromkeys(addresses, Connectivity.UNTRIED)
        return PingResults(untried, untried)
    with sock:
        try:
            index = socket.if_nametoindex(device)
            sock.setsockopt(socket.IPPROTO_IP, _IP_UNICAST_IF, index.to_bytes(4))
        except OSError:
            unreachable = dict.fromkeys(addresses, Connectivity.NONE)
            return PingResults(unreachable, unreachable)
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
        pinger = _Pinger(sock, mtu=mtu, ident=rng.getrandbits(16), tries=tries)
        return await pinger.ping_all(addresses)


async def answering_tcp(addresses: Sequence[str], port: int, *, device: str) -> set[str]:
    """The addresses that accept or refuse a TCP connection through a device."""
    answering: set[str] = set()
    limit = trio.Semaphore(MAX_CONCURRENT)

    async def connect(address: str) -> None:
        with (
            trio.move_on_after(TRIES * ANSWER_WITHIN),
            suppress(OSError),
            trio.socket.socket() as sock,
        ):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
            with suppress(ConnectionRefusedError):
                await sock.connect((address, port))
            answering.add(address)
        limit.release()

    async with trio.open_nursery() as nursery:
        for address in addresses:
            await limit.acquire()
            nursery.start_soon(connect, address)
    return answering


class EchoSocket:
    """Sends numbered pings, and reads the replies without waiting. Raises OSError if not opened."""

    def __init__(self, rng: Rng) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP)
        # Otherwise the pings of all other nodes would have to be read too.
        self._socket.setsockopt(_SOL_RAW, _ICMP_FILTER, _ALL_BUT_REPLIES)
        self._ident = rng.getrandbits(16)

    def close(self) -> None:
        self._socket.close()

    def send(self, device: str, address: str, number: int) -> bool:
        """Send a ping. Returns False if this host's own firewall refuses it."""
        try:
            index = socket.if_nametoindex(device)
            self._socket.setsockopt(socket.IPPROTO_IP, _IP_UNICAST_IF, index.to_bytes(4))
            self._socket.sendto(icmp.echo_request(self._ident, number, size=SMALL), (address, 0))
        except OSError as exc:
            return not isinstance(exc, PermissionError)
        return True

    def replies(self) -> dict[str, int]:
        """The number of the last ping that each address has answered since the previous call."""
        numbers: dict[str, int] = {}
        for _ in range(_READ_BATCH):
            try:
                packet, (address, _) = self._socket.recvfrom(_LARGEST)
            except BlockingIOError:
                break
            echo = icmp.parse_echo(packet)
            if echo is not None and echo.is_reply and echo.ident == self._ident:
                numbers[address] = echo.number
        return numbers


class _Pinger:
    """Pings many addresses through one raw socket, which must not block."""

    def __init__(self, sock: socket.socket, *, mtu: int, ident: int, tries: int) -> None:
        self._tries = tries
        self._socket = sock
        self._mtu = mtu
        self._ident = ident
        self._replies: dict[str, Connectivity] = {}
        self._requests_seen: dict[str, Connectivity] = {}
        self._refused: set[str] = set()
        self._unanswered: dict[str, int] = {}

    async def ping_all(self, addresses: Sequence[str]) -> PingResults:
        self._replies = dict.fromkeys(addresses, Connectivity.NONE)
        self._requests_seen = dict.fromkeys(addresses, Connectivity.NONE)
        self._unanswered = {address: number & 0xFFFF for number, address in enumerate(addresses)}
        for _ in range(self._tries):
            await self._send_all()
            with trio.move_on_after(ANSWER_WITHIN):
                while self._unanswered:
                    await trio.lowlevel.wait_readable(self._socket)
                    self._receive()
            self._receive()  # after a stall of this process, the replies may be waiting
            if not self._unanswered:
                break
        return PingResults(self._replies, self._requests_seen, frozenset(self._refused))

    async def _send_all(self) -> None:
        for count, (address, number) in enumerate(list(self._unanswered.items()), 1):
            for size in dict.fromkeys((SMALL, self._mtu)):
                self._send(address, number, size)
            if count % MAX_CONCURRENT == 0:
                await trio.sleep(_BURST_PAUSE)
                self._receive()

    def _send(self, address: str, number: int, size: int) -> None:
        try:
            self._socket.sendto(icmp.echo_request(self._ident, number, size=size), (address, 0))
        except PermissionError:
            self._refused.add(address)
        except OSError:
            return  # no route, a full queue, or too large for our own link

    def _receive(self) -> None:
        for _ in range(_READ_BATCH):
            try:
                packet, (address, _) = self._socket.recvfrom(_LARGEST)
            except BlockingIOError:
                return
            except OSError:
                continue  # an error caused by an earlier packet
            echo = icmp.parse_echo(packet)
            if echo is None or address not in self._replies:
                continue
            if not echo.is_reply:
                _record(self._requests_seen, address, full=echo.size > SMALL)
            elif echo.ident == self._ident:
                full = echo.size >= self._mtu
                _record(self._replies, address, full=full)
                if full:
                    self._unanswered.pop(address, None)


def _record(results: dict[str, Connectivity], address: str, *, full: bool) -> None:
    if full:
        results[address] = Connectivity.WELL
    elif results[address] is Connectivity.NONE:
        results[address] = Connectivity.SMALL
