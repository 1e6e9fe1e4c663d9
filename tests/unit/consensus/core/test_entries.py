"""A log entry of another release is read exactly, or not at all."""

import pytest
from swarmlet.consensus.core.entries import (
    FORMAT,
    MEMBERSHIP,
    TooNew,
    decode_members,
    decode_proposals,
    encode_members,
    encode_proposals,
)


def test_the_same_members_make_the_same_entry_in_any_order():
    assert decode_members(encode_members(["b", "a"])) == ("a", "b")


def test_a_body_of_a_later_format_is_not_read():
    with pytest.raises(TooNew, match=f"has format {FORMAT + 1}") as caught:
        decode_members(bytes((MEMBERSHIP, FORMAT + 1)) + encode_members(["a"])[2:])
    assert "start the version" in caught.value.advice
    with pytest.raises(TooNew):
        decode_proposals(b"\x09" + encode_proposals([])[1:])
