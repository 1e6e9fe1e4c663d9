"""TCP between simulated machines: delays, cuts in one or both directions, and closed ports.

TLS handshakes are real, with the nodes' contexts and certificates. The data after them is not
encrypted.
"""

import errno
import itertools
import math
import ssl
from collections import deque
from contextlib import nullcontext, suppress
from typing import NamedTuple
from weakref import WeakKeyDictionary

import trio
from swarmlet.rpc.listener import KEEPALIVE_IDLE, UNACKNOWLEDGED_FOR
from swarmlet.rpc.tls_stream import TlsStream

#: Seconds after which the kernel gives up a connection whose bytes are not acknowledged.
GIVES_UP_AFTER = UNACKNOWLEDGED_FOR / 1000


class Handshake(NamedTuple):
    protocol: str
    client_certificate: tuple[bytes, dict]
    server_certificate: tuple[bytes, dict]
    client_error: ssl.SSLError | None
    server_error: ssl.SSLError | None


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext, name: str) -> Handshake:
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(down, up, server_hostname=name),
        server.wrap_bio(up, down, server_side=True),
    )
    errors: list[ssl.SSLError | None] = [None, None]
    for side in (0, 1, 0, 1, 0, 1):  # a server may ask for another key share first
        try:
            with suppress(ssl.SSLWantReadError):
                ends[side].do_handshake()
        except ssl.SSLError as exc:
            errors[side] = exc.with_traceback(None)
            break
    shown = _peer_of(ends[0]) if not errors[0] else (b"", {})
    given = _peer_of(ends[1]) if not any(errors) else (b"", {})
    return Handshake(ends[0].selected_alpn_protocol() or "", given, shown, *errors)


def _peer_of(end: ssl.SSLObject) -> tuple[bytes, dict]:
    return end.getpeercert(binary_form=True) or b"", end.getpeercert() or {}


class Stream(TlsStream):
    """One end of a connection. Each chunk carries a ``note``: its sender's state when sent."""

    socket = nullcontext()

    def __init__(self, network: "Network", process, *, is_client: bool) -> None:
        self.network, self.process, self.is_client = network, process, is_client
        self.peer: Stream = self
        self.protocol, self.peer_certificate, self.is_peer_verified = "", b"", False
        self.note = None
        self.is_closed = False
        self._number = next(network.numbers)
        self._context: ssl.SSLContext | None = None
        self._server_name = ""
        self._handshake: Handshake | None = None
        self._arrivals: deque[tuple[float, bytes, object]] = deque()
        self._unsent: list[tuple[bytes, object]] = []
        self._gives_up_at = math.inf
        self._reader: trio.lowlevel.Task | None = None
        network.streams[self._number] = self

    @property
    def local_host(self) -> str:
        return self.process.machine.address

    def secure(self, context: ssl.SSLContext, *, server_name: str = "", **_: object) -> "Stream":
        self._context, self._server_name = context, server_name
        return self

    def allow_stalls(self) -> None:
        """Do nothing: a simulated connection has no timeout for a full window."""

    async def do_handshake(self) -> None:
        try:
            done = await self._exchange_hellos()
        except BaseException:
            self.close()
            raise
        self.protocol = done.protocol
        self.peer_certificate, self.is_peer_verified = (
            done.server_certificate if self.is_client else done.client_certificate
        )

    async def _exchange_hellos(self) -> Handshake:
        if self.is_client:
            await self.send_all(b"hello")
        if not await self.receive_some():
            raise trio.BrokenResourceError("it was closed, or timed out")
        if not self.is_client:
            client = self.peer
            done = self.network.handshake(client._context, self._context, client._server_name)
            self._handshake = client._handshake = done
            self.send_nowait(b"done")
        done = self._handshake
        # In TLS 1.3, a client has finished before the server looks at its certificate.
        if error := done.client_error or (None if self.is_client else done.server_error):
            raise trio.BrokenResourceError from error
        return done

    def _passes(self) -> bool:
        return self.network.passes(self.process.machine, self.peer.process.machine, self.is_client)

    def send_nowait(self, data: bytes) -> int:
        if self.is_closed or self._is_broken():
            return 0
        self._unsent.append((data, self.process.history()))
        if self.network.is_troubled or not self.peer.process.is_alive:
            self.reassess(timeout=GIVES_UP_AFTER)
        else:
            self._deliver()
        return len(data)

    def _deliver(self, extra: float = 0.0) -> None:
        peer, arrival = self.peer, self.network.clock.now + self.network.delay(self) + extra
        if peer._arrivals:
            arrival = max(arrival, peer._arrivals[-1][0])
        peer._arrivals.extend((arrival, data, note) for data, note in self._unsent)
        self._unsent.clear()
        self.network.clock.call_at(arrival, peer._wake)
        if self.is_closed:
            self.network.streams.pop(self._number, None)

    def reassess(self, *, timeout: float = KEEPALIVE_IDLE + GIVES_UP_AFTER) -> None:
        """Deliver what the network now lets through, or set a timeout if the path is blocked."""
        if self._is_broken():
            return
        passes = self._passes()
        if passes and self._unsent:
            self._deliver(0.0 if timeout == GIVES_UP_AFTER else self.network.rng.random())
        if passes and self.peer._passes():
            self._gives_up_at = math.inf
        elif not self.is_closed:
            self._gives_up_at = min(self._gives_up_at, self.network.clock.now + timeout)
            self.network.clock.call_at(self._gives_up_at, self._wake)

    def _is_broken(self) -> bool:
        return self._gives_up_at <= self.network.clock.now

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._require_open()
        if data:
            self.send_nowait(bytes(data))
        await trio.lowlevel.cancel_shielded_checkpoint()

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    def _require_open(self) -> None:
        if self.is_closed:
            raise trio.ClosedResourceError("the connection was closed")
        if self._is_broken():
            raise trio.BrokenResourceError from TimeoutError(errno.ETIMEDOUT, "timed out")

    def is_readable(self) -> bool:
        return self.is_closed or self._due() <= self.network.clock.now

    def _due(self) -> float:
        return min(self._arrivals[0][0] if self._arrivals else math.inf, self._gives_up_at)

    def receive_nowait(self, max_bytes: int | None = None) -> bytes | None:
        self._require_open()
        if not self.is_readable():
            return None
        arrival, data, self.note = self._arrivals[0]
        if max_bytes and len(data) > max_bytes:
            self._arrivals[0] = (arrival, data[max_bytes:], self.note)
            return data[:max_bytes]
        if data:  # the end stays
            self._arrivals.popleft()
        return data

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while True:
            if self.is_readable():
                await trio.lowlevel.checkpoint()
            else:
                self._reader = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(self._abort)
            if (data := self.receive_nowait(max_bytes)) is not None:
                return data

    def _abort(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._reader = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _wake(self) -> None:
        if self._reader is not None:
            trio.lowlevel.reschedule(self._reader)
            self._reader = None

    def fileno(self) -> int:
        return self._number

    def close(self) -> None:
        """Close this end. The peer gets EOF as soon as the network lets it through."""
        if not self.is_closed:
            if self._is_broken() or not self.process.is_alive:
                self._unsent.clear()
            self.is_closed, self._gives_up_at = True, math.inf
            self._unsent.append((b"", None))
            self._wake()
            self.reassess(timeout=GIVES_UP_AFTER)

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()


class Listener(trio.abc.Listener):
    def __init__(self, network: "Network", process, port: int) -> None:
        self.process = process
        self._network, self._address = network, (process.machine.address, port)
        self.queue, self._callers = trio.open_memory_channel(math.inf)
        if (other := network.listeners.get(self._address)) and other.process.is_alive:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        network.listeners[self._address] = self

    async def accept(self) -> Stream:
        return await self._callers.receive()

    async def aclose(self) -> None:
        if self._network.listeners.get(self._address) is self:
            del self._network.listeners[self._address]
        with suppress(trio.WouldBlock):
            while True:
                self._callers.receive_nowait().close()
        await trio.lowlevel.checkpoint()


class Poller:
    """``select.poll`` for these streams."""

    def __init__(self, network: "Network") -> None:
        self._network, self._streams = network, {}

    def register(self, descriptor: int, _events: int) -> None:
        self._streams[descriptor] = self._network.streams.get(descriptor)

    def unregister(self, descriptor: int) -> None:
        del self._streams[descriptor]

    def poll(self, _timeout: int) -> list[tuple[int, int]]:
        return [(n, 1) for n, stream in self._streams.items() if not stream or stream.is_readable()]


class Network:
    def __init__(self, clock, rng, machines: dict) -> None:
        self.clock = clock
        self.rng = rng
        self.latency = 0.0005
        #: The share of sends that are lost once, and come a retransmission later.
        self.loss = 0.0
        #: Pairs of names: packets from the first to the second are dropped.
        self.cuts: set[tuple[str, str]] = set()
        #: Like ``cuts``, but only for connections that the first machine opens: a closed port.
        self.closed_ports: set[tuple[str, str]] = set()
        self.is_troubled = False
        self.streams: dict[int, Stream] = {}
        self.listeners: dict[tuple[str, int], Listener] = {}
        self.numbers = itertools.count()
        self._machines = machines
        self._handshakes: WeakKeyDictionary = WeakKeyDictionary()

    def changed(self) -> None:
        """Re-check all streams; call after changing cuts, closed ports or a machine's power."""
        is_dark = any(not machine.is_running for machine in self._machines.values())
        self.is_troubled = bool(self.cuts or self.closed_ports or is_dark)
        for stream in list(self.streams.values()):
            stream.reassess()

    def passes(self, source, target, dials: bool = True) -> bool:
        pair = (source.name, target.name)
        is_dropped = pair in self.cuts or (dials and pair in self.closed_ports)
        return source.is_running and target.is_running and (source is target or not is_dropped)

    def connects(self, source, target) -> bool:
        return self.passes(source, target) and self.passes(target, source, False)

    def delay(self, stream: Stream) -> float:
        if stream.process.machine is stream.peer.process.machine:
            return 0.00005
        is_lost = self.loss and self.rng.random() < self.loss
        return self.latency * (1 + self.rng.random()) + (0.2 if is_lost else 0)

    def handshake(self, client: ssl.SSLContext, server: ssl.SSLContext, name: str) -> Handshake:
        known = self._handshakes.setdefault(client, WeakKeyDictionary()).setdefault(server, {})
        if name not in known:
            known[name] = shake_hands(client, server, name)
        return known[name]

    async def connect(self, process, host: str, port: int) -> Stream:
        source, pause = process.machine, 1.0
        host = source.address if host == "127.0.0.1" else host
        target = next((m for m in self._machines.values() if m.address == host), None)
        while not (process.is_alive and target and self.connects(source, target)):
            await trio.sleep(pause)
            pause *= 2
        await trio.sleep(0.0001 if target is source else 2 * self.latency)
        listener = self.listeners.get((host, port))
        if not (listener and listener.process.is_alive and process.is_alive):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        client_end = Stream(self, process, is_client=True)
        server_end = Stream(self, listener.process, is_client=False)
        client_end.peer, server_end.peer = server_end, client_end
        listener.queue.send_nowait(server_end)
        return client_end

    def disconnect(self, process) -> None:
        """Close all streams of a process that has ended."""
        for stream in list(self.streams.values()):
            if stream.process is process:
                stream.close()
