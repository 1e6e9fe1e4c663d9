"""Handshake limits that protect a node's port from unauthenticated callers."""

import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
import trio.testing
from swarmlet.rpc import admission
from swarmlet.rpc.admission import EvictingLimiter, HandshakeLimiter, wait_client_hello
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.listener import RemoteNode, dial, handshake, serve
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.security import ca
from swarmlet.security.tls import AlpnProtocol, joining_context, server_context

from tests.fakes import identity


def hello() -> bytes:
    """The bytes of a TLS ClientHello."""
    outgoing = ssl.MemoryBIO()
    client = joining_context(None).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="x")
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[trio.SocketStream, trio.SocketStream]]:
    """Both ends of a TCP connection."""
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        near = await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1])
        far = await listener.accept()
        async with near, far:
            yield near, far


async def test_wait_client_hello_waits_for_the_whole_record_without_consuming_it():
    whole = hello()
    arrived = trio.Event()

    async def wait(stream: trio.SocketStream) -> None:
        await wait_client_hello(stream.socket)
        arrived.set()

    async with connected() as (near, far), trio.open_nursery() as nursery:
        nursery.start_soon(wait, far)
        for piece in (whole[:1], whole[1:5], whole[5:-1]):
            await near.send_all(piece)
            await trio.testing.wait_all_tasks_blocked()
            assert not arrived.is_set()
        await near.send_all(whole[-1:])
        await arrived.wait()
        assert await far.receive_some(len(whole) + 1) == whole


@pytest.mark.parametrize(
    "data", [b"GET / HTTP/1.1\r\n", b"\x16\x02\x00\x00\x05", b"\x16\x03\x01\xff\xff", b"\x16"]
)
async def test_connection_without_a_client_hello_is_dropped(data):
    """The cases: another protocol, a wrong version, an oversized record, a truncated header."""
    async with connected() as (near, far):
        await near.send_all(data)
        await near.send_eof()
        with pytest.raises(ConnectionLost):
            await wait_client_hello(far.socket)


async def hold(limiter: EvictingLimiter, ended: list[str], name: str) -> None:
    """Hold a slot until evicted, then append ``name`` to ``ended``."""
    with trio.CancelScope() as scope:
        async with limiter.acquire(scope):
            await trio.sleep_forever()
    ended.append(name)


async def test_oldest_holder_is_evicted_only_after_the_grace_period(autojump_clock):
    limiter, ended = EvictingLimiter(2), list[str]()
    async with trio.open_nursery() as nursery:
        for name in ("first", "second", "third"):
            nursery.start_soon(hold, limiter, ended, name)
            await trio.testing.wait_all_tasks_blocked()
        await trio.sleep(admission.GRACE_PERIOD * 0.9)
        assert ended == []
        await trio.sleep(admission.GRACE_PERIOD * 0.2)
        assert ended == ["first"]
        await trio.sleep(admission.GRACE_PERIOD * 100)
        assert ended == ["first"]  # nobody waits any more
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("_order", range(100))  # trio shuffles who runs first
async def test_each_eviction_frees_a_slot_for_another_waiter(autojump_clock, _order):
    limiter, ended = EvictingLimiter(3), list[str]()
    async with trio.open_nursery() as nursery:
        for number in range(9):
            nursery.start_soon(hold, limiter, ended, str(number))
            await trio.testing.wait_all_tasks_blocked()
        await trio.sleep(admission.GRACE_PERIOD * 1.5)
        assert sorted(ended) == ["0", "1", "2"]
        await trio.sleep(admission.GRACE_PERIOD)
        assert len(ended) == 6
        assert limiter.users == 3
        nursery.cancel_scope.cancel()
    assert limiter.users == 0


async def test_one_host_cannot_take_all_handshake_slots(autojump_clock):
    handshakes = HandshakeLimiter(capacity=10, per_host=4)

    async def flood() -> None:
        with trio.CancelScope() as scope:
            async with handshakes.acquire("10.0.0.66", scope):
                await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(flood)
        await trio.testing.wait_all_tasks_blocked()
        began = trio.current_time()
        async with handshakes.acquire("10.0.0.1", trio.CancelScope()):
            assert trio.current_time() == began
        nursery.cancel_scope.cancel()


async def test_handshake_succeeds_while_many_other_connections_stall(tmp_path):
    """Stalled connections send a whole ClientHello, a part, or nothing, from another address."""
    files, root = identity.manager(tmp_path)
    context = server_context(files)

    async def greet(stream: trio.abc.Stream, _: RemoteNode) -> None:
        await stream.send_all(b"!")

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    async with trio.open_nursery() as nursery, AsyncExitStack() as crowd:
        nursery.start_soon(serve, listener, lambda: context, {AlpnProtocol.JOIN: greet})
        for data in [hello(), b"\x16", b""] * 50:
            stream = await trio.open_tcp_stream("127.0.0.1", port, local_address="127.0.0.2")
            await crowd.enter_async_context(stream)
            await stream.send_all(data)
        with trio.fail_after(30):
            ours = await dial(f"127.0.0.1:{port}", joining_context(root.cert), name=ca.MANAGER_NAME)
            assert await ours.receive_some(1) == b"!"
        await trio.aclose_forcefully(ours)
        nursery.cancel_scope.cancel()


async def test_refused_connection_error_names_the_address(tmp_path):
    _, root = identity.manager(tmp_path)
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    await listener.aclose()
    with pytest.raises(ConnectionLost, match=f"connection to {addr}: Connection refused"):
        await dial(addr, joining_context(root.cert), name=ca.MANAGER_NAME)


async def test_a_caller_that_gave_up_gets_no_handshake():
    def secured(_raw: trio.SocketStream) -> TlsStream:
        pytest.fail("a handshake began")

    async with connected() as (near, far):
        await near.send_all(hello())
        await wait_client_hello(far.socket)
        assert not admission.has_hung_up(far.socket)
        await near.aclose()
        while not admission.has_hung_up(far.socket):  # noqa: ASYNC110 - the kernel has no event
            await trio.sleep(0.001)
        with pytest.raises(ConnectionLost, match="hung up before its handshake"):
            await handshake(far, secured, HandshakeLimiter())
