"""Bulk byte streams between two nodes. Threads move the bytes, so the event loop stays free.

A connection begins on the event loop: the caller names a purpose, and the other node accepts it
with one byte. Then each side hands its socket to :func:`run_blocking` or :func:`relay`.
"""

import math
import select
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, TypeVar

import trio

from swarmlet.errors import NotSupported
from swarmlet.rpc.channel import ConnectionLost, stream_errors
from swarmlet.rpc.listener import HANDSHAKE_TIMEOUT, RemoteNode
from swarmlet.rpc.tls_stream import TlsStream

T = TypeVar("T")

#: A handler must check the caller's rights: the certificate of a removed node is still valid.
BulkHandler = Callable[[TlsStream, RemoteNode], Awaitable[None]]

#: Milliseconds for which the other side may take no byte. It may be waiting for its disk.
STALL_TIMEOUT: Final = 60_000

_ACCEPTED: Final = b"!"
_PURPOSE_BYTES: Final = 64
_CHUNK: Final = 256 * 1024
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


async def request(stream: TlsStream, purpose: str, *, peer: str) -> None:
    """Name the purpose of a new connection, which is closed on failure. Raises ConnectionLost."""
    answer = b""
    try:
        with stream_errors(peer), trio.fail_after(HANDSHAKE_TIMEOUT):
            await stream.send_all(purpose.encode())  # one TLS record, so it arrives whole
            answer = await stream.receive_some(1)
    finally:
        if answer != _ACCEPTED:
            await trio.aclose_forcefully(stream)
    if answer != _ACCEPTED:
        raise ConnectionLost(f"{peer} refused a stream for {purpose}")


async def accept(
    stream: TlsStream, caller: RemoteNode, handlers: Mapping[str, BulkHandler]
) -> None:
    """Run the handler of the caller's purpose. Raises ConnectionLost or NotSupported."""
    with stream_errors(caller.host):
        with trio.fail_after(HANDSHAKE_TIMEOUT):
            purpose = (await stream.receive_some(_PURPOSE_BYTES)).decode(errors="replace")
            if purpose not in handlers:
                raise NotSupported(f"this node has no streams for {purpose!r}")
            await stream.send_all(_ACCEPTED)
        await handlers[purpose](stream, caller)


def detach(stream: TlsStream) -> ssl.SSLSocket:
    """Take a stream off the event loop. Only one thread at a time may use the blocking socket."""
    sock = stream.detach()
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STALL_TIMEOUT)
    sock.settimeout(None)
    allow_large_writes(sock)
    return sock


def allow_large_writes(sock: socket.socket) -> None:
    """Undo trio's limit of 16 KiB of unsent bytes, which triples the packets of a transfer."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 0)  # the system's default


async def run_blocking(sock: socket.socket, work: Callable[[socket.socket], T]) -> T:
    """Run ``work`` in a thread, which then closes the socket. Cancellation shuts it down."""
    unclaimed = {0: sock}  # a cancellation may come before the thread begins

    def run() -> T:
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


async def relay(stream: TlsStream, local: socket.socket) -> None:
    """Copy both ways between a stream and a local socket, such as a child's stdin and stdout.

    When one side ends, all that it sent is delivered and both directions end. Raises OSError.
    """

    def copy(remote: socket.socket) -> None:
        with local.dup() as own:
            _copy_both_ways(remote, own)

    try:
        await run_blocking(detach(stream), copy)
    finally:
        with suppress(OSError):
            local.shutdown(socket.SHUT_RDWR)


class _Direction:
    """One direction of a relay between non-blocking sockets."""

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self.source, self.sink = source, sink
        self.unsent = memoryview(b"")
        self.ended = False

    def advance(self) -> bool:
        """Move some bytes; False if that has to wait."""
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


def _copy_both_ways(remote: socket.socket, local: socket.socket) -> None:
    remote.settimeout(0)
    local.settimeout(0)
    inbound, outbound = _Direction(remote, local), _Direction(local, remote)
    while not inbound.ended:
        if inbound.advance() | outbound.advance():
            continue
        poll = select.poll()
        for reader, writer in ((inbound, outbound), (outbound, inbound)):
            events = 0 if reader.unsent or reader.ended else select.POLLIN
            if events := events | (select.POLLOUT if writer.unsent else 0):
                poll.register(reader.source, events)
        poll.poll()
