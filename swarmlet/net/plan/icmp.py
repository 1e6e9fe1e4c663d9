"""Echo requests and replies as bytes (RFC 792)."""

import struct
from typing import Final, NamedTuple

IP_HEADER: Final = 20
HEADER: Final = struct.Struct("!BBHHH")

_REQUEST: Final = 8
_REPLY: Final = 0


class Echo(NamedTuple):
    """An ICMP echo request or reply: its identifier, sequence number and IP packet size."""

    is_reply: bool
    ident: int
    number: int
    size: int


def echo_request(ident: int, number: int, *, size: int) -> bytes:
    """Encode an echo request whose IP packet has ``size`` bytes."""
    payload = bytes(max(0, size - IP_HEADER - HEADER.size))
    blank = HEADER.pack(_REQUEST, 0, 0, ident, number)
    return HEADER.pack(_REQUEST, 0, checksum(blank + payload), ident, number) + payload


def parse_echo(packet: bytes) -> Echo | None:
    """Parse an IP packet; None if it is neither an echo request nor an echo reply."""
    if not packet:
        return None
    start = (packet[0] & 15) * 4
    if len(packet) < start + HEADER.size:
        return None
    kind, _, _, ident, number = HEADER.unpack_from(packet, start)
    if kind not in {_REQUEST, _REPLY}:
        return None
    return Echo(kind == _REPLY, ident, number, len(packet))


def checksum(data: bytes) -> int:
    """The internet checksum (RFC 1071)."""
    data += b"\0" * (len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF
