"""The streams between managers: dials, writes and reads them. Contains no Raft logic.

Each member dials every other one. Both directions of a stream are used, so a member that cannot
dial back (it was just added and has no addresses) answers on the inbound stream. Messages may be
lost or, when a stream replaces another, reordered; Raft tolerates that. The direction of each
stream is still reported to Raft, because agents and managers must be able to dial a leader.

A task reads each stream. An idle leader polls them with each heartbeat instead, because a wake-up
for each answer would be a third of its processor time.
"""

import math
import select
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Final

import trio
from trio.abc import Stream

from swarmlet.consensus.core.messages import (
    FrameReader,
    Ping,
    Pong,
    ProtocolError,
    RaftHeartbeat,
    RaftMessage,
    encode_frame,
)
from swarmlet.rpc.channel import SkippedMessages
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.clock import Rng, next_tick
from swarmlet.runtime.polling import poll_until
from swarmlet.runtime.wakeup import Wakeup

PeerDialer = Callable[[str], Awaitable[Stream]]

#: The limit on bytes queued for one stream; further frames are dropped. Raft's windows are smaller.
OUTBOX_BYTES: Final = 32 << 20

#: Seconds between a dialer's pings; twice as many if no message shares their write. A stream that
#: is silent for ``SILENCE`` is closed: after a partition, TCP alone backs off for many seconds.
PING_EVERY: Final = 1.0
SILENCE: Final = 4.0
DIAL_TIMEOUT: Final = 3.0
#: Timeout for the answer on an older stream when the same peer dials again.
ANSWER: Final = 1.0
#: Seconds between dial attempts, plus a random part of up to the same length.
REDIAL_AFTER: Final = 0.1

#: The limit on TLS records read from one stream in one poll, so that no peer blocks the loop.
_POLLED_RECORDS: Final = 64

_PING: Final = encode_frame(Ping())
_PONG: Final = encode_frame(Pong())
_RECEIVE_BYTES: Final = 256 << 10
_BROKEN: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError, ProtocolError)


class _PeerConnection:
    def __init__(self, peer: str, stream: Stream) -> None:
        self.peer = peer
        self._stream = stream
        self._reader = FrameReader(skipped=SkippedMessages(peer).add)
        self.expires_at = trio.current_time() + SILENCE
        self._is_writing = False
        self.has_answered = False
        self.scope = trio.CancelScope()
        self._frames: deque[bytes] = deque()
        self._size = 0
        self._has_frames = Wakeup()
        self._data_received = trio.Event()
        self._ping_due = math.inf

    async def keep_alive(self) -> None:
        """Send a ping whenever one is due and was not sent with a message, until cancelled."""
        while True:
            self.put(self._next_ping())
            await poll_until(self._is_ping_overdue, period=PING_EVERY)

    def _is_ping_overdue(self) -> bool:
        return trio.current_time() >= self._ping_due + PING_EVERY

    def _next_ping(self) -> bytes:
        self._ping_due = next_tick(trio.current_time(), PING_EVERY)
        return _PING

    def send(self, message: RaftMessage) -> None:
        """Send a message, and in the same write a ping that is due."""
        frame = encode_frame(message)
        if trio.current_time() >= self._ping_due:
            frame += self._next_ping()
        self.put(frame)

    async def is_responsive(self) -> bool:
        """Ping the peer, and return whether it answers in time: the stream may be half-open."""
        if self._data_received.is_set():
            self._data_received = trio.Event()
        reply_received = self._data_received
        self.put(_PING)
        with trio.move_on_after(ANSWER):
            await reply_received.wait()
        return reply_received.is_set()

    @property
    def has_backlog(self) -> bool:
        """Whether a further frame would have to wait for the writer task."""
        return bool(self._frames) or self._is_writing

    def put(self, frame: bytes) -> None:
        """Send or queue a frame, or drop it if the peer is far behind."""
        if not self.has_backlog and isinstance(self._stream, TlsStream):
            frame = frame[self._stream.send_nowait(frame) :]  # saves two turns of the event loop
        if frame and self._size + len(frame) <= OUTBOX_BYTES:
            self._frames.append(frame)
            self._size += len(frame)
            self._has_frames.set()

    def feed(self, data: bytes) -> Iterator[RaftMessage]:
        """Answer pings, and yield the other messages. Raises ProtocolError."""
        self.has_answered = True
        self._data_received.set()
        for message in self._reader.feed(data):
            if isinstance(message, Ping):
                self.put(_PONG)
            elif not isinstance(message, Pong):
                yield message

    def receive_nowait(self, now: float) -> list[tuple[str, RaftMessage]] | None:
        """Read one TLS record's messages without waiting, or None. Closes a broken stream."""
        if not isinstance(self._stream, TlsStream) or self.scope.cancel_called:
            return None
        with suppress(*_BROKEN):
            data = self._stream.receive_nowait()
            if data is None:
                return None
            if data:
                self.expires_at = now + SILENCE
                self.scope.deadline = max(self.scope.deadline, self.expires_at)
                return [(self.peer, message) for message in self.feed(data)]
        self.scope.cancel()
        return None

    async def write(self) -> None:
        """Send the queued frames, until cancelled."""
        while True:
            await self._has_frames.take()
            data = b"".join(self._frames)
            self._frames.clear()
            self._size, self._is_writing = 0, True
            await self._stream.send_all(data)
            self._is_writing = False


