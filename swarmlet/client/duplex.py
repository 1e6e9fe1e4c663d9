"""A two-way byte stream after an HTTP upgrade; each direction can be closed separately.

Nothing is read ahead of what is asked for: what follows the head of an answer is still there.
TLS runs in memory: a socket of :mod:`ssl` can neither be waited for by ``select`` nor end its own
direction while data comes in.
"""

import io
import socket
import ssl
from contextlib import suppress
from typing import Final

#: Bytes taken from the network at once.
CHUNK: Final = 64 * 1024


class DuplexStream:
    """One end of such a connection. Everything raises OSError when the connection breaks."""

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

    # -- what comes ------------------------------------------------------------------------------

    @property
    def at_eof(self) -> bool:
        """Whether the other end has ended its direction, and all it sent was taken."""
        return self._eof and not self._received

    def read_buffered(self) -> bytes:
        """What has been received and not taken yet."""
        data = bytes(self._received)
        self._received.clear()
        return data

    def receive(self) -> None:
        """Wait for the network. What comes need not be anything to take."""
        if self._tls is not None:
            self._feed_tls()
            self._decrypt(self._tls)
            return
        try:
            data = self._socket.recv(CHUNK)
        except ConnectionResetError:  # a unix socket's end, if not all that we sent was read
            data = b""
        self._received += data
        self._eof = not data

    def _feed_tls(self) -> None:
        data = self._socket.recv(CHUNK)
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()  # without a word of goodbye it is an error

    def _decrypt(self, tls: ssl.SSLObject) -> None:
        with suppress(ssl.SSLWantReadError):
            with suppress(ssl.SSLZeroReturnError):  # it said goodbye, and so did we
                while piece := tls.read(CHUNK):
                    self._received += piece
            self._eof = True

    # -- what goes -------------------------------------------------------------------------------

    @property
    def unsent(self) -> bool:
        """Whether something that was written waits to be sent."""
        return bool(self._unsent)

    def write(self, data: bytes) -> None:
        """Take data that :meth:`send` will send."""
        if self._tls is None:
            self._unsent += data
            return
        if data:
            self._tls.write(data)
        self._unsent += self._outgoing.read()

    def send(self) -> bool:
        """Send what can be sent without waiting. False: the other end takes nothing more."""
        try:
            del self._unsent[: self._socket.send(self._unsent, socket.MSG_DONTWAIT)]
        except BlockingIOError:
            pass
        except (BrokenPipeError, ConnectionResetError):
            self._unsent.clear()
            return False
        return True

    def send_eof(self) -> None:
        """Say that nothing more comes from here. To be called when everything is sent."""
        with suppress(BrokenPipeError, ConnectionResetError):  # nobody is there to be told
            if self._tls is None:
                self._socket.shutdown(socket.SHUT_WR)
                return
            with suppress(ssl.SSLWantReadError):  # the other end goes on
                self._tls.unwrap()
            self.sendall(b"")

    # -- what http.client wants of a socket ------------------------------------------------------

    def sendall(self, data: bytes) -> None:
        """Send, and wait until it is done."""
        self.write(data)
        self._socket.sendall(self._unsent)
        self._unsent.clear()

    def makefile(self, mode: str) -> io.RawIOBase:
        """Read as from a file."""
        del mode
        return _Reader(self)

    def settimeout(self, seconds: float | None) -> None:
        """How long to wait for the other end; None is for ever."""
        self._socket.settimeout(seconds)

    def fileno(self) -> int:
        """For ``select``."""
        return self._socket.fileno()

    def close(self) -> None:
        """Hang up."""
        self._socket.close()

    def read_into(self, view: memoryview) -> int:
        """Take as many bytes as fit, waiting for them; fewer only at the end."""
        while len(self._received) < len(view) and not self._eof:
            self.receive()
        count = min(len(view), len(self._received))
        view[:count] = self._received[:count]
        del self._received[:count]
        return count


class _Reader(io.RawIOBase):
    """The head of an answer, and a refusal's body."""

    def __init__(self, duplex: DuplexStream) -> None:
        self._duplex = duplex

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray | memoryview) -> int:  # type: ignore[override]
        return self._duplex.read_into(memoryview(buffer))
