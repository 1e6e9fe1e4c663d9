"""A two-way byte stream after an HTTP upgrade; each direction can be closed separately.

Bytes that follow the response headers stay available to the caller. TLS runs in memory, because a
socket of :mod:`ssl` neither works with ``select`` nor supports a half-close.
"""

import io
import socket
import ssl
from contextlib import suppress
from typing import Final

#: Bytes taken from the network at once.
CHUNK: Final = 64 * 1024


class DuplexStream:
    """The client's end of an upgraded connection. Methods raise OSError if it breaks."""

    def __init__(
        self, sock: socket.socket, context: ssl.SSLContext | None = None, name: str = ""
    ) -> None:
        self._socket = sock
        self._eof = False
        self._received = bytearray()
        self._unsent = bytearray()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        if context is not None:
            self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=name)
            self._handshake(self._tls)

    def _handshake(self, tls: ssl.SSLObject) -> None:
        done = False
        while not done:
            try:
                tls.do_handshake()
                done = True
            except ssl.SSLWantReadError:
                self.sendall(b"")
                self._feed_tls()
        self.sendall(b"")

    # -- receiving -------------------------------------------------------------------------------

    @property
    def at_eof(self) -> bool:
        """Whether the peer has closed its direction, and all received data has been read."""
        return self._eof and not self._received

    def read_buffered(self) -> bytes:
        """Return and clear the received data, without waiting."""
        data = bytes(self._received)
        self._received.clear()
        return data

    def receive(self) -> None:
        """Block for one read from the socket, and buffer it. A partial TLS record adds no data."""
        if self._tls is not None:
            self._feed_tls()
            self._decrypt(self._tls)
            return
        try:
            data = self._socket.recv(CHUNK)
        except ConnectionResetError:  # a unix socket's EOF, if the peer left data unread
            data = b""
        self._received += data
        self._eof = not data

    def _feed_tls(self) -> None:
        data = self._socket.recv(CHUNK)
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()  # an error, unless close_notify came first

    def _decrypt(self, tls: ssl.SSLObject) -> None:
        with suppress(ssl.SSLWantReadError):
            with suppress(ssl.SSLZeroReturnError):  # both sides have sent close_notify
                while piece := tls.read(CHUNK):
                    self._received += piece
            self._eof = True

    # -- sending ---------------------------------------------------------------------------------

    @property
    def unsent(self) -> bool:
        return bool(self._unsent)

    def write(self, data: bytes) -> None:
        """Queue data for :meth:`send`."""
        if self._tls is None:
            self._unsent += data
            return
        if data:
            self._tls.write(data)
        self._unsent += self._outgoing.read()

    def send(self) -> bool:
        """Send queued data without blocking. Returns False if the peer has stopped reading."""
        try:
            del self._unsent[: self._socket.send(self._unsent, socket.MSG_DONTWAIT)]
        except BlockingIOError:
            pass
        except (BrokenPipeError, ConnectionResetError):
            self._unsent.clear()
            return False
        return True

    def send_eof(self) -> None:
        """Close the sending direction. Call it after all queued data is sent."""
        with suppress(BrokenPipeError, ConnectionResetError):  # the peer is already gone
            if self._tls is None:
                self._socket.shutdown(socket.SHUT_WR)
                return
            with suppress(ssl.SSLWantReadError):  # the peer may keep sending
                self._tls.unwrap()
            self.sendall(b"")

    # -- socket methods for http.client ----------------------------------------------------------

    def sendall(self, data: bytes) -> None:
        self.write(data)
        self._socket.sendall(self._unsent)
        self._unsent.clear()

    def makefile(self, mode: str) -> io.RawIOBase:
        return _Reader(self)

    def settimeout(self, seconds: float | None) -> None:
        """Set the socket's timeout in seconds; None disables it."""
        self._socket.settimeout(seconds)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def read_into(self, view: memoryview) -> int:
        """Fill a buffer, blocking as needed, and return the count; it is short only at EOF."""
        while len(self._received) < len(view) and not self._eof:
            self.receive()
        count = min(len(view), len(self._received))
        view[:count] = self._received[:count]
        del self._received[:count]
        return count


class _Reader(io.RawIOBase):
    """The file from which ``http.client`` reads the response headers, and the body of an error."""

    def __init__(self, duplex: DuplexStream) -> None:
        self._duplex = duplex

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray | memoryview) -> int:  # type: ignore[override]
        return self._duplex.read_into(memoryview(buffer))
