"""Encryption at rest: AES-256-GCM, with each ciphertext bound to its file and its position.

A nonce must never repeat under one key, so no key is used for more than one file: each file draws a
random salt, derives its own key from it, and counts its records. A record moved within a file, or
into another one, fails its check. See docs/design/consensus.md.
"""

import os
from collections.abc import Iterator
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarmlet.errors import Damaged

KEY_BYTES: Final = 32
SALT_BYTES: Final = 16
CHUNK_BYTES: Final = 1 << 18

#: The message for data that cannot be decrypted; the two causes cannot be distinguished.
CANNOT_OPEN: Final = "the key is not the one it was sealed with, or the data was changed"


def new_salt() -> bytes:
    return os.urandom(SALT_BYTES)


class RecordSealer:
    """Encrypts the records of one file. ``ordinal`` is a record's position, and never repeats."""

    def __init__(self, key: bytes, *, salt: bytes, context: bytes) -> None:
        if len(key) != KEY_BYTES:
            raise ValueError(f"a sealing key has {KEY_BYTES} bytes, not {len(key)}")
        derived = HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=salt, info=context).derive(key)
        self._key = derived
        self._aead = AESGCM(derived)
        self._context = context

    def seal(self, ordinal: int, plain: bytes) -> bytes:
        return self._aead.encrypt(ordinal.to_bytes(12, "big"), plain, self._context)

    def seal_chunks(self, ordinal: int, plain: bytes) -> Iterator[bytes]:
        """Like :meth:`seal`, but yield chunks, between which other threads can run."""
        nonce = ordinal.to_bytes(12, "big")
        encryptor = Cipher(algorithms.AES(self._key), modes.GCM(nonce)).encryptor()
        encryptor.authenticate_additional_data(self._context)
        for start in range(0, len(plain), CHUNK_BYTES):
            yield encryptor.update(plain[start : start + CHUNK_BYTES])
        yield encryptor.finalize() + encryptor.tag

    def open(self, ordinal: int, sealed: bytes) -> bytes:
        """Decrypt record number ``ordinal``. Raises Damaged if its authentication fails."""
        try:
            return self._aead.decrypt(ordinal.to_bytes(12, "big"), sealed, self._context)
        except InvalidTag:
            raise Damaged(f"a sealed record does not open: {CANNOT_OPEN}") from None


def seal_blob(key: bytes, plain: bytes, *, context: bytes) -> bytes:
    """Encrypt the whole content of a file: a new salt, then the ciphertext."""
    salt = new_salt()
    return b"".join([salt, *RecordSealer(key, salt=salt, context=context).seal_chunks(0, plain)])


def open_blob(key: bytes, sealed: bytes, *, context: bytes) -> bytes:
    """Decrypt the result of :func:`seal_blob`. Raises Damaged if its authentication fails."""
    salt, body = sealed[:SALT_BYTES], sealed[SALT_BYTES:]
    return RecordSealer(key, salt=salt, context=context).open(0, body)
