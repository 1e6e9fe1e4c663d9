"""The format of a backup file: a plaintext header line, then the encrypted state.

The header is JSON with the format, the writer's version, the time and the key's salt, and is
authenticated with the rest. The key is derived from a passphrase with scrypt, which makes guessing
expensive.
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

#: The header has about 150 bytes; a file with a much longer first line is no backup.
_LONGEST_LINE: Final = 4096


class WrongPassphrase(NotAllowed):
    """The passphrase is wrong, or the file is damaged; the two cannot be distinguished."""

    code = "passphrase-wrong"


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True, rename="kebab"):
    """The plaintext first line of a backup. ``swarmlet_backup`` is its format."""

    swarmlet_backup: int
    version: str = ""
    taken: str = ""
    salt: str = ""


def seal(state: bytes, passphrase: str, *, taken_at: str) -> bytes:
    """Encrypt a state as the content of a backup file; ``taken_at`` is a time for display."""
    salt = new_salt()
    header = BackupHeader(
        swarmlet_backup=FORMAT,
        version=__version__,
        taken=taken_at,
        salt=base64.b64encode(salt).decode(),
    )
    line = msgspec.json.encode(header) + b"\n"
    return line + seal_blob(_key(passphrase, salt), state, context=line)


def read_header(raw: bytes) -> BackupHeader:
    """Read a backup's header. Raises InvalidInput if this version cannot read the file."""
    line, newline, _ = raw[:_LONGEST_LINE].partition(b"\n")
    try:
        header = msgspec.json.decode(line, type=BackupHeader)
    except (msgspec.DecodeError, UnicodeDecodeError):
        header = None
    if header is None or not newline:
        raise InvalidInput(
            "this file is not a backup of swarmlet, or its beginning is damaged",
            advice="choose a file that swarmlet system backup made",
        )
    if header.swarmlet_backup > FORMAT:
        raise InvalidInput(
            f"this backup has format {header.swarmlet_backup}, but this version reads only up to "
            f"format {FORMAT}",
            advice=f"use swarmlet {header.version}, which wrote it, or a later one",
        )
    return header


def open_state(raw: bytes, passphrase: str) -> bytes:
    """Decrypt the state in a backup file. Raises InvalidInput or WrongPassphrase."""
    header = read_header(raw)
    line, newline, sealed = raw.partition(b"\n")
    try:
        salt = base64.b64decode(header.salt, validate=True)
        return open_blob(_key(passphrase, salt), sealed, context=line + newline)
    except (Damaged, ValueError) as exc:
        raise WrongPassphrase(
            "this passphrase does not open the backup, or the file is damaged",
            advice="use the passphrase with which this backup was made; if that fails, use "
            "another backup",
        ) from exc


def derived_password(password: str, purpose: str) -> str:
    """Derive a second password for one purpose.

    It does not open what the first one protects, and gives no faster way to guess the first one.
    """
    return _key(password, purpose.encode()).hex()


def _key(passphrase: str, salt: bytes) -> bytes:
    return Scrypt(salt=salt, length=KEY_BYTES, **_COST).derive(passphrase.encode())
