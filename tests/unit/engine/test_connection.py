"""Two connections as one: each end is passed on by itself, and a broken one is no end."""

import pytest
import trio
from swarmlet.engine.connection import splice
from swarmlet.node.transport import FramedDuplexStream
from trio.testing import memory_stream_pair


class Joined:
    """A client and an engine that are joined, over connections that tell an end from a break."""

    def __init__(self) -> None:
        self._client, theirs = memory_stream_pair()
        self._engine, its = memory_stream_pair()
        self.client, self.engine = (
            FramedDuplexStream(self._client),
            FramedDuplexStream(self._engine),
        )
        self._inner = FramedDuplexStream(theirs), FramedDuplexStream(its)

    async def run(self) -> None:
        """As callers do: both are closed in the end."""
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


async def test_the_end_of_input_leaves_the_output(joined):
    await joined.client.send_all(b"in")
    await joined.client.send_eof()
    assert await joined.engine.receive_some() == b"in"
    assert await joined.engine.receive_some() == b""
    await joined.engine.send_all(b"out")
    assert await joined.client.receive_some() == b"out"


async def test_a_client_that_breaks_off_has_not_ended_its_input(joined):
    """Half a file is no file."""
    await joined.client.send_all(b"half")
    await joined.client.aclose()
    assert await joined.engine.receive_some() == b"half"
    with pytest.raises(trio.BrokenResourceError):
        await joined.engine.receive_some()


async def test_an_engine_that_breaks_off_has_not_ended_its_output(joined):
    await joined.engine.send_all(b"half")
    await joined.engine.aclose()
    assert await joined.client.receive_some() == b"half"
    with pytest.raises(trio.BrokenResourceError):
        await joined.client.receive_some()
