"""A trio stream for clients of the daemon's unix socket.

Most clients send one request for each connection. Creating and closing a ``trio.SocketStream``,
which sets options for TCP, would take a tenth of such a request's time.
"""

import operator
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from swarmlet.engine.connection import CHUNK


class UnixStream(trio.abc.HalfCloseableStream):
    """A stream that takes over a connected unix socket."""

    def __init__(self, sock: socket.socket) -> None:
        sock.settimeout(0)
        self.socket = sock
        self._has_waited = False
        self._is_sending = False
        self._has_sent_eof = False

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """See trio.abc.ReceiveStream."""
        if max_bytes is not None and operator.index(max_bytes) < 1:
            raise ValueError("max_bytes must be at least 1")
        while True:
            await self._wait(trio.lowlevel.wait_readable)
            if (data := self.receive_nowait(max_bytes)) is not None:
                return data

    def receive_nowait(self, max_bytes: int | None = None) -> bytes | None:
        """Like :meth:`receive_some`, but return None instead of waiting."""
        try:
            return self.socket.recv(max_bytes or CHUNK)
        except BlockingIOError:
            return None
        except OSError as exc:
            raise self._error() from exc

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """See trio.abc.SendStream."""
        with self._sending():
            await trio.lowlevel.checkpoint_if_cancelled()
            unsent = memoryview(data)
            while unsent := unsent[self.send_nowait(unsent) :]:
                await self._wait(trio.lowlevel.wait_writable)
            await trio.lowlevel.cancel_shielded_checkpoint()

    def send_nowait(self, data: bytes | memoryview) -> int:
        """Send what fits without waiting, and return how many bytes that were."""
        try:
            return self.socket.send(data)
        except BlockingIOError:
            return 0
        except OSError as exc:
            if self._has_sent_eof:
                raise trio.ClosedResourceError("the connection was closed for sending") from exc
            raise self._error() from exc

    async def wait_send_all_might_not_block(self) -> None:
        """See trio.abc.SendStream."""
        with self._sending():
            await self._wait(trio.lowlevel.wait_writable)

    async def send_eof(self) -> None:
        """See trio.abc.HalfCloseableStream."""
        with self._sending():
            await trio.lowlevel.checkpoint()
        try:
            self.socket.shutdown(socket.SHUT_WR)
            self._has_sent_eof = True
        except OSError as exc:
            raise self._error() from exc

    def close(self) -> None:
        """Close the socket, and wake the tasks that wait for it."""
        if self._has_waited and self.socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self.socket)
        self.socket.close()

    async def aclose(self) -> None:
        """See trio.abc.AsyncResource."""
        self.close()
        await trio.lowlevel.checkpoint()

    @contextmanager
    def _sending(self) -> Iterator[None]:
        if self._is_sending:
            raise trio.BusyResourceError("another task is sending on this connection")
        self._is_sending = True
        try:
            yield
        finally:
            self._is_sending = False

    async def _wait(self, wait: Callable[[int], Awaitable[None]]) -> None:
        if self.socket.fileno() < 0:
            raise self._error()
        self._has_waited = True
        await wait(self.socket.fileno())

    def _error(self) -> Exception:
        if self.socket.fileno() < 0:
            return trio.ClosedResourceError("the connection was closed")
        return trio.BrokenResourceError("the connection broke")
