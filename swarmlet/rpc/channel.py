"""Typed messages on a stream between two nodes, and the errors of such streams."""

import os
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, Generic, TypeVar

import msgspec
import trio

from swarmlet.errors import Unavailable, first_of
from swarmlet.rpc.core.frames import MAX_FRAME, FrameDecoder, RemoteProtocolError, encode_frame
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import log
from swarmlet.runtime.wakeup import Wakeup

_In = TypeVar("_In")

#: Timeout in seconds for a send. After it the connection counts as lost.
SEND_TIMEOUT: Final = 5.0

_READ_SIZE: Final = 1 << 16


class ConnectionLost(Unavailable):
    code = "connection-lost"


class PeerExpired(ConnectionLost):
    """The peer's certificate has expired, by this machine's clock."""


class OlderPeer(ConnectionLost):
    """The peer refused a protocol or a method, as the versions without it do."""


class PeerUntrusted(ConnectionLost):
    """The peer's certificate does not chain to the CA that this node trusts."""


#: OpenSSL's X509_V_ERR codes for a foreign CA: self-signed in chain, and no issuer found.
_FOREIGN_CA_CODES: Final = frozenset({19, 20})


_BROKEN: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)


@contextmanager
def stream_errors(peer: str) -> Iterator[None]:
    """Convert a stream's exceptions to :class:`ConnectionLost` or :class:`PeerUntrusted`."""
    try:
        yield
    except _BROKEN as exc:
        raise _connection_lost(peer, exc) from exc
    except trio.TooSlowError as exc:
        raise ConnectionLost(f"connection to {peer}: timed out") from exc


def _connection_lost(peer: str, exc: Exception) -> ConnectionLost:
    cause = exc.__cause__ or exc  # trio's exceptions have no message
    is_foreign_ca = getattr(cause, "verify_code", 0) in _FOREIGN_CA_CODES
    kind = PeerUntrusted if is_foreign_ca else ConnectionLost
    reason = str(exc) or str(cause) or type(exc).__name__
    if isinstance(cause, ExceptionGroup):  # one for each address that was tried
        os_error = first_of(cause, OSError)
        reason = os.strerror(os_error.errno) if os_error and os_error.errno else reason
    return kind(f"connection to {peer}: {reason}")


#: Limits for the types of skipped messages and for their text, since the peer chooses both.
_KINDS: Final = 16
MAX_REASON: Final = 200


class SkippedMessages:
    """Counts messages that this version cannot decode. Logs the 1st, 10th, 100th… of each type."""

    def __init__(self, peer: str) -> None:
        self._peer = peer
        self._counts = Counter[str]()

    def add(self, kind: str, reason: str) -> None:
        kind = kind[:MAX_REASON]
        if kind not in self._counts and len(self._counts) >= _KINDS:
            kind = "others"
        self._counts[kind] += 1
        count = self._counts[kind]
        if count == 10 ** (len(str(count)) - 1):
            log.warning(
                "message-skipped",
                peer=self._peer,
                type=kind,
                count=count,
                reason=reason[:MAX_REASON],
            )


#: The exceptions that msgspec raises for malformed bytes.
UNREADABLE: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class _Tagged(msgspec.Struct):
    """Decodes only the type tag of a message."""

    type: str


_tagged: Final = msgspec.msgpack.Decoder(_Tagged)


