"""Frames on a byte stream, sans-IO: four bytes of length (big-endian), then the payload."""

import struct
from typing import Final

from swarmlet.errors import SwarmletError

_LENGTH: Final = struct.Struct(">I")

#: The frame size limit. A very busy node's assignments take about 5 MB, a snapshot chunk 256 KiB.
MAX_FRAME: Final = 32 << 20


class RemoteProtocolError(SwarmletError):
    """The peer violated the protocol; the connection is closed."""

    code = "protocol"


def encode_frame(payload: bytes) -> bytes:
    """Prefix a payload with its length. Raises ValueError if it is too large."""
    if len(payload) > MAX_FRAME:
        raise ValueError(f"a message of {len(payload)} bytes is larger than {MAX_FRAME}")
    return _LENGTH.pack(len(payload)) + payload


class FrameDecoder:
    def __init__(self, *, limit: int = MAX_FRAME) -> None:
        self._limit = limit
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """Buffer bytes and return the complete payloads. Raises RemoteProtocolError."""
        self._buffer += data
        payloads: list[bytes] = []
        start = 0
        while len(self._buffer) - start >= _LENGTH.size:
            (size,) = _LENGTH.unpack_from(self._buffer, start)
            if size > self._limit:
                raise RemoteProtocolError(
                    f"a frame announces {size} bytes; {self._limit} is the limit"
                )
            end = start + _LENGTH.size + size
            if len(self._buffer) < end:
                break
            payloads.append(bytes(self._buffer[start + _LENGTH.size : end]))
            start = end
        del self._buffer[:start]
        return payloads
