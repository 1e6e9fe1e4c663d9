"""Transfers blobs between nodes, in threads. A node can forward a blob while receiving it.

A node that is sending a blob to :data:`FANOUT` nodes redirects further requests to them. So nodes
that need a blob at the same time form a tree, without a coordinator.
"""

import os
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO, Final

import msgspec

from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.features.images.blobs import CHUNK, BlobStore, BlobWriter, DigestMismatch
from swarmlet.features.images.messages import BlobReply, GetBlob, ImageLocation, VerifyBlob
from swarmlet.model.images.store import DIGEST
from swarmlet.rpc.core.frames import encode_frame
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import log
from swarmlet.runtime.clock import Rng

#: Receivers of a blob per sender, and the size below which a redirect costs more than it saves.
FANOUT: Final = 2
SMALL_BLOB: Final = 1 << 20

#: Redirects that are followed in one round. A tree of 4,095 nodes is 12 deep.
MAX_REDIRECTS: Final = 32

#: Timeouts in seconds for a source's reply, and for a stall afterwards.
REPLY_TIMEOUT: Final = 15.0
IDLE_TIMEOUT: Final = 5.0

#: Seconds for which an interrupted download tries other sources, and the delay between rounds.
RESUME_TIMEOUT: Final = 60.0
RETRY_PAUSE: Final = 1.0

_REPLY_BYTES: Final = 4096


class BlobDownload:
    """A blob download. ``available`` reaches ``size`` only when the blob is verified."""

    def __init__(self, digest: str, size: int) -> None:
        self.digest, self.size = digest, size
        self.available = 0
        self.ended = False
        self.error: SwarmletError | None = None
        self.sources: set[Peer] = set()
        self._changed = threading.Condition()

    def advance(self, written: int) -> None:
        """Record how many bytes are in the file, and wake the readers."""
        with self._changed:
            self.available = min(written, self.size - 1)
            self._changed.notify_all()

    def end(self, error: SwarmletError | None) -> None:
        """Mark the download as verified or failed, and wake the readers."""
        with self._changed:
            self.available, self.ended, self.error = self.size, True, error
            self._changed.notify_all()

    def wait_beyond(self, offset: int) -> int:
        """Wait for more than ``offset`` bytes, or for the end. Raises the download's error."""
        with self._changed:
            self._changed.wait_for(lambda: self.available > offset or self.ended)
            if self.error is not None:
                raise type(self.error)(self.error.message, advice=self.error.advice)
            return self.available


