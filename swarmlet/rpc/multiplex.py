"""Many streams on one connection, whose two ends notice when the other one has vanished.

The client opens the streams. Each has its own window, so one that nobody reads holds up neither
the others nor the pings. TCP cannot do the pings' job: behind ssh, the daemon sees a local socket.
"""

import enum
import math
import struct
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from swarmlet.rpc.channel import ConnectionLost, stream_errors
from swarmlet.rpc.core.frames import FrameDecoder, RemoteProtocolError, encode_frame
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between pings, and of silence after which the other end counts as gone.
PING_EVERY: Final = 10.0
SILENCE_LIMIT: Final = 60.0

#: Bytes of a stream that may be on their way, or wait for its reader. At 50 ms, this is 10 MB/s.
WINDOW: Final = 512 << 10

#: The most streams at once. With the window, this bounds the memory of a connection.
MAX_STREAMS: Final = 500

_CHUNK: Final = 32 << 10
_HEAD: Final = struct.Struct(">BI")
_COUNT: Final = struct.Struct(">I")


class _Kind(enum.IntEnum):
    PING = 0
    OPEN = 1
    DATA = 2
    #: The reader has taken this many bytes, so as many more may be sent.
    CREDIT = 3
    EOF = 4
    #: Ends both directions, with a reason for the user or without.
    CLOSE = 5


class SharedStream(trio.abc.HalfCloseableStream):
    """One stream of a :class:`Multiplexer`.

    If it closes without an EOF from the peer, reading raises an error.
    """

    def __init__(self, put: Callable[[_Kind, bytes], None]) -> None:
        #: Why the other end has closed the stream, if it has said so.
        self.reason = ""
        self._put = put
        self._received = bytearray()
        self._taken = 0
        self._credit = WINDOW
        self._has_eof = False
        self._is_closed = False
        self._changed = Wakeup()

    def on_frame(self, kind: int, payload: bytes) -> None:
        """Handle a frame that has arrived for this stream. Raises RemoteProtocolError."""
        if kind == _Kind.DATA:
            self._received += payload
            if len(self._received) > WINDOW:
                raise RemoteProtocolError("a stream has got more than its window")
        elif kind == _Kind.CREDIT:
            self._credit = min(WINDOW, self._credit + int.from_bytes(payload))
        elif kind == _Kind.EOF:
            self._has_eof = True
        elif kind == _Kind.CLOSE:
            self._is_closed = True
            self.reason = payload.decode(errors="replace")
        self._changed.notify()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        while not (self._received or self._has_eof):
            self._require_open()
            await self._changed.wait()
        data = bytes(self._received[:max_bytes])
        del self._received[:max_bytes]
        self._taken += len(data)
        if self._taken >= WINDOW // 4 and not self._is_closed:
            self._put(_Kind.CREDIT, _COUNT.pack(self._taken))
            self._taken = 0
        return data

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        unsent = memoryview(data)
        while unsent:
            await self.wait_send_all_might_not_block()
            piece = unsent[: min(self._credit, _CHUNK)]
            self._put(_Kind.DATA, bytes(piece))
            self._credit -= len(piece)
            unsent = unsent[len(piece) :]

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()
        while not self._credit and not self._is_closed:
            await self._changed.wait()
        self._require_open()

    async def send_eof(self) -> None:
        await trio.lowlevel.checkpoint()
        if not self._is_closed:
            self._put(_Kind.EOF, b"")

    def close(self, reason: str = "") -> None:
        """End both directions. The other end still gets what was sent."""
        if not self._is_closed:
            self._is_closed = True
            self._put(_Kind.CLOSE, reason.encode()[:_CHUNK])
            self._changed.notify()

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def _require_open(self) -> None:
        if self._is_closed:
            raise trio.BrokenResourceError(self.reason or "the stream was closed")


class Multiplexer:
    """One end of a connection that carries many streams.

    Their data flows while :meth:`run` runs, and they break when it ends.
    """

    def __init__(self, connection: trio.abc.Stream, peer: str) -> None:
        #: Why the connection has ended; None while it lasts.
        self.loss: ConnectionLost | None = None
        self._connection = connection
        self._peer = peer
        self._streams: dict[int, SharedStream] = {}
        self._last_number = 0
        self._unsent = bytearray()
        self._has_unsent = Wakeup()
        self._opened, self._to_accept = trio.open_memory_channel[SharedStream](math.inf)

    def open(self) -> SharedStream:
        """Open a stream without a round trip. The peer closes it if too many are open."""
        self._last_number += 1
        self._put(self._last_number, _Kind.OPEN, b"")
        return self._add(self._last_number)

    async def accept(self) -> SharedStream:
        """Wait for the next stream that the other end opens."""
        return await self._to_accept.receive()

    async def run(self) -> None:
        """Move the bytes of all streams, and return when the connection has ended."""
        try:
            async with trio.open_nursery() as nursery:
                for work in (self._read, self._write, self._ping):
                    nursery.start_soon(self._until_lost, work, nursery.cancel_scope)
        finally:
            for stream in self._streams.values():
                stream.on_frame(_Kind.CLOSE, b"")

    async def serve(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work`` beside :meth:`run`, and cancel it when the connection has ended."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await self.run()
            nursery.cancel_scope.cancel()

    async def _until_lost(
        self, work: Callable[[], Awaitable[None]], scope: trio.CancelScope
    ) -> None:
        try:
            with stream_errors(self._peer):
                await work()
        except (ConnectionLost, RemoteProtocolError) as exc:
            self.loss = self.loss or ConnectionLost(exc.message)
            scope.cancel()

    async def _read(self) -> None:
        frames = FrameDecoder(limit=_HEAD.size + _CHUNK)
        while True:
            with trio.fail_after(SILENCE_LIMIT):
                data = await self._connection.receive_some()
            if not data:
                raise ConnectionLost(f"{self._peer} closed the connection")
            for frame in frames.feed(bytes(data)):
                self._on_frame(frame)

    def _on_frame(self, frame: bytes) -> None:
        if len(frame) < _HEAD.size:
            raise RemoteProtocolError(f"{self._peer} sent a frame that is too short")
        kind, number = _HEAD.unpack_from(frame)
        if kind == _Kind.OPEN:
            self._on_open(number)
        elif stream := self._streams.get(number):  # else it was closed here meanwhile
            stream.on_frame(kind, frame[_HEAD.size :])
            if kind == _Kind.CLOSE:
                del self._streams[number]

    def _on_open(self, number: int) -> None:
        if number <= self._last_number:
            raise RemoteProtocolError(f"{self._peer} opened a stream twice")
        self._last_number = number
        stream = self._add(number)
        if len(self._streams) > MAX_STREAMS:
            stream.close(f"more than {MAX_STREAMS} connections are open")
        else:
            self._opened.send_nowait(stream)

    def _add(self, number: int) -> SharedStream:
        stream = SharedStream(lambda kind, payload: self._put(number, kind, payload))
        self._streams[number] = stream
        return stream

    def _put(self, number: int, kind: _Kind, payload: bytes) -> None:
        """Queue a frame. One task writes them all, so that no cancellation cuts a frame in two."""
        self._unsent += encode_frame(_HEAD.pack(kind, number) + payload)
        self._has_unsent.set()
        if kind is _Kind.CLOSE:
            del self._streams[number]

    async def _write(self) -> None:
        while True:
            await self._has_unsent.take()
            data, self._unsent = self._unsent, bytearray()
            await self._connection.send_all(data)

    async def _ping(self) -> None:
        while True:
            await trio.sleep(PING_EVERY)
            self._put(0, _Kind.PING, b"")
