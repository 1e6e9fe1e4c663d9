"""The one place that calls msgpack's packer, which is not typed."""

import struct
from collections.abc import Sequence
from typing import Final

import msgpack

#: msgpack's type of binary values from 64 KiB on.
_BIN32: Final = 0xC6


def pack(value: object) -> bytes:
    """Encode plain values (numbers, text, bytes, lists, maps)."""
    data = msgpack.packb(value)
    if not isinstance(data, bytes):
        raise TypeError("msgpack encodes to bytes")
    return data


def pack_with_blob(fields: Sequence[object], blob: bytes) -> bytes:
    """As ``pack([*fields, blob])``, but other threads run while a large blob is copied."""
    if len(blob) < 1 << 16:
        return pack([*fields, blob])
    head = pack([*fields, None]).removesuffix(pack(None))
    return concatenate(head, struct.pack(">BI", _BIN32, len(blob)), blob)


def concatenate(*parts: bytes) -> bytes:
    """Unlike ``+``, a join of large bytes lets other threads run."""
    return b"".join(parts)
