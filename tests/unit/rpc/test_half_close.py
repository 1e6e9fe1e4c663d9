"""Half-close on top of a stream that does not support it."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.rpc.core.frames import encode_frame
from swarmlet.rpc.legacy import CHUNK, FramedDuplexStream
from trio.testing import memory_stream_pair


@pytest.fixture
def pair():
    ours, theirs = memory_stream_pair()
    return FramedDuplexStream(ours), FramedDuplexStream(theirs)


async def read_all(stream: trio.abc.ReceiveStream) -> bytes:
    received = b""
    while data := await stream.receive_some(7):
        received += data
    return received


async def test_one_direction_stays_open_after_the_other_is_closed(pair):
    first, second = pair
    await first.send_all(b"question")
    await first.send_eof()
    assert await read_all(second) == b"question"
    assert await second.receive_some() == b""
    await second.send_all(b"answer")
    await second.send_eof()
    assert await read_all(first) == b"answer"


async def test_connection_closed_without_an_eof_frame_raises_an_error(pair):
    first, second = pair
    await first.send_all(b"half")
    await first.aclose()
    assert await second.receive_some() == b"half"
    with pytest.raises(trio.BrokenResourceError):
        await second.receive_some()


async def test_oversized_frame_breaks_the_stream():
    ours, theirs = memory_stream_pair()
    await ours.send_all(encode_frame(b"x" * (CHUNK + 1)))
    with pytest.raises(trio.BrokenResourceError, match="is the limit"):
        await FramedDuplexStream(theirs).receive_some()


@given(pieces=st.lists(st.binary(max_size=3 * CHUNK), max_size=4), size=st.integers(1, 2 * CHUNK))
def test_any_bytes_arrive_in_order(pieces, size):
    async def main() -> bytes:
        ours, theirs = memory_stream_pair()
        first, second = FramedDuplexStream(ours), FramedDuplexStream(theirs)
        for piece in pieces:
            await first.send_all(piece)
        await first.send_eof()
        received = b""
        while data := await second.receive_some(size):
            received += data
        return received

    assert trio.run(main) == b"".join(pieces)
