"""The frame of netlink: messages and attributes, from and to bytes."""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

#: struct nlmsghdr: length, kind, flags, sequence, port of who asked.
HEADER: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_KIND: Final = 0x3FFF
_NESTED: Final = 0x8000

#: What follows an attribute, by its length: the next one begins at a multiple of 4 bytes.
_PADDING: Final = (b"", bytes(3), bytes(2), bytes(1))


class NetlinkMessage(NamedTuple):
    """A message: its kind, who asked for what it tells (a process, 0 is the kernel), its body."""

    kind: int
    port_id: int
    body: bytes


def parse_messages(datagram: bytes) -> Iterator[NetlinkMessage]:
    """The messages of a datagram; what is cut off is left out."""
    offset = 0
    while offset + HEADER.size <= len(datagram):
        length, kind, _, _, port_id = HEADER.unpack_from(datagram, offset)
        if length < HEADER.size:
            return
        yield NetlinkMessage(kind, port_id, datagram[offset + HEADER.size : offset + length])
        offset += _align(length)


def parse_attributes(body: bytes) -> Iterator[tuple[int, bytes]]:
    """The attributes of a message's body (behind its fixed part), or of a nested attribute."""
    offset = 0
    while offset + _ATTRIBUTE.size <= len(body):
        length, kind = _ATTRIBUTE.unpack_from(body, offset)
        if length < _ATTRIBUTE.size:
            return
        yield kind & _KIND, body[offset + _ATTRIBUTE.size : offset + length]
        offset += _align(length)


def encode_attribute(kind: int, value: bytes, *, nested: bool = False) -> bytes:
    """One attribute as bytes."""
    length = _ATTRIBUTE.size + len(value)
    head = _ATTRIBUTE.pack(length, kind | _NESTED if nested else kind)
    return head + value + _PADDING[length & 3]


def _align(length: int) -> int:
    return (length + 3) & ~3
