"""Splicing two connections: each EOF is passed on, and a broken connection is not an EOF."""

import pytest
import trio
from swarmlet.rpc.legacy import FramedDuplexStream
from swarmlet.runtime.splice import splice
from trio.testing import memory_stream_pair


class Joined:
    """A spliced client and engine, on streams that distinguish an EOF from a break."""

    def __init__(self) -> None:
        self._client, theirs = memory_stream_pair()
        self._engine, its = memory_stream_pair()
        self.client, self.engine = (
            FramedDuplexStream(self._client),
            FramedDuplexStream(self._engine),
        )
        self._inner = FramedDuplexStream(theirs), FramedDuplexStream(its)

    async def run(self) -> None:
        """Splice the streams, then close both, as callers do."""
        try:
            await splice(*self._inner)
        finally:
            for stream in self._inner:
                await trio.aclose_forcefully(stream)


@pytest.fixture
async def joined(nursery):
    pair = Joined()
    nursery.start_soon(pair.run)
    return pair


async def test_output_continues_after_the_client_closes_its_input(joined):
    await joined.client.send_all(b"in")
    await joined.client.send_eof()
    assert await joined.engine.receive_some() == b"in"
    assert await joined.engine.receive_some() == b""
    await joined.engine.send_all(b"out")
    assert await joined.client.receive_some() == b"out"


async def test_a_broken_client_connection_is_not_passed_on_as_eof(joined):
    """Otherwise the engine would take half a file for a whole one."""
    await joined.client.send_all(b"half")
    await joined.client.aclose()
    assert await joined.engine.receive_some() == b"half"
    with pytest.raises(trio.BrokenResourceError):
        await joined.engine.receive_some()


async def test_a_broken_engine_connection_is_not_passed_on_as_eof(joined):
    await joined.engine.send_all(b"half")
    await joined.engine.aclose()
    assert await joined.client.receive_some() == b"half"
    with pytest.raises(trio.BrokenResourceError):
        await joined.client.receive_some()
