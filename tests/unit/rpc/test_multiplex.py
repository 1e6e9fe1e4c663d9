"""Streams that share a connection do not hold each other up, and notice a vanished peer."""

import os

import pytest
import trio
import trio.testing
from swarmlet.rpc import multiplex
from swarmlet.rpc.core.frames import encode_frame
from swarmlet.rpc.multiplex import MAX_STREAMS, SILENCE_LIMIT, WINDOW, Multiplexer


@pytest.fixture
async def ends(nursery):
    client, server = (Multiplexer(end, "the peer") for end in trio.testing.memory_stream_pair())
    nursery.start_soon(client.run)
    nursery.start_soon(server.run)
    return client, server


async def read_all(stream):
    return b"".join([data async for data in stream])


async def send_and_end(stream, data):
    await stream.send_all(data)
    await stream.send_eof()


async def test_a_stream_that_nobody_reads_stops_neither_the_others_nor_the_pings(
    ends, nursery, autojump_clock
):
    client, server = ends
    large = os.urandom(3 * WINDOW)
    nursery.start_soon(send_and_end, client.open(), large)
    unread = await server.accept()
    await trio.sleep(10 * SILENCE_LIMIT)
    other = client.open()
    await send_and_end(other, b"question")
    accepted = await server.accept()
    assert await read_all(accepted) == b"question"
    await send_and_end(accepted, b"answer")
    assert await read_all(other) == b"answer"
    assert await read_all(unread) == large


async def test_a_closed_stream_delivers_its_bytes_and_then_its_reason_but_no_eof(ends):
    client, server = ends
    stream = client.open()
    accepted = await server.accept()
    await accepted.send_all(b"half")
    accepted.close("the task has ended")
    assert await stream.receive_some() == b"half"
    with pytest.raises(trio.BrokenResourceError, match="the task has ended"):
        await stream.receive_some()


async def test_a_silent_peer_breaks_all_streams(autojump_clock):
    near, _far = trio.testing.memory_stream_pair()
    client = Multiplexer(near, "the peer")
    stream = client.open()
    await client.run()
    assert "timed out" in client.loss.message
    with pytest.raises(trio.BrokenResourceError):
        await stream.receive_some()


async def test_a_stream_beyond_the_limit_is_closed_until_another_has_ended(ends):
    client, _ = ends
    first, *_, last = (client.open() for _ in range(MAX_STREAMS + 1))
    with pytest.raises(trio.BrokenResourceError, match="more than 500 connections"):
        await last.receive_some()
    first.close()
    later = client.open()
    await trio.testing.wait_all_tasks_blocked()
    await later.send_all(b"x")


def frame(kind, number, payload=b""):
    return encode_frame(multiplex._HEAD.pack(kind, number) + payload)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (encode_frame(b"x"), "too short"),
        (frame(1, 1) * 2, "twice"),
        (frame(1, 1) + frame(2, 1, bytes(1024)) * (WINDOW // 1024 + 1), "window"),
    ],
    ids=["short", "opened-twice", "beyond-the-window"],
)
async def test_a_peer_that_breaks_the_rules_loses_the_connection(data, reason):
    near, far = trio.testing.memory_stream_pair()
    await far.send_all(data)
    server = Multiplexer(near, "the peer")
    await server.run()
    assert reason in server.loss.message
