"""The encoding of a log entry: a kind, swarmlet's format version, and a msgpack body.

The kind is the first byte because PySyncObj reads and writes it there. Its fourth kind (VERSION) is
never used: a node that does not know the version applies the *next* entry twice.
"""

import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgpack

from swarmlet.errors import Damaged

# --- entries ------------------------------------------------------------------------------------

#: (command, index, term), in PySyncObj's order.
LogEntry = tuple[bytes, int, int]

REGULAR: Final = 0
NO_OP: Final = 1
MEMBERSHIP: Final = 2

#: Version of the bodies below. A node that meets a newer one stops: skipping would diverge.
FORMAT: Final = 1

NO_OP_COMMAND: Final = bytes([NO_OP])

#: The size limit of one proposal. It bounds a follower's buffer and the size of one sync.
MAX_COMMAND_BYTES: Final = 1 << 20


class Proposal(NamedTuple):
    """One command in the log, with its client's identity and sequence number."""

    client: str
    seq: int
    floor: int
    command: bytes


class TooNew(Damaged):
    """The data was written by a later version of swarmlet, and this version cannot read it."""

    code = "too-new"

    def __init__(self, subject: str, version: int) -> None:
        super().__init__(
            f"{subject} has format {version}, but this version reads only up to format {FORMAT}",
            advice="start the version of swarmlet that wrote it, or a newer one",
        )


def encode_proposals(proposals: list[Proposal]) -> bytes:
    """Encode a batch of proposals as one entry, so that they share one index and one sync."""
    body: bytes = pack(proposals)
    return bytes((REGULAR, FORMAT)) + body


def decode_proposals(command: bytes) -> list[Proposal]:
    return [Proposal(*fields) for fields in _body(command)]


def encode_members(members: list[str]) -> bytes:
    """Encode a membership entry. It lists all members, not a change to an earlier list."""
    body: bytes = pack(sorted(members))
    return bytes((MEMBERSHIP, FORMAT)) + body


def decode_members(command: bytes) -> tuple[str, ...] | None:
    """Return the configuration in an entry, or None if it is of another kind."""
    return tuple(map(str, _body(command))) if command[0] == MEMBERSHIP else None


def check_readable(command: bytes) -> None:
    """Raise TooNew for an entry of a kind or format this version does not know."""
    if command[0] not in (REGULAR, NO_OP, MEMBERSHIP):
        raise TooNew(f"a log entry of kind {command[0]}", FORMAT + 1)
    if command[0] != NO_OP and command[1] != FORMAT:
        raise TooNew("a log entry", command[1])


def _body(command: bytes) -> list[Any]:
    check_readable(command)
    body: list[Any] = msgpack.unpackb(command[2:], use_list=True)
    return body


# --- msgpack ------------------------------------------------------------------------------------
# The one place that calls msgpack's packer, which is not typed.

#: msgpack's type of binary values from 64 KiB on.
_BIN32: Final = 0xC6


def pack(value: object) -> bytes:
    """Encode plain values (numbers, text, bytes, lists, maps)."""
    data = msgpack.packb(value)
    if not isinstance(data, bytes):
        raise TypeError("msgpack encodes to bytes")
    return data


def pack_with_blob(fields: Sequence[object], blob: bytes) -> bytes:
    """Like ``pack([*fields, blob])``, but other threads can run while a large blob is copied."""
    if len(blob) < 1 << 16:
        return pack([*fields, blob])
    head = pack([*fields, None]).removesuffix(pack(None))
    return concatenate(head, struct.pack(">BI", _BIN32, len(blob)), blob)


def concatenate(*parts: bytes) -> bytes:
    """Join bytes. Unlike ``+``, a join of large values lets other threads run."""
    return b"".join(parts)
