"""The Raft messages and their frames. Sans-IO.

Every message is typed, so a malformed one is refused here and closes the connection; no later code
checks shapes again. Nothing is ever unpickled. A message that only a later version understands is
skipped as if it were lost, which Raft tolerates.
"""

import struct
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from swarmlet.consensus.core.entries import LogEntry

#: The protocol's version, first byte of every frame. A change that old members cannot read needs a
#: new one, and a release that speaks both.
PROTOCOL: Final = 1

#: Longest frame accepted. A batch of entries is cut at about 1 MiB, and an entry holds at most
#: a batch of 1 MiB of proposals and one more of that size.
MAX_FRAME_BYTES: Final = 8 << 20

_PREFIX: Final = struct.Struct(">BI")


class ProtocolError(Exception):
    """A peer violated the Raft protocol; its connection is closed."""


class UnknownMessage(ProtocolError):
    """A message with a type or a value that only a later version knows."""

    def __init__(self, kind: str, reason: str) -> None:
        super().__init__(f"not a message: {reason}")
        self.kind, self.reason = kind, reason


class _Message(msgspec.Struct, frozen=True, gc=False, array_like=True, tag_field="type"):
    pass


class AppendEntries(_Message, frozen=True, tag="append"):
    """The leader's request to append ``entries`` after (prev_index, prev_term).

    ``sent`` is the leader's clock, which the response echoes. ``acked`` is the last index that a
    voting receiver has acknowledged in this term. ``lost`` echoes :attr:`AppendResponse.lost`.
    ``prev_checksum`` is that of the entry at ``prev_index``; 0 once the receiver's log has matched.
    """

    term: int
    commit: int
    prev_index: int
    prev_term: int
    entries: list[LogEntry]
    sent: float
    acked: int = 0
    lost: float = 0.0
    prev_checksum: int = 0


class AppendResponse(_Message, frozen=True, tag="ack"):
    """A follower's reply to an append: its next index, and whether its log ``matched`` so far.

    ``lost``: the follower's time when it first found acknowledged entries missing, or 0.
    ``dialled``: a majority can connect to the follower. ``dials``: it can connect to the leader.
    """

    term: int
    next_index: int
    matched: bool
    sent: float
    lost: float = 0.0
    dialled: bool = True
    dials: bool = True


class SnapshotChunk(_Message, frozen=True, tag="chunk"):
    """From the leader: bytes at ``offset`` of the snapshot at (index, snapshot_term).

    ``total`` is the snapshot's size. ``acked`` and ``lost`` are as in :class:`AppendEntries`.
    """

    term: int
    index: int
    snapshot_term: int
    offset: int
    total: int
    data: bytes
    sent: float
    acked: int = 0
    lost: float = 0.0


class ChunkAck(_Message, frozen=True, tag="chunk-ack"):
    """From a follower: it has the first ``have`` bytes of the snapshot at ``index``."""

    term: int
    index: int
    have: int
    sent: float


class RaftHeartbeat(_Message, frozen=True, tag="beat"):
    """A heartbeat without a log index, from a leader that is idle, or whose rounds are slow."""

    term: int
    sent: float


class RaftHeartbeatResponse(_Message, frozen=True, tag="alive"):
    """From a follower: echoes the leader's send time without acknowledging any entry."""

    term: int
    sent: float


class StaleTerm(_Message, frozen=True, tag="stale"):
    """The reply to a leader or candidate of an old term: the current term."""

    term: int


class PreVote(_Message, frozen=True, tag="pre-vote"):
    """Asks whether the receiver would vote in ``term``. Changes no state, so disrupts no leader."""

    term: int
    last_index: int
    last_term: int


class PreVoteReply(_Message, frozen=True, tag="pre-vote-reply"):
    """Whether a pre-vote for ``term`` is ``granted``; ``current`` is the sender's own term."""

    term: int
    granted: bool
    current: int


class VoteRequest(_Message, frozen=True, tag="vote"):
    """A candidate's request for a vote. ``transfer``: the old leader asked it to take over."""

    term: int
    last_index: int
    last_term: int
    transfer: bool


class VoteGranted(_Message, frozen=True, tag="voted"):
    term: int