class Channel(Generic[_In]):
    """Sends and receives msgpack messages. ``incoming`` is the union of types that may arrive.

    Any number of tasks may send; one may receive. A message from a later version that cannot be
    decoded is skipped, unless ``salvage`` returns a usable part of it.
    """

    def __init__(
        self,
        stream: trio.abc.Stream,
        incoming: object,
        *,
        peer: str,
        limit: int = MAX_FRAME,
        salvage: Callable[[bytes], _In | None] = lambda _: None,
    ) -> None:
        self.stream = stream
        self.peer = peer
        self._decoder: msgspec.msgpack.Decoder[_In] = msgspec.msgpack.Decoder(incoming)
        self._frames = FrameDecoder(limit=limit)
        self._ready: deque[bytes] = deque()
        self._lock = trio.Lock()
        self._skipped = SkippedMessages(peer)
        self._salvage = salvage

    async def send(self, *messages: object) -> None:
        """Send messages, in one write. Raises ConnectionLost."""
        await self.reply(*messages)
        await trio.lowlevel.cancel_shielded_checkpoint()

    async def reply(self, *messages: object) -> None:
        """Like :meth:`send`, but yield to the event loop only if the socket's buffer is full.

        For heartbeats, where a timeout, a lock and a turn of the loop cost more than the write.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        data = b"".join([encode_frame(msgspec.msgpack.encode(message)) for message in messages])
        if isinstance(self.stream, TlsStream) and not self._lock.locked():
            data = data[self.stream.send_nowait(data) :]
            if not data:
                return None
        with trio.move_on_after(SEND_TIMEOUT):
            if self._lock.locked():
                await self._lock.acquire()
            else:
                self._lock.acquire_nowait()  # no other task may come between a write and its rest
            try:
                return await self.stream.send_all(data)
            except _BROKEN as exc:
                raise _connection_lost(self.peer, exc) from exc
            finally:
                self._lock.release()
        raise ConnectionLost(f"connection to {self.peer}: timed out")

    async def receive(self) -> _In:
        """Receive a message. Raises ConnectionLost, or RemoteProtocolError for malformed data."""
        while True:
            payload = await self._payload()
            try:
                return self._decoder.decode(payload)
            except msgspec.ValidationError as exc:
                self._skip(payload, exc)
                if (part := self._salvage(payload)) is not None:
                    return part
            except UNREADABLE as exc:
                raise self._malformed_error(exc) from exc

    async def _payload(self) -> bytes:
        while not self._ready:
            try:
                data = await self.stream.receive_some(_READ_SIZE)
            except _BROKEN as exc:
                raise _connection_lost(self.peer, exc) from exc
            if not data:
                raise ConnectionLost(f"{self.peer} closed the connection")
            self._ready.extend(self._frames.feed(bytes(data)))
        return self._ready.popleft()

    def _skip(self, payload: bytes, reason: msgspec.ValidationError) -> None:
        """Count a message of an unknown shape. Raises RemoteProtocolError if it has no tag."""
        try:
            kind = _tagged.decode(payload).type
        except UNREADABLE:
            raise self._malformed_error(reason) from reason
        self._skipped.add(kind, str(reason))

    def _malformed_error(self, reason: Exception) -> RemoteProtocolError:
        return RemoteProtocolError(
            f"{self.peer} sent a message that cannot be read: {str(reason)[:MAX_REASON]}"
        )

    async def aclose(self) -> None:
        """Close the stream without waiting for the other side."""
        await trio.aclose_forcefully(self.stream)


class SendQueue:
    """Sends the messages that many tasks queue in one turn of the event loop in one write.

    It must be the stream's only sender. A task that is cancelled cannot interrupt a write.
    """

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._frames: list[bytes] = []
        self._has_frames = Wakeup()
        self._is_writing = False

    def put(self, message: object, *, is_alone: bool) -> None:
        """Queue a message. One that ``is_alone`` does not wait for others to share its write."""
        frame = encode_frame(msgspec.msgpack.encode(message))
        if is_alone and not (self._frames or self._is_writing):
            frame = self._send_nowait(frame)
        if frame:
            self._frames.append(frame)
            self._has_frames.set()

    async def run(self) -> None:
        """Send queued messages. Closes the stream and returns if that fails or times out."""
        with suppress(*_BROKEN, trio.TooSlowError):
            while True:
                await self._has_frames.take()
                data, self._frames = self._send_nowait(b"".join(self._frames)), []
                if data:
                    self._is_writing = True
                    with trio.fail_after(SEND_TIMEOUT):
                        await self._stream.send_all(data)
                    self._is_writing = False
        await trio.aclose_forcefully(self._stream)

    def _send_nowait(self, data: bytes) -> bytes:
        """Send what the socket takes at once, and return the rest."""
        stream = self._stream
        return data[stream.send_nowait(data) :] if isinstance(stream, TlsStream) else data
