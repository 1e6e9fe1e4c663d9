"""Two connections as one: what a client and an engine say to each other once HTTP is done with."""

import enum
from typing import Final

import trio

from swarmlet.engine.tunnel import CHUNK

Stream = trio.abc.HalfCloseableStream

#: Seconds for a client to end its side after the engine has ended its own: the client has all
#: output by then, so only one that forgot its connection takes longer.
_HALF_OPEN_SECONDS: Final = 10.0


class _CopyResult(enum.Enum):
    """Why no more is copied in one direction."""

    ENDED = enum.auto()
    SOURCE_BROKE = enum.auto()
    TARGET_BROKE = enum.auto()


async def splice(client: Stream, engine: Stream) -> None:
    """Copy both ways until both sides have ended, or one is broken.

    A connection that breaks is no end of what is sent over it, and not passed on as one: the caller
    closes both. An engine that takes no more input may have output still.
    """
    async with trio.open_nursery() as nursery:

        async def up() -> None:
            if await _copy(client, engine) is _CopyResult.SOURCE_BROKE:
                nursery.cancel_scope.cancel()

        async def down() -> None:
            if await _copy(engine, client) is not _CopyResult.ENDED:
                nursery.cancel_scope.cancel()
            nursery.cancel_scope.deadline = trio.current_time() + _HALF_OPEN_SECONDS

        nursery.start_soon(up)
        nursery.start_soon(down)


async def _copy(source: Stream, target: Stream) -> _CopyResult:
    """Copy to the end, and pass it on."""
    while True:
        try:
            data = await source.receive_some(CHUNK)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return _CopyResult.SOURCE_BROKE
        try:
            if not data:
                await target.send_eof()
                return _CopyResult.ENDED
            await target.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return _CopyResult.TARGET_BROKE