class TimeoutNow(_Message, frozen=True, tag="timeout-now"):
    """From the leader to its chosen successor: start an election at once."""

    term: int


class MemberRemoved(_Message, frozen=True, tag="removed"):
    """Notifies a former member that the configuration committed at ``index`` excludes it.

    ``forks`` are the last terms that the sender's cluster shared before each forced new cluster.
    """

    term: int
    index: int
    forks: list[int] = []


class RemovalRejected(_Message, frozen=True, tag="kept"):
    """Rejects a MemberRemoved: the sender's half of a split cluster has writes of its own."""

    term: int


class Ping(_Message, frozen=True, tag="ping"):
    """A keep-alive from the side that opened a stream. Without a Pong, the stream is closed."""


class Pong(_Message, frozen=True, tag="pong"):
    """The answer to Ping."""


RaftMessage = (
    AppendEntries
    | AppendResponse
    | SnapshotChunk
    | ChunkAck
    | RaftHeartbeat
    | RaftHeartbeatResponse
    | StaleTerm
    | PreVote
    | PreVoteReply
    | VoteRequest
    | VoteGranted
    | TimeoutNow
    | MemberRemoved
    | RemovalRejected
    | Ping
    | Pong
)


class _MessageHeader(msgspec.Struct, array_like=True):
    """The first field of every message: its type."""

    type: str


#: The errors that decoders raise for bytes that are not a message.
_UNREADABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)

_encoder: Final = msgspec.msgpack.Encoder()
_typed: Final = msgspec.msgpack.Decoder(_MessageHeader)
_decoder: Final[msgspec.msgpack.Decoder[RaftMessage]] = msgspec.msgpack.Decoder(RaftMessage)


def encode_frame(message: RaftMessage) -> bytes:
    """Return a message with its length and version in front."""
    body = _encoder.encode(message)
    return _PREFIX.pack(PROTOCOL, len(body)) + body


def decode_message(body: bytes) -> RaftMessage:
    """Decode and check one message; raise ProtocolError, or UnknownMessage."""
    try:
        message = _decoder.decode(body)
    except msgspec.ValidationError as exc:
        raise _decode_error(body, str(exc)) from exc
    except _UNREADABLE as exc:
        raise ProtocolError(f"not a message: {exc}") from exc
    if isinstance(message, AppendEntries):
        _check_entries(message)
    return message


def _decode_error(body: bytes, reason: str) -> ProtocolError:
    """The error for an invalid message: UnknownMessage if it has a type, else ProtocolError."""
    try:
        return UnknownMessage(_typed.decode(body).type, reason)
    except _UNREADABLE:
        return ProtocolError(f"not a message: {reason}")


def _check_entries(message: AppendEntries) -> None:
    for position, (command, index, term) in enumerate(message.entries, message.prev_index + 1):
        if index != position or term < 0 or not command:
            raise ProtocolError(f"entry {index} of term {term} stands where {position} should")


def _ignore(_kind: str, _reason: str) -> None:
    """The default callback for skipped messages, which does nothing."""


class FrameReader:
    """Splits a byte stream into messages. Refuses an oversized frame before buffering it.

    ``skipped`` is called with the type and the reason for each message that is not understood.
    """

    def __init__(
        self,
        *,
        limit: int = MAX_FRAME_BYTES,
        skipped: Callable[[str, str], None] = _ignore,
    ) -> None:
        self._buffer = bytearray()
        self._limit = limit
        self._skipped = skipped

    def feed(self, data: bytes) -> Iterator[RaftMessage]:
        """Yield the messages that ``data`` completes."""
        self._buffer += data
        start = 0
        while len(self._buffer) - start >= _PREFIX.size:
            version, length = _PREFIX.unpack_from(self._buffer, start)
            if version != PROTOCOL:
                raise ProtocolError(f"protocol version {version}, not {PROTOCOL}")
            if length > self._limit:
                raise ProtocolError(f"a frame of {length} bytes, more than {self._limit}")
            end = start + _PREFIX.size + length
            if len(self._buffer) < end:
                break
            try:
                yield decode_message(bytes(self._buffer[start + _PREFIX.size : end]))
            except UnknownMessage as exc:
                self._skipped(exc.kind, exc.reason)
            start = end
        del self._buffer[:start]
