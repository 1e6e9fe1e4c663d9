"""TLS for clients of the API: a stream of which each side can end its own direction.

A raw stream after an HTTP head (attach, exec) ends as its output does, and what a client still
sends then must not cost it the end of that output: TCP answers unread bytes with a reset.
"""

import ssl
from contextlib import suppress

import trio

from swarmlet.engine.connection import CHUNK


class _Transport(trio.abc.Stream):
    """What TLS runs on: closed, it ends our direction only."""

    def __init__(self, raw: trio.SocketStream) -> None:
        self.raw = raw

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self.raw.receive_some(max_bytes)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self.raw.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self.raw.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self.raw.send_eof()


ServerTlsStream = trio.SSLStream[_Transport]


def wrap_server_tls(raw: trio.SocketStream, context: ssl.SSLContext) -> ServerTlsStream:
    """The server's side of TLS on a connection."""
    return trio.SSLStream(_Transport(raw), context, server_side=True)


class HalfCloseableTlsStream(trio.abc.HalfCloseableStream):
    """TLS, after its handshake, of which each side can end its own direction.

    ``client`` is the name that its certificate is listed by.
    """

    def __init__(self, tls: ServerTlsStream, client: str) -> None:
        self.client = client
        self._tls = tls
        self._raw = tls.transport_stream.raw

    @property
    def address(self) -> str:
        """Where the client calls from; "" when it has gone."""
        try:
            return str(self._raw.socket.getpeername()[0])
        except OSError:
            return ""

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        """See trio.abc.ReceiveStream; b"" when the client says that it has ended its side."""
        return await self._tls.receive_some(max_bytes)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """See trio.abc.SendStream."""
        await self._tls.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        """See trio.abc.SendStream."""
        await self._tls.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        """Say that nothing more comes. What the client still sends is not for anybody any more."""
        await self._tls.aclose()

    async def aclose(self) -> None:
        """Close when the client has, so that it can read all; cancelled, at once."""
        try:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await self._tls.aclose()
                while await self._raw.receive_some(CHUNK):
                    pass
        finally:
            await trio.aclose_forcefully(self._raw)
