"""Bulk byte streams between two nodes. Threads move the bytes, so the event loop stays free.

A stream begins on the event loop (:mod:`.nodes`). Then each side hands its socket to
:func:`run_blocking` or :func:`relay`.
"""

import errno
import math
import select
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

import trio

from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.system_calls import TCP_NOTSENT_LOWAT
from swarmlet.runtime.tls_socket import clear_errors

T = TypeVar("T")

#: Timeout in milliseconds for a peer that accepts no data. It may be waiting for its disk.
STALL_TIMEOUT: Final = 60_000

#: Milliseconds between two looks at how long a peer has been silent.
_SILENCE_CHECK: Final = 250

_CHUNK: Final = 256 * 1024
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def detach(stream: TlsStream) -> ssl.SSLSocket:
    """Take a stream off the event loop. Only one thread at a time may use the blocking socket."""
    sock = stream.detach()
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STALL_TIMEOUT)
    sock.settimeout(None)
    allow_large_writes(sock)
    return sock


def allow_large_writes(sock: socket.socket) -> None:
    """Undo trio's limit of 16 KiB of unsent bytes, which triples the packets of a transfer."""
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, 0)  # the system's default


async def run_blocking(sock: socket.socket, work: Callable[[socket.socket], T]) -> T:
    """Run ``work`` in a thread, which then closes the socket. Cancellation shuts it down."""
    unclaimed = {0: sock}  # a cancellation may come before the thread begins

    def run() -> T:
        clear_errors()  # a library may have used this thread before
        with unclaimed.pop(0):
            return work(sock)

    with socket.fromfd(sock.fileno(), sock.family, sock.type) as duplicate:
        try:
            # Not trio's default limiter: Raft's disk writes must not queue behind transfers.
            limiter = trio.CapacityLimiter(math.inf)
            return await trio.to_thread.run_sync(run, abandon_on_cancel=True, limiter=limiter)
        finally:
            with suppress(OSError):
                duplicate.shutdown(socket.SHUT_RDWR)
            if unclaimed.pop(0, None):
                sock.close()


async def relay(stream: TlsStream, local: socket.socket, *, silence: float | None = None) -> None:
    """Copy both ways between a stream and a local socket, such as a child's stdin and stdout.

    When one side ends, all that it sent is delivered and both directions end. Raises OSError,
    also if the stream brings nothing for ``silence`` seconds.
    """

    def copy(remote: socket.socket) -> None:
        with local.dup() as duplicate:
            _copy_both_ways(remote, duplicate, silence)

    try:
        await run_blocking(detach(stream), copy)
    finally:
        with suppress(OSError):
            local.shutdown(socket.SHUT_RDWR)


class _Direction:
    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self.source, self.sink = source, sink
        self.unsent = memoryview(b"")
        self.ended = False

    def advance(self) -> bool:
        """Copy some bytes. Returns False if that would block, or the direction has ended."""
        if self.ended:
            return False
        try:
            self.unsent = self.unsent or memoryview(self.source.recv(_CHUNK))
            if self.unsent:
                self.unsent = self.unsent[self.sink.send(self.unsent) :]
            else:
                self.ended = True
                socket.socket.shutdown(self.sink, socket.SHUT_WR)  # SSLSocket's own drops TLS
        except _WOULD_BLOCK:
            return False
        return True


def _copy_both_ways(remote: socket.socket, local: socket.socket, silence: float | None) -> None:
    remote.settimeout(0)
    local.settimeout(0)
    inbound, outbound = _Direction(remote, local), _Direction(local, remote)
    heard_at = time.monotonic()
    while not inbound.ended:
        has_heard = inbound.advance()
        if has_heard:
            heard_at = time.monotonic()
        elif silence and time.monotonic() - heard_at > silence:
            raise TimeoutError(errno.ETIMEDOUT, f"it has been silent for {silence:g} s")
        if outbound.advance() or has_heard:
            continue
        poll = select.poll()
        for reader, writer in ((inbound, outbound), (outbound, inbound)):
            events = 0 if reader.unsent or reader.ended else select.POLLIN
            if events := events | (select.POLLOUT if writer.unsent else 0):
                poll.register(reader.source, events)
        poll.poll(_SILENCE_CHECK if silence else None)
