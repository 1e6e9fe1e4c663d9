"""The file of a backup: a line that anybody may read, then the sealed state.

The line is JSON: which format, who wrote it, when, and the salt of the key. It is authenticated
with the rest. The key comes from a passphrase, so slowly that guessing does not pay
(docs/design/security.md).
"""

import base64
from typing import Final

import msgspec
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from swarmlet import __version__
from swarmlet.errors import Damaged, InvalidInput, NotAllowed
from swarmlet.security.sealed import KEY_BYTES, new_salt, open_blob, seal_blob

FORMAT: Final = 1

#: Cost of one guess: 64 MiB, and some tenths of a second (OWASP's second row for scrypt).
_COST: Final = {"n": 1 << 16, "r": 8, "p": 2}

#: The line is some 150 bytes; more is another file.
_LONGEST_LINE: Final = 4096


class WrongPassphrase(NotAllowed):
    """The passphrase is another one, or the file was damaged: the two cannot be told apart."""

    code = "passphrase-wrong"


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True, rename="kebab"):
    """What a backup says of itself."""

    swarmlet_backup: int
    version: str = ""
    taken: str = ""
    salt: str = ""


def seal(state: bytes, passphrase: str, *, taken_at: str) -> bytes:
    """The content of a backup's file; ``taken_at`` says when, for people."""
    salt = new_salt()
    label = BackupHeader(
        swarmlet_backup=FORMAT,
        version=__version__,
        taken=taken_at,
        salt=base64.b64encode(salt).decode(),
    )
    line = msgspec.json.encode(label) + b"\n"
    return line + seal_blob(_key(passphrase, salt), state, context=line)


def read_header(raw: bytes) -> BackupHeader:
    """What a file says of itself. Raises InvalidInput for one that this version cannot read."""
    line, newline, _ = raw[:_LONGEST_LINE].partition(b"\n")
    try:
        label = msgspec.json.decode(line, type=BackupHeader)
    except (msgspec.DecodeError, UnicodeDecodeError):
        label = None
    if label is None or not newline:
        raise InvalidInput(
            "this file is not a backup of swarmlet, or its beginning is damaged",
            advice="choose a file that swarmlet system backup made",
        )
    if label.swarmlet_backup > FORMAT:
        raise InvalidInput(
            f"this backup has format {label.swarmlet_backup}, but this version reads only up to "
            f"format {FORMAT}",
            advice=f"use swarmlet {label.version}, which wrote it, or a later one",
        )
    return label


def open_state(raw: bytes, passphrase: str) -> bytes:
    """The state in a backup's file. Raises InvalidInput, or WrongPassphrase."""
    label = read_header(raw)
    line, newline, sealed = raw.partition(b"\n")
    try:
        salt = base64.b64decode(label.salt, validate=True)
        return open_blob(_key(passphrase, salt), sealed, context=line + newline)
    except (Damaged, ValueError) as exc:
        raise WrongPassphrase(
            "this passphrase does not open the backup, or the file is damaged",
            advice="use the passphrase with which this backup was made; if that fails, use "
            "another backup",
        ) from exc


def _key(passphrase: str, salt: bytes) -> bytes:
    return Scrypt(salt=salt, length=KEY_BYTES, **_COST).derive(passphrase.encode())
