"""Copies bytes both ways between a client and a server, such as an engine after an upgrade."""

import enum
import socket
import struct
from contextlib import suppress
from typing import Final

import trio

#: Bytes taken from a stream at once: the size of a pipe's buffer, past which nothing gets faster.
_CHUNK: Final = 65_536

Stream = trio.abc.HalfCloseableStream

#: Seconds for a client to close after the server has. The client has all output by then, so only a
#: leaked connection takes longer.
_HALF_OPEN_SECONDS: Final = 10.0


class _CopyResult(enum.Enum):
    ENDED = enum.auto()
    SOURCE_BROKE = enum.auto()
    TARGET_BROKE = enum.auto()


async def splice(client: Stream, server: Stream) -> None:
    """Copy bytes between a client and a server until both have closed, or one breaks.

    A broken connection is not passed on as an EOF: the caller closes both, which resets a TCP
    connection that has not got its EOF. A server that reads no more input may still send output.
    """
    for stream in (client, server):
        _set_reset_on_close(stream, resets=True)
    async with trio.open_nursery() as nursery:

        async def up() -> None:
            if await _copy(client, server) is _CopyResult.SOURCE_BROKE:
                nursery.cancel_scope.cancel()

        async def down() -> None:
            if await _copy(server, client) is not _CopyResult.ENDED:
                nursery.cancel_scope.cancel()
            nursery.cancel_scope.deadline = trio.current_time() + _HALF_OPEN_SECONDS

        nursery.start_soon(up)
        nursery.start_soon(down)


async def _copy(source: Stream, target: Stream) -> _CopyResult:
    """Copy one stream to another until EOF, and pass the EOF on."""
    while True:
        try:
            data = await source.receive_some(_CHUNK)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return _CopyResult.SOURCE_BROKE
        try:
            if not data:
                await target.send_eof()
                _set_reset_on_close(target, resets=False)
                return _CopyResult.ENDED
            await target.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return _CopyResult.TARGET_BROKE


def _set_reset_on_close(stream: Stream, *, resets: bool) -> None:
    """Set whether closing a TCP stream sends a reset.

    A plain close looks like an EOF to the peer, which would take a truncated file for a complete
    one.
    """
    if isinstance(stream, trio.SocketStream) and stream.socket.family != socket.AF_UNIX:
        with suppress(OSError):  # it has broken already
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
