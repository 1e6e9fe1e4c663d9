"""Limits concurrent TLS handshakes, and admits only callers that have sent a ClientHello.

Callers are not authenticated yet. A TLS object costs some 60 KB, an idle socket almost nothing.
"""

import select
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from swarmlet.rpc.channel import ConnectionLost

#: Concurrent handshakes (some 30 MB). Each takes milliseconds; further callers queue.
MAX_HANDSHAKES: Final = 512

#: Concurrent handshakes per IP address, which many nodes behind a NAT may share.
MAX_PER_HOST: Final = 64

#: Seconds after which a handshake may be evicted in favour of a waiting one.
GRACE_PERIOD: Final = 1.0

#: A TLS record's header: type and version, then length (RFC 8446, 5.1).
_HEAD: Final = 5
_HANDSHAKE: Final = b"\x16\x03"
_MAX_RECORD: Final = 1 << 14


async def wait_client_hello(sock: trio.socket.SocketType) -> None:
    """Wait for the caller's first TLS record, without consuming it. Raises ConnectionLost."""
    try:
        head = await _peek(sock, _HEAD)
        size = int.from_bytes(head[3:])
        if not head.startswith(_HANDSHAKE) or not 0 < size <= _MAX_RECORD:
            raise ConnectionLost("the caller does not speak TLS")
        await _peek(sock, _HEAD + size)
    finally:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


def has_hung_up(sock: trio.socket.SocketType) -> bool:
    """Whether the caller has closed its side, even if its bytes are still unread."""
    poller = select.poll()
    poller.register(sock, select.POLLRDHUP)
    return bool(poller.poll(0))


async def _peek(sock: trio.socket.SocketType, size: int) -> bytes:
    data = await sock.recv(size, socket.MSG_PEEK)
    if len(data) < size:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
        await trio.lowlevel.wait_readable(sock)
        data = await sock.recv(size, socket.MSG_PEEK)
    if len(data) < size:
        raise ConnectionLost("the caller hung up before it had said hello")
    return data


class _Holder:
    def __init__(self, scope: trio.CancelScope) -> None:
        self.scope = scope
        self.since = trio.current_time()
        self.gone = trio.Event()


class EvictingLimiter:
    """A semaphore that cancels its oldest holder after a grace period if others are waiting."""

    def __init__(self, capacity: int) -> None:
        self._free = trio.Semaphore(capacity)
        #: Oldest first, without evicted holders.
        self._holders: dict[_Holder, None] = {}
        #: The number of tasks that hold a slot or wait for one.
        self.users = 0

    @asynccontextmanager
    async def acquire(self, scope: trio.CancelScope) -> AsyncIterator[None]:
        """Hold a slot. ``scope`` is cancelled if the holder is evicted."""
        self.users += 1
        try:
            await self._acquire()
            holder = _Holder(scope)
            self._holders[holder] = None
            try:
                yield
            finally:
                self._holders.pop(holder, None)
                self._free.release()
                holder.gone.set()
        finally:
            self.users -= 1

    async def _acquire(self) -> None:
        while True:
            oldest = next(iter(self._holders), None)
            # Without a holder to evict, all slots are being released right now.
            until = (oldest.since if oldest else trio.current_time()) + GRACE_PERIOD
            if trio.current_time() < until:
                with trio.move_on_at(until):
                    await self._free.acquire()
                    return
            if oldest in self._holders:
                del self._holders[oldest]
                oldest.scope.cancel()
                await oldest.gone.wait()
            with suppress(trio.WouldBlock):
                self._free.acquire_nowait()
                return


class HandshakeLimiter:
    """Limits concurrent TLS handshakes, both in total and per IP address."""

    def __init__(self, *, capacity: int = MAX_HANDSHAKES, per_host: int = MAX_PER_HOST) -> None:
        self._slots = EvictingLimiter(capacity)
        self._per_host = per_host
        self._hosts: dict[str, EvictingLimiter] = {}

    @asynccontextmanager
    async def acquire(self, host: str, scope: trio.CancelScope) -> AsyncIterator[None]:
        """Hold a handshake slot. ``scope`` is cancelled if the handshake is evicted."""
        host_slots = self._hosts.setdefault(host, EvictingLimiter(self._per_host))
        try:
            async with host_slots.acquire(scope), self._slots.acquire(scope):
                yield
        finally:
            if not host_slots.users:
                self._hosts.pop(host, None)