class BlobTransfers:
    """The blob downloads and uploads of one node, which listens at ``port``.

    ``connect`` requests a blob, and ``report`` reports a damaged one. Both raise Unavailable.
    """

    def __init__(
        self,
        blobs: BlobStore,
        connect: Callable[[Peer, GetBlob], socket.socket],
        report: Callable[[Peer, VerifyBlob], object],
        *,
        port: int,
        rng: Rng,
    ) -> None:
        #: Bytes of blobs from and to other nodes.
        self.received = self.sent = 0
        self.closed = threading.Event()
        self._blobs = blobs
        self._connect = connect
        self._report = report
        self._port = port
        self._rng = rng
        self._lock = threading.Lock()
        self._downloads: dict[str, BlobDownload] = {}
        self._receivers: list[tuple[str, Peer]] = []

    # --- receiving ------------------------------------------------------------------------------

    def download(self, digest: str, location: ImageLocation, *, sync: bool) -> BlobDownload:
        """Start downloading a blob, or return its running download."""
        with self._lock:
            if digest not in self._downloads:
                download = BlobDownload(digest, location.image.blobs[digest])
                arguments = (download, location, sync)
                threading.Thread(target=self._run, args=arguments, daemon=True).start()
                self._downloads[digest] = download
            return self._downloads[digest]

    def _run(self, download: BlobDownload, location: ImageLocation, sync: bool) -> None:  # noqa: FBT001 - a thread's arguments
        error: SwarmletError | None = Unavailable("the download ended unexpectedly")
        try:
            with self._blobs.writer(download.digest, sync=sync) as writer:
                if writer is not None:
                    self._blobs.require_space(download.size - writer.size)
                    self._receive_all(download, writer, location)
                    writer.verify(download.digest)
            error = None
        except DigestMismatch as exc:
            error = exc
            self._report_damage(download)
        except SwarmletError as exc:
            error = exc
        except OSError as exc:
            error = Unavailable(f"{download.digest} cannot be written: {exc}")
        finally:
            with self._lock:
                del self._downloads[download.digest]
            download.end(error)

    def _receive_all(
        self, download: BlobDownload, writer: BlobWriter, location: ImageLocation
    ) -> None:
        deadline = self._blobs.clock() + RESUME_TIMEOUT
        while writer.size < download.size:
            before = writer.size
            reason = self._try_sources(download, writer, location)
            if writer.size > before:
                deadline = self._blobs.clock() + RESUME_TIMEOUT
            elif (
                not download.sources
                or self._blobs.clock() > deadline
                or self.closed.wait(RETRY_PAUSE)
            ):
                raise Unavailable(
                    f"no node sends layer {download.digest[7:19]}: {reason}",
                    advice="swarmlet image ls names its nodes; start one, or push the image again",
                )

    def _try_sources(
        self, download: BlobDownload, writer: BlobWriter, location: ImageLocation
    ) -> str:
        """Try each source once. Returns the error of the last one that failed."""
        holders = self._shuffled(location.holders)
        queue = [(peer, False) for peer in holders]
        queue += [(peer, True) for peer in (*holders, *location.others)]
        reason, redirects, failed = "no other node that holds it is up", 0, set[Peer]()
        while queue and writer.size < download.size and not self.closed.is_set():
            peer, insist = queue.pop(0)
            if peer in failed:
                continue
            request = GetBlob(download.digest, writer.size, self._port, insist)
            try:
                redirect = self._receive(peer, request, download, writer)
            except Unavailable as exc:
                reason = exc.message
                failed.add(peer)
                continue
            if (redirects := redirects + 1) <= MAX_REDIRECTS:
                queue[:0] = [(other, False) for other in self._shuffled(redirect[:FANOUT])]
        return reason

    def _shuffled(self, peers: tuple[Peer, ...]) -> list[Peer]:
        return sorted(peers, key=lambda _: self._rng.random())

    def _receive(
        self, peer: Peer, request: GetBlob, download: BlobDownload, writer: BlobWriter
    ) -> tuple[Peer, ...]:
        """Download the rest of a blob from a node, or return its redirect. Raises Unavailable."""
        with self._connect(peer, request) as sock:
            reply = _read_reply(sock, peer)
            if reply.redirect:
                return reply.redirect
            if not reply.follows:
                raise Unavailable(f"{peer.addr} does not have it")
            download.sources.add(peer)
            sock.settimeout(IDLE_TIMEOUT)
            buffer = memoryview(bytearray(CHUNK))
            while writer.size < download.size and not self.closed.is_set():
                wanted = buffer[: download.size - writer.size]
                count = _fill(sock, wanted)
                writer.write(wanted[:count])
                with self._lock:
                    self.received += count
                download.advance(writer.size)
                if count < len(wanted):
                    raise Unavailable(f"the transfer from {peer.addr} broke off")
        return ()

    def _report_damage(self, download: BlobDownload) -> None:
        for peer in download.sources:
            log.warning("blob-mismatch", digest=download.digest, source=peer.addr)
            with suppress(SwarmletError):
                self._report(peer, VerifyBlob(download.digest))

    # --- sending --------------------------------------------------------------------------------

    def serve(self, request: GetBlob, receiver: Peer, sock: socket.socket) -> None:
        """Send the requested blob to another node, or redirect that node."""
        digest = request.digest
        download, size = self._downloads.get(digest), None
        if DIGEST.fullmatch(digest):
            size = download.size if download else self._blobs.size(digest)
        with suppress(OSError, SwarmletError):  # the receiver tries another source
            if size is None or not 0 <= request.offset <= size:
                _send(sock, BlobReply())
                return
            with self._slot(digest, receiver, force=request.insist or size < SMALL_BLOB) as busy:
                _send(sock, BlobReply(follows=not busy, redirect=busy))
                for count in () if busy else self.send(sock, digest, range(request.offset, size)):
                    with self._lock:
                        self.sent += count

    @contextmanager
    def _slot(self, digest: str, receiver: Peer, *, force: bool) -> Iterator[tuple[Peer, ...]]:
        """Count an upload of a blob. At the limit, yield the current receivers, for a redirect."""
        with self._lock:
            others = [p for d, p in self._receivers if d == digest and p.id != receiver.id]
            busy = () if force or len(others) < FANOUT else tuple(others[-FANOUT:])
            if not busy:
                self._receivers.append((digest, receiver))
        try:
            yield busy
        finally:
            if not busy:
                with self._lock:
                    self._receivers.remove((digest, receiver))

    def send(self, sock: socket.socket, digest: str, span: range) -> Iterator[int]:
        """Send a range of a stored or still arriving blob. Yields the size of each piece."""
        offset, download = span.start, self._downloads.get(digest)
        with self._open(digest, download) as file:
            while offset < span.stop:
                end = min(download.wait_beyond(offset), span.stop) if download else span.stop
                if isinstance(sock, ssl.SSLSocket):
                    data = os.pread(file.fileno(), min(end - offset, CHUNK), offset)
                    # Else each TLS record of 16 KiB passes the network stack by itself.
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
                    sock.sendall(data)
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
                    count = len(data)
                else:
                    count = sock.sendfile(file, offset, end - offset)
                if not count:
                    raise Unavailable(f"the file of {digest} is too short")
                offset += count
                yield count

    def _open(self, digest: str, download: BlobDownload | None) -> BinaryIO:
        if download is not None:
            download.wait_beyond(0)
            with suppress(FileNotFoundError):  # it has ended meanwhile
                if not download.ended:
                    return (self._blobs.ingest / digest).open("rb", buffering=0)
        if (file := self._blobs.open(digest)) is None:
            raise Unavailable(f"{digest} is not here any more")
        return file


#: Built at import: msgspec can crash if two threads are the first to use a type.
_REPLY_DECODER: Final = msgspec.msgpack.Decoder(BlobReply)


def _send(sock: socket.socket, message: msgspec.Struct) -> None:
    sock.sendall(encode_frame(msgspec.msgpack.encode(message)))


def _read_reply(sock: socket.socket, peer: Peer) -> BlobReply:
    """Read one reply frame, and none of the blob's bytes after it. Raises Unavailable."""
    buffer = memoryview(bytearray(_REPLY_BYTES))
    try:
        sock.settimeout(REPLY_TIMEOUT)
        size = int.from_bytes(buffer[: _fill(sock, buffer[:4])])
        return _REPLY_DECODER.decode(buffer[: _fill(sock, buffer[:size])])
    except (OSError, msgspec.DecodeError) as exc:
        raise Unavailable(f"{peer.addr} did not answer") from exc


def _fill(sock: socket.socket, buffer: memoryview) -> int:
    """Fill a buffer and return the count, which is short after EOF, an error or a timeout."""
    filled = 0
    with suppress(OSError):
        while filled < len(buffer) and (count := sock.recv_into(buffer[filled:])):
            filled += count
    return filled
