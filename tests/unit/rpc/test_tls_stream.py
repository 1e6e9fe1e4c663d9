"""The stream between nodes, on real sockets."""

import socket
import ssl
from random import Random

import pytest
import trio
import trustme
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.messages import SessionRefused
from swarmlet.rpc.tls_stream import TlsStream
from trio.testing import assert_checkpoints, wait_all_tasks_blocked

CA = trustme.CA()


def ends(name="node"):
    server, client = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    CA.issue_cert("node").configure_cert(server)
    CA.configure_trust(client)
    near, far = (trio.SocketStream(trio.socket.from_stdlib_socket(s)) for s in socket.socketpair())
    return TlsStream(near, client, server_name=name), TlsStream(far, server)


async def connected():
    client, server = ends()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.do_handshake)
        nursery.start_soon(server.do_handshake)
    return client, server


@pytest.fixture
async def pair():
    client, server = await connected()
    async with client, server:
        yield client, server


async def test_both_sides_can_send_more_than_the_socket_buffers_at_the_same_time(pair):
    data = Random(1).randbytes(2 << 20)

    async def expect(stream, size):
        received = bytearray()
        while len(received) < len(data):
            with assert_checkpoints():
                piece = await stream.receive_some(size)
            assert 0 < len(piece) <= size
            received += piece
        assert received == data

    async with trio.open_nursery() as nursery:
        for stream, size in zip(pair, (5000, 1 << 20), strict=True):
            nursery.start_soon(stream.send_all, data)
            nursery.start_soon(expect, stream, size)


@pytest.mark.parametrize("size", [100, 50_000])
async def test_send_all_continues_after_a_partial_send_nowait(pair, size):
    client, server = pair
    data, sent, received = Random(2).randbytes(1 << 20), 0, bytearray()
    while count := client.send_nowait(data[sent : sent + size]):
        sent += count
    assert 0 < sent < len(data)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.send_all, data[sent:])
        while len(received) < len(data):
            received += await server.receive_some()
    assert received == data


async def test_a_failed_send_does_not_break_another_connection_of_the_thread(pair):
    client, _ = pair
    broken, gone = await connected()
    client.receive_nowait()  # the end of its handshake would empty OpenSSL's queue of errors
    await gone.aclose()
    async with broken:
        with pytest.raises(trio.BrokenResourceError):
            await broken.send_all(b"x")
    assert [client.receive_nowait() for _ in range(3)] == [None] * 3


async def test_data_sent_before_a_close_is_still_received(pair):
    client, server = pair
    await server.send_all(b"bye")
    await server.aclose()
    assert [await client.receive_some(2) for _ in range(3)] == [b"by", b"e", b""]
    with pytest.raises(trio.BrokenResourceError):
        await client.send_all(b"x")


async def test_a_cancelled_receive_loses_nothing(pair):
    client, server = pair
    await server.send_all(b"ab")
    for expected in (b"a", b"b"):
        with trio.CancelScope() as scope:
            scope.cancel()
            await client.receive_some(1)
        assert await client.receive_some(1) == expected


async def test_send_fails_after_a_partly_sent_message(pair):
    client, _ = pair
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.send_all, bytes(8 << 20))
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    with pytest.raises(trio.BrokenResourceError, match="not sent completely"):
        await client.send_all(b"x")


async def test_closing_the_stream_wakes_blocked_readers_and_writers(pair):
    client, _ = pair

    async def is_woken(call, argument):
        with pytest.raises(trio.ClosedResourceError):
            await call(argument)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(is_woken, client.receive_some, 1)
        nursery.start_soon(is_woken, client.send_all, bytes(8 << 20))
        await wait_all_tasks_blocked()
        await client.aclose()


async def test_a_certificate_for_another_name_closes_both_sides():
    async def fails(stream):
        with pytest.raises(trio.BrokenResourceError):
            await stream.do_handshake()
        with pytest.raises(trio.ClosedResourceError):
            await stream.send_all(b"x")

    async with trio.open_nursery() as nursery:
        for stream in ends("another"):
            nursery.start_soon(fails, stream)


async def test_a_reply_waits_behind_a_message_that_is_half_sent(pair):
    near, far = (Channel[SessionRefused](end, SessionRefused, peer="peer") for end in pair)
    small, large = (SessionRefused(code="", message="x" * size) for size in (1, 2 << 20))
    await near.reply(small)
    async with trio.open_nursery() as nursery:
        for message in (large, small):
            nursery.start_soon(near.reply, message)
            await wait_all_tasks_blocked()
        assert [await far.receive() for _ in range(3)] == [small, large, small]


async def test_send_times_out_if_the_peer_does_not_read(pair, mock_clock):
    mock_clock.autojump_threshold = 0
    channel = Channel[SessionRefused](pair[0], SessionRefused, peer="peer")
    for reason in ("timed out", "not sent completely"):
        with pytest.raises(ConnectionLost, match=reason):
            await channel.send(SessionRefused(code="", message="x" * (2 << 20)))
