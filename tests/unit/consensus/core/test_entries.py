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


def test_a_configuration_entry_does_not_depend_on_the_order_of_its_members():
    assert decode_members(encode_members(["b", "a"])) == ("a", "b")


def test_an_entry_of_a_later_format_is_not_decoded():
    with pytest.raises(TooNew, match=f"has format {FORMAT + 1}") as caught:
        decode_members(bytes((MEMBERSHIP, FORMAT + 1)) + encode_members(["a"])[2:])
    assert "start the version" in caught.value.advice
    with pytest.raises(TooNew):
        decode_proposals(b"\x09" + encode_proposals([])[1:])