class RaftTransport:
    def __init__(
        self,
        *,
        dial: PeerDialer,
        rng: Rng,
        received: Callable[[str, RaftMessage], Awaitable[None]],
        changed: Callable[[str], None],
    ) -> None:
        self._dial = dial
        self._rng = rng
        self._received = received
        self._changed = changed
        self._outbound: dict[str, _PeerConnection] = {}
        self._inbound: dict[str, _PeerConnection] = {}
        self._dialers: dict[str, trio.CancelScope] = {}
        self._is_polling = False
        self._parked_readers = trio.lowlevel.ParkingLot()
        self._poller = select.poll()
        self._polled: dict[int, _PeerConnection] = {}

    def send(self, peer: str, message: RaftMessage) -> None:
        """Queue a message if there is any stream to that peer."""
        connection = self._outbound.get(peer) or self._inbound.get(peer)
        if connection is not None:
            if connection.has_backlog and isinstance(message, RaftHeartbeat):
                connection = self._inbound.get(peer, connection)  # it may overtake entries
            connection.send(message)

    def set_polling(self, *, enabled: bool) -> None:
        """Turn polling on or off. While it is on, the caller must call :meth:`poll` regularly."""
        if self._is_polling and not enabled:
            self._parked_readers.unpark_all()
        self._is_polling = enabled

    def poll(self, now: float) -> list[tuple[str, RaftMessage]]:
        """Read the streams in polling mode without waiting; close broken or silent ones."""
        messages: list[tuple[str, RaftMessage]] = []
        for _ in range(_POLLED_RECORDS):
            if not self._polled or not (readable := self._poller.poll(0)):
                break
            for descriptor, _events in readable:
                connection = self._polled[descriptor]
                messages += connection.receive_nowait(now) or ()
                if connection.scope.cancel_called:
                    self._stop_polling(descriptor)
        for connection in self._polled.values():
            if connection.expires_at < now:
                connection.scope.cancel()
        return messages

    def poll_all(self, now: float) -> list[tuple[str, RaftMessage]]:
        """Like :meth:`poll`, but also read the streams whose reader tasks have not run yet."""
        messages: list[tuple[str, RaftMessage]] = []
        for connection in (*self._outbound.values(), *self._inbound.values()):
            for _ in range(_POLLED_RECORDS):
                if (received := connection.receive_nowait(now)) is None:
                    break
                messages += received
        return messages + self.poll(now)

    def has_outbound(self, peer: str) -> bool:
        return peer in self._outbound

    def has_inbound(self, peer: str) -> bool:
        return peer in self._inbound

    def is_reachable(self, peer: str) -> bool:
        """Whether ``peer`` dialled or answered. A halted manager accepts but never answers."""
        outbound = self._outbound.get(peer)
        return peer in self._inbound or (outbound is not None and outbound.has_answered)

    def set_peers(self, peers: set[str], nursery: trio.Nursery) -> None:
        """Dial exactly these members."""
        if peers == self._dialers.keys():
            return
        for peer in self._dialers.keys() - peers:
            self._dialers.pop(peer).cancel()
        for peer in sorted(peers - self._dialers.keys()):
            scope = self._dialers[peer] = trio.CancelScope()
            nursery.start_soon(self._dial_loop, peer, scope)

    async def serve(self, peer: str, stream: Stream) -> None:
        """Serve a stream that ``peer`` dialled until it closes. It replaces an older one.

        If the older one still answers, the new one is refused: another machine has a copy of that
        member, and must not vote too.
        """
        # A further stream may arrive during the wait. Unless it is checked too, it would stay open
        # without being known, and this member would take itself for unreachable for good.
        while (previous := self._inbound.get(peer)) and not previous.scope.cancel_called:
            if await previous.is_responsive():
                await trio.aclose_forcefully(stream)
                return
            previous.scope.cancel()
            if peer in self._outbound:  # the peer restarted or the network broke: redial too
                self._outbound[peer].scope.cancel()
        await self._run_connection(peer, stream, self._inbound, pings=False)

    async def _dial_loop(self, peer: str, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                try:
                    with trio.fail_after(DIAL_TIMEOUT):
                        stream = await self._dial(peer)
                except (*_BROKEN, trio.TooSlowError):
                    pass
                else:
                    await self._run_connection(peer, stream, self._outbound, pings=True)
                await trio.sleep(REDIAL_AFTER * (1 + self._rng.random()))

    async def _run_connection(
        self, peer: str, stream: Stream, table: dict[str, _PeerConnection], *, pings: bool
    ) -> None:
        connection = table[peer] = _PeerConnection(peer, stream)
        self._changed(peer)
        try:
            with connection.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(connection.write)
                    if pings:
                        nursery.start_soon(connection.keep_alive)
                    await self._read(peer, stream, connection)
                    nursery.cancel_scope.cancel()
        except* _BROKEN:
            pass  # the stream is closed below; the dialler tries again
        finally:
            if table.get(peer) is connection:
                del table[peer]
                self._changed(peer)
            await trio.aclose_forcefully(stream)

    async def _read(self, peer: str, stream: Stream, connection: _PeerConnection) -> None:
        while True:
            connection.scope.deadline = connection.expires_at
            data = await stream.receive_some(_RECEIVE_BYTES)
            if not data:
                return
            connection.scope.deadline = math.inf
            for message in list(connection.feed(bytes(data))):  # a poll may feed it meanwhile
                await self._received(peer, message)
            connection.expires_at = trio.current_time() + SILENCE
            if self._is_polling and isinstance(stream, TlsStream):
                descriptor = stream.fileno()
                self._polled[descriptor] = connection
                self._poller.register(descriptor, select.POLLIN)
                try:
                    await self._parked_readers.park()
                finally:
                    self._stop_polling(descriptor)

    def _stop_polling(self, descriptor: int) -> None:
        if self._polled.pop(descriptor, None):
            self._poller.unregister(descriptor)
