"""Encryption of records and files at rest."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.errors import Damaged
from swarmlet.security.sealed import (
    RecordSealer,
    open_blob,
    seal_blob,
)

KEY = bytes(range(32))
SALT = bytes(16)


def sealer(*, key: bytes = KEY, salt: bytes = SALT, context: bytes = b"file") -> RecordSealer:
    return RecordSealer(key, salt=salt, context=context)


@given(st.binary(max_size=300), st.integers(0, 2**40))
def test_sealed_record_opens_and_hides_its_plaintext(plain, ordinal):
    sealed = sealer().seal(ordinal, plain)
    assert sealer().open(ordinal, sealed) == plain
    assert len(plain) < 8 or plain not in sealed


@pytest.mark.parametrize(
    "other",
    [
        sealer(key=bytes(32)),
        sealer(salt=b"another file's..."[:16]),
        sealer(context=b"other file"),
    ],
    ids=["key", "salt", "context"],
)
def test_record_does_not_open_with_another_key_salt_or_context(other):
    with pytest.raises(Damaged):
        other.open(1, sealer().seal(1, b"data"))


def test_record_does_not_open_at_another_position():
    with pytest.raises(Damaged):
        sealer().open(2, sealer().seal(1, b"data"))


def test_every_flipped_bit_in_ciphertext_or_tag_is_detected():
    sealed = sealer().seal(0, b"data")
    for bit in range(len(sealed) * 8):
        flipped = bytearray(sealed)
        flipped[bit // 8] ^= 1 << bit % 8
        with pytest.raises(Damaged):
            sealer().open(0, bytes(flipped))


def test_the_same_file_sealed_twice_differs():
    """Each file has a key of its own, so no nonce repeats."""
    first, second = (seal_blob(KEY, b"data", context=b"c") for _ in range(2))
    assert first != second
    assert open_blob(KEY, first, context=b"c") == open_blob(KEY, second, context=b"c") == b"data"
    with pytest.raises(Damaged):
        open_blob(KEY, b"", context=b"c")


@pytest.mark.parametrize("key", [b"", KEY[:16]], ids=["empty", "short"])
def test_a_sealing_key_of_the_wrong_length_is_refused(key):
    with pytest.raises(ValueError, match="a sealing key has 32 bytes"):
        sealer(key=key)
