"""A stream that can close each direction separately, on top of TLS, which cannot.

Bytes travel in frames (:mod:`swarmlet.rpc.core.frames`); an empty frame ends its direction.
"""

from typing import Final

import trio

from swarmlet.rpc.core.frames import FrameDecoder, RemoteProtocolError, encode_frame

#: Maximum bytes per frame, and per read from the underlying stream.
CHUNK: Final = 65_536


class FramedDuplexStream(trio.abc.HalfCloseableStream):
    """Adds half-close to a stream. An invalid frame raises ``trio.BrokenResourceError``."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._decoder = FrameDecoder(limit=CHUNK)
        self._received = bytearray()
        self._eof = False

    async def wait_readable(self) -> bytearray:
        """Wait for bytes or the end of the stream, and return the buffer without consuming it."""
        while not (self._received or self._eof):
            data = await self._stream.receive_some(CHUNK)
            if not data:
                raise trio.BrokenResourceError("the connection ended before the stream on it")
            self._feed(data)
        return self._received

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """See trio.abc.ReceiveStream; b"" when the other side has ended its direction."""
        await self.wait_readable()
        await trio.lowlevel.checkpoint()
        size = len(self._received) if max_bytes is None else max_bytes
        chunk = bytes(self._received[:size])
        del self._received[:size]
        return chunk

    def _feed(self, data: bytes | bytearray) -> None:
        try:
            payloads = self._decoder.feed(bytes(data))
        except RemoteProtocolError as exc:
            raise trio.BrokenResourceError(exc.message) from exc
        for payload in payloads:
            self._eof = self._eof or not payload
            if not self._eof:
                self._received += payload

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        buffer = memoryview(data)
        for start in range(0, len(buffer), CHUNK):
            await self._stream.send_all(encode_frame(bytes(buffer[start : start + CHUNK])))

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        await self._stream.send_all(encode_frame(b""))

    async def aclose(self) -> None:
        await self._stream.aclose()
