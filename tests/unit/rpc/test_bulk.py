"""Bulk streams, on real sockets."""

import socket
import ssl
import threading
from random import Random

import pytest
import trio
import trustme
from swarmlet.rpc import bulk
from swarmlet.rpc.listener import serve
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.security.tls import AlpnProtocol


async def cat(stream, _caller):
    near, far = socket.socketpair()
    with far:
        child = await trio.lowlevel.open_process(["head", "-c3000000"], stdin=far, stdout=far)
    try:
        with near:
            await bulk.relay(stream, near)
    finally:
        with trio.move_on_after(30, shield=True):  # the test may end before the child does
            await child.wait()


@pytest.fixture
async def stream(nursery):
    ca = trustme.CA()
    server, client = map(ssl.SSLContext, (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT))
    ca.issue_cert("node").configure_cert(server)
    ca.configure_trust(client)
    for context in (server, client):
        context.set_alpn_protocols([AlpnProtocol.BULK])
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    handlers = {AlpnProtocol.BULK: cat}
    nursery.start_soon(serve, listener, lambda: server, handlers)
    raw = await trio.open_tcp_stream(*listener.socket.getsockname())
    async with TlsStream(raw, client, server_name="node") as stream:
        await stream.do_handshake()
        yield stream


async def test_a_relay_carries_both_directions_at_once_and_to_their_end(stream):
    data = Random(1).randbytes(3_000_000)
    near, far = socket.socketpair()
    with near, trio.socket.from_stdlib_socket(far) as own:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bulk.relay, stream, near)
            nursery.start_soon(trio.SocketStream(own).send_all, data)
            assert b"".join([piece async for piece in trio.SocketStream(own)]) == data


async def test_a_relay_with_a_limit_ends_when_its_peer_stays_silent(stream):
    near, far = socket.socketpair()
    with near, far, pytest.raises(TimeoutError, match="silent"):
        await bulk.relay(stream, near, silence=0.01)


async def test_cancellation_wakes_a_thread_that_waits_for_bytes():
    near, far = socket.socketpair()
    woke, token = threading.Event(), trio.lowlevel.current_trio_token()

    def wait(sock):
        token.run_sync_soon(scope.cancel)
        sock.recv(1)
        woke.set()

    with far:
        with trio.CancelScope() as scope:
            await bulk.run_blocking(near, wait)
        assert await trio.to_thread.run_sync(woke.wait, 30)
