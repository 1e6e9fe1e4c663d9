"""A connection within one machine: no delay, no loss and no limit on what waits to be read.

Like a real socket, each call takes one turn of the event loop. trio's streams in memory take two or
three.
"""

import trio
from swarmlet.runtime.wakeup import Wakeup
from trio._util import ConflictDetector


class LocalSocket(trio.abc.HalfCloseableStream):
    """One end of such a connection."""

    def __init__(self) -> None:
        self.peer = self
        self._unread = bytearray()
        self._is_closed = False
        self._has_sent_eof = False
        self._arrival = Wakeup()
        self._only_sender = ConflictDetector("another task is sending on this socket")
        self._only_receiver = ConflictDetector("another task is receiving on this socket")

    def send_nowait(self, data: bytes | bytearray | memoryview) -> None:
        if self._has_sent_eof:
            raise trio.ClosedResourceError("the connection was closed")
        if not data:
            return
        if self.peer._is_closed:
            raise trio.BrokenResourceError("the other end has closed the connection")
        self.peer._unread += data
        self.peer._arrival.notify()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        with self._only_sender:
            await trio.lowlevel.checkpoint()
            self.send_nowait(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self.send_all(b"")

    async def send_eof(self) -> None:
        with self._only_sender:
            self._end_sending()
            await trio.lowlevel.checkpoint()

    def _end_sending(self) -> None:
        self._has_sent_eof = True
        self.peer._arrival.notify()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        with self._only_receiver:
            if self._unread or self._is_closed or self.peer._has_sent_eof:
                await trio.lowlevel.checkpoint()
            else:
                await self._arrival.wait()
        if self._is_closed:
            raise trio.ClosedResourceError("the connection was closed")
        data = bytes(self._unread[:max_bytes])
        del self._unread[:max_bytes]
        return data

    def close(self) -> None:
        self._is_closed = True
        self._arrival.notify()
        self._end_sending()

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()


def socket_pair() -> tuple[LocalSocket, LocalSocket]:
    one = LocalSocket()
    other = LocalSocket()
    one.peer = other
    other.peer = one
    return one, other
