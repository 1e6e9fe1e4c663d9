"""JSON that is built and sent in time slices, so that its size costs neither memory nor latency.

A document is an iterator of fragments. Each fragment takes little time to make; None marks
a step of work without output. The state may change between two fragments, so a producer copies a
table (``list(view.tasks())``) before it iterates over it. The objects themselves are immutable.
"""

import heapq
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Any, Final, TypeVar

import msgspec

from swarmlet.model.json_types import Json

T = TypeVar("T")

Fragments = Iterator[bytes | None]

#: Objects that are sorted in one step.
SORT_RUN: Final = 2_000

_encode: Final = msgspec.json.Encoder().encode


def json_array(items: Iterable[Json | None]) -> Fragments:
    """Encode a JSON array in fragments. An item that is None is a step without output."""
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
    """Encode a JSON object in fragments. A value that is an iterator is a nested document.

    Other values that follow each other share a fragment: each step costs more than a small value.
    """
    fragment = b"{"
    for number, (name, value) in enumerate(fields.items()):
        fragment += (b"," if number else b"") + _encode(name) + b":"
        if isinstance(value, Iterator):
            yield fragment
            yield from value
            fragment = b""
        else:
            fragment += _encode(value)
    yield fragment + b"}"


def json_struct(value: msgspec.Struct, **nested: Fragments | None) -> Fragments:
    """Encode a struct in fragments, with ``nested`` documents in place of its large fields."""
    keys = dict(zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True))
    fields = msgspec.to_builtins(value)
    fields |= {keys[name]: document for name, document in nested.items() if document is not None}
    return json_object({key: fields[key] for key in keys.values() if key in fields})


def sort_incrementally(
    objects: Iterable[T], key: Callable[[T], Any] = attrgetter("id")
) -> Iterator[T | None]:
    """Yield objects in sorted order. Yields None while it sorts, so that the caller can pause."""
    unsorted, runs = list(objects), list[list[T]]()
    while unsorted:
        runs.append(sorted(unsorted[-SORT_RUN:], key=key))
        del unsorted[-SORT_RUN:]
        yield None
    yield from heapq.merge(*runs, key=key)


def join_in_steps(document: Fragments) -> Generator[None, None, bytes]:
    """Join a JSON document's fragments, and yield after each, so that the caller can pause."""
    joined = bytearray()
    for fragment in document:
        joined += fragment or b""
        yield None
    return bytes(joined)


def join_fragments(document: Fragments) -> bytes:
    """Join a JSON document's fragments at once, for a caller without an event loop."""
    return b"".join(filter(None, document))
