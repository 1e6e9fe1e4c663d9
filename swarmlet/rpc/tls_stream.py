"""A trio stream on the standard library's TLS socket, for connections between nodes.

``trio.SSLStream`` works on any transport, and pays with three turns of the event loop for each
message and with buffers that never shrink. Heartbeats are most of what an idle manager does, so
this stream takes one turn. It needs TLS 1.3, where sending never has to read.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

import trio
from trio.lowlevel import cancel_shielded_checkpoint, checkpoint_if_cancelled

from swarmlet.runtime.tls_socket import TlsSocket

T = TypeVar("T")

#: Bytes in one TLS record at most.
_RECORD: Final = 16_384


class TlsStream(trio.abc.Stream):
    """A TLS stream that takes over the socket of ``raw``; a server without ``server_name``.

    One task may send while another one receives. No close_notify is sent or expected: all protocols
    on top have frames, so they detect truncation. The shared semaphore ``handshake_steps`` limits
    the handshake steps per turn of the event loop.
    """

    def __init__(
        self,
        raw: trio.SocketStream,
        context: ssl.SSLContext,
        *,
        server_name: str | None = None,
        handshake_steps: trio.Semaphore | None = None,
    ) -> None:
        raw.socket.getpeername()  # raises for a broken connection, which wrap_socket would leak
        context.sslsocket_class = TlsSocket
        with socket.socket(fileno=raw.socket.detach()) as plain_socket:
            plain_socket.settimeout(0)
            self._socket = context.wrap_socket(
                plain_socket,
                server_side=server_name is None,
                server_hostname=server_name,
                do_handshake_on_connect=False,
            )
        self._is_sending = False
        self._is_detached = False
        self._handshake_steps = handshake_steps
        #: Known after the handshake: what ALPN chose, and the peer's certificate (DER), if any.
        self.protocol = ""
        self.peer_certificate = b""
        self.is_peer_verified = False

    @property
    def local_host(self) -> str:
        """The IP address of this end; "" once the stream is closed."""
        try:
            return str(self._socket.getsockname()[0])
        except OSError:
            return ""

    def allow_stalls(self) -> None:
        """Keep the connection while the peer does not read, for example behind a pager.

        The kernel applies its timeout for unacknowledged data to a full window too.
        """
        with suppress(OSError):  # the next send reports a closed socket
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)

    async def do_handshake(self) -> None:
        """Do the TLS handshake; close the stream on failure. Raises trio.BrokenResourceError."""
        try:
            await self._retry(self._socket.do_handshake, gate=self._handshake_steps)
            self.protocol = self._socket.selected_alpn_protocol() or ""
            self.peer_certificate = self._socket.getpeercert(binary_form=True) or b""
            self.is_peer_verified = bool(self._socket.getpeercert())
        except BaseException:
            self._close()
            raise

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """See trio.abc.SendStream. No send can follow one that was cancelled half-way."""
        await checkpoint_if_cancelled()
        self._check_open()
        if self._is_sending:
            raise trio.BrokenResourceError("an earlier message was not sent completely")
        self._is_sending = True
        unsent = memoryview(data)
        while unsent:
            unsent = unsent[await self._retry(self._socket.send, unsent) :]
        self._is_sending = False
        await cancel_shielded_checkpoint()

    def send_nowait(self, data: bytes) -> int:
        """Send what fits without waiting, and return how many bytes that were.

        The next :meth:`send_all` must begin with the rest. It also reports a broken connection.
        """
        if self._is_sending:
            return 0
        try:
            return self._socket.send(data)
        except OSError:
            return 0

    async def wait_send_all_might_not_block(self) -> None:
        self._check_open()
        await trio.lowlevel.wait_writable(self._socket)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        self._check_open()
        # OpenSSL reads one record at a time: all bytes that are not pending are in the kernel.
        if self._socket.pending():
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.wait_readable(self._socket)
            if self._is_at_eof():
                return b""  # OpenSSL would send an alert to the closed peer, and report its failure
        return await self._retry(self._socket.recv, min(max_bytes or _RECORD, _RECORD))

    def receive_nowait(self) -> bytes | None:
        """Read a TLS record without waiting; b"" at EOF, None if there is none. Raises OSError."""
        self._check_open()
        try:
            return self._socket.recv(_RECORD)
        except ssl.SSLWantReadError:
            return None

    def fileno(self) -> int:
        """The socket's descriptor. It is readable when a new record has begun to arrive."""
        return self._socket.fileno()

    async def aclose(self) -> None:
        self._close()
        await trio.lowlevel.checkpoint()

    def detach(self) -> ssl.SSLSocket:
        """Hand the socket to the caller, who must close it. The stream counts as closed."""
        self._check_open()
        trio.lowlevel.notify_closing(self._socket)
        self._is_detached = True
        return self._socket

    async def _retry(
        self, operation: Callable[..., T], *arguments: object, gate: trio.Semaphore | None = None
    ) -> T:
        while True:
            if gate is not None:
                await gate.acquire()
                gate.release()
            self._check_open()
            try:
                return operation(*arguments)
            except ssl.SSLWantReadError:
                wait = trio.lowlevel.wait_readable
            except ssl.SSLWantWriteError:
                wait = trio.lowlevel.wait_writable
            except ssl.SSLEOFError as exc:
                raise trio.BrokenResourceError("it was closed, or timed out") from exc
            except OSError as exc:
                raise trio.BrokenResourceError from exc
            try:
                await wait(self._socket)
            except trio.BusyResourceError as exc:
                # A receive has to send an alert while the peer does not read.
                raise trio.BrokenResourceError from exc

    def _is_at_eof(self) -> bool:
        """Whether the peer has closed. Raises a pending error, which ``ssl`` may report as EOF."""
        self._check_open()
        try:
            return not socket.socket.recv(self._socket, 1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError as exc:
            raise trio.BrokenResourceError from exc

    def _check_open(self) -> None:
        if self._is_detached or self._socket.fileno() < 0:
            raise trio.ClosedResourceError("the connection was closed")

    def _close(self) -> None:
        if not self._is_detached and self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
