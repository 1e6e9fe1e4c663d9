"""Raft frames: any input gives a typed message or a ProtocolError."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.consensus.core.messages import (
    MAX_FRAME_BYTES,
    PROTOCOL,
    AppendEntries,
    AppendResponse,
    FrameReader,
    ProtocolError,
    RaftHeartbeat,
    RaftMessage,
    SnapshotChunk,
    decode_message,
    encode_frame,
)

MESSAGES: list[RaftMessage] = [
    AppendEntries(3, 2, 1, 1, [(b"\1", 2, 3), (b"\0\1\x90", 3, 3)], 1.5),
    AppendResponse(3, 4, matched=True, sent=1.5),
    SnapshotChunk(3, 9, 2, 0, 4, b"data", 2.0),
    RaftHeartbeat(3, 1.0),
]


@pytest.mark.parametrize("size", [1, 2, 3, 7, 1000])
def test_messages_survive_any_cut_of_the_stream(size):
    """Bytes may arrive in pieces of any size."""
    stream = b"".join(map(encode_frame, MESSAGES))
    reader = FrameReader()
    got = [
        message
        for start in range(0, len(stream), size)
        for message in reader.feed(stream[start : start + size])
    ]
    assert got == MESSAGES


def test_append_response_decodes_with_fewer_or_more_fields():
    """An older version omits the dial fields, which then default to "dialable"."""
    tag, *fields = msgspec.msgpack.decode(
        msgspec.msgpack.encode(AppendResponse(3, 4, True, 1.5, 0.0, True))
    )
    assert decode_message(msgspec.msgpack.encode([tag, *fields[:5]])) == AppendResponse(
        3, 4, True, 1.5
    )
    assert decode_message(msgspec.msgpack.encode([tag, *fields, "later"])) == AppendResponse(
        3, 4, True, 1.5
    )


@pytest.mark.parametrize("later", [["gossip", 1, {"a": 2}], ["beat", "soon", 1.0]])
def test_message_of_a_later_version_is_skipped(later):
    """Closing the stream instead would make the peer redial and fail in a loop."""
    body = msgspec.msgpack.encode(later)
    frame = bytes([PROTOCOL]) + len(body).to_bytes(4, "big") + body
    known, skipped = encode_frame(RaftHeartbeat(3, 1.0)), []
    reader = FrameReader(skipped=lambda kind, _: skipped.append(kind))
    assert list(reader.feed(frame + known + frame + known)) == [RaftHeartbeat(3, 1.0)] * 2
    assert skipped == [later[0]] * 2


@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_nothing_but_protocol_error(data):
    try:
        list(FrameReader().feed(data))
        list(FrameReader().feed(bytes([PROTOCOL]) + len(data).to_bytes(4, "big") + data))
    except ProtocolError:
        pass


@given(st.recursive(st.none() | st.integers() | st.text() | st.binary(), st.lists, max_leaves=20))
def test_well_formed_msgpack_of_the_wrong_shape_is_refused(value):
    try:
        body = msgspec.msgpack.encode(value)
    except OverflowError:
        return
    with pytest.raises(ProtocolError):
        decode_message(body)


def test_a_long_frame_is_refused_before_it_is_buffered():
    """The length prefix alone causes the refusal."""
    prefix = bytes([PROTOCOL]) + (MAX_FRAME_BYTES + 1).to_bytes(4, "big")
    with pytest.raises(ProtocolError, match="more than"):
        list(FrameReader().feed(prefix))


def test_another_protocol_version_is_refused():
    """The first byte of each frame is the version."""
    with pytest.raises(ProtocolError, match="version 2"):
        list(FrameReader().feed(bytes([2, 0, 0, 0, 0])))


@pytest.mark.parametrize(
    "entries",
    [[(b"\1", 3, 1)], [(b"", 2, 1)], [(b"\1", 2, -1)], [(b"\1", 2, 1), (b"\1", 2, 1)]],
    ids=["gap", "empty", "term", "twice"],
)
def test_append_with_invalid_or_non_consecutive_entries_is_refused(entries):
    frame = encode_frame(AppendEntries(1, 1, 1, 0, entries, 0.0))
    with pytest.raises(ProtocolError, match="stands where"):
        list(FrameReader().feed(frame))


def test_an_entry_of_term_zero_is_valid():
    message = AppendEntries(1, 1, 1, 0, [(b"\1", 2, 0)], 0.0)
    assert list(FrameReader().feed(encode_frame(message))) == [message]
