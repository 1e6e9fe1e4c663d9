"""JSON that is built and sent in time slices, so that its size costs neither memory nor latency.

A document is an iterator of fragments. Each fragment takes little time to make; None marks
a step of work without output. The state may change between two fragments, so a producer copies a
table (``list(view.tasks())``) before it iterates over it. The objects themselves are immutable.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from operator import attrgetter
from typing import Any, Final, TypeVar

import msgspec

from swarmlet.api.calls import ApiCall, ApiResponse, Json

T = TypeVar("T")

Fragments = Iterator[bytes | None]

#: An answer of up to this many bytes is sent whole, with its length; a longer one in such chunks.
CHUNK_BYTES: Final = 128 * 1024

#: Objects that are sorted in one step.
SORT_RUN: Final = 2_000

_encode: Final = msgspec.json.Encoder().encode


def json_array(items: Iterable[Json | None]) -> Fragments:
    """An array. None stands for a step without an item."""
    yield b"["
    separator = b""
    for item in items:
        if item is None:
            yield None
        else:
            yield separator + _encode(item)
            separator = b","
    yield b"]"


def json_object(fields: Mapping[str, Json | Fragments]) -> Fragments:
    """An object. A value that is an iterator is a document; values are encoded in their order."""
    yield b"{"
    for number, (name, value) in enumerate(fields.items()):
        yield (b"," if number else b"") + _encode(name) + b":"
        yield from value if isinstance(value, Iterator) else (_encode(value),)
    yield b"}"


def sort_incrementally(
    objects: Iterable[T], key: Callable[[T], Any] = attrgetter("id")
) -> Iterator[T | None]:
    """Copy objects in one step and sort them in many; None stands for such a step."""
    unsorted, runs = list(objects), list[list[T]]()
    while unsorted:
        runs.append(sorted(unsorted[-SORT_RUN:], key=key))
        del unsorted[-SORT_RUN:]
        yield None
    yield from heapq.merge(*runs, key=key)


def join_fragments(document: Fragments) -> bytes:
    """A whole document at once, for a caller without an event loop."""
    return b"".join(filter(None, document))


async def respond_json(call: ApiCall, document: Fragments) -> ApiResponse:
    """Answer with a document. It ends with a newline, as those of Go's encoder do."""
    fragments = chain(document, (b"\n",))
    first, has_more = await _next_chunk(call, fragments)
    if not has_more:
        return ApiResponse(first)
    headers = [(b"Content-Type", b"application/json")]
    return ApiResponse(
        headers=headers, stream=lambda: send_fragments(call, chain((first,), fragments))
    )


async def send_fragments(call: ApiCall, fragments: Fragments) -> None:
    """Send fragments in an answer that has begun.

    Raises ResponseTruncated if the client stops reading.
    """
    has_more = True
    while has_more:
        chunk, has_more = await _next_chunk(call, fragments)
        await call.exchange.send_promptly(chunk)


async def _next_chunk(call: ApiCall, fragments: Fragments) -> tuple[bytes, bool]:
    """The next chunk, and whether more may follow."""
    chunk = b"".join(await call.pacer.collect(_up_to(CHUNK_BYTES, fragments)))
    return chunk, len(chunk) >= CHUNK_BYTES


def _up_to(size: int, fragments: Fragments) -> Fragments:
    for fragment in fragments:
        yield fragment
        size -= len(fragment or b"")
        if size <= 0:
            return
