"""Reads the body of a request for ``http.server``, which parses only the headers."""

import re
from collections.abc import Iterator
from io import BufferedIOBase
from typing import Final

from swarmlet.errors import InvalidInput

_PIECE: Final = 512 * 1024
_CHUNK_SIZE: Final = re.compile(rb"([0-9a-fA-F]{1,16})(?:;.*)?\r\n")


def read_body(stream: BufferedIOBase, length: int | None) -> Iterator[bytes]:
    """Yield a body in pieces; one without a ``length`` is chunked. Raises InvalidInput."""
    if length is not None:
        yield from _read(stream, length)
        return
    while match := _CHUNK_SIZE.fullmatch(stream.readline(256)):
        yield from _read(stream, size := int(match[1], 16))
        if stream.read(2) != b"\r\n" or not size:
            break
    if match is None or int(match[1], 16):
        raise InvalidInput("the chunks of the request's body are malformed")


def _read(stream: BufferedIOBase, size: int) -> Iterator[bytes]:
    while size:
        if not (piece := stream.read(min(size, _PIECE))):
            raise InvalidInput("the request's body ended early")
        size -= len(piece)
        yield piece
