"""Finds the parts of a request that its route, one of swarmlet's own, would not read.

A request that is only half understood must not be answered with a plain success: with a mistyped
name for its target, a restore goes over the live data.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Final, NamedTuple

import msgspec
from msgspec import inspect

from swarmlet.api.core import bodies
from swarmlet.model.api_parts import documented_type
from swarmlet.model.api_routes import AnyRoute, ApiQuery
from swarmlet.model.json_types import Json, JsonObject

#: The most characters of a name that a message repeats.
_NAME_CHARS: Final = 80


class IgnoredPart(NamedTuple):
    #: Such as ``Steps[0].Spek``, or ``?force`` for a parameter of the URL.
    place: str
    reason: str


def in_query(route: AnyRoute, names: Iterable[str]) -> Iterator[IgnoredPart]:
    """The parameters that a route lacks, and those that ``names`` repeats."""
    kinds: tuple[type, ...] = (route.request, route.query)
    known = {name for kind in kinds for name in _parameters_of(kind)}
    for name, count in Counter(names).items():
        place = f"?{name[:_NAME_CHARS]}"
        if name not in known:
            yield IgnoredPart(place, "there is no such parameter")
        elif count > 1:
            yield IgnoredPart(place, "only its first value would be read")


@cache
def _parameters_of(kind: type) -> tuple[str, ...]:
    if not issubclass(kind, ApiQuery):
        return ()
    return tuple(field.encode_name for field in msgspec.structs.fields(kind))


def in_body(route: AnyRoute, body: Json) -> Iterator[IgnoredPart]:
    """The fields of a parsed body that a route would not read."""
    if not route.takes_json:
        if body not in (None, {}):
            yield from _in_needless_body(body)
        return
    kind: type = route.request
    yield from _in_value(body, bodies.type_of(kind), "")
    if isinstance(body, dict):
        unused = {name.casefold() for name in route.ignores}
        for key, value in body.items():
            if value and key.casefold() in unused:
                yield IgnoredPart(key, "the field is for another route")


def _in_needless_body(body: Json) -> Iterator[IgnoredPart]:
    for key in body if isinstance(body, dict) else ["the body"]:
        yield IgnoredPart(key[:_NAME_CHARS], "this route reads no body")


def _in_value(value: Json, kind: inspect.Type, place: str) -> Iterator[IgnoredPart]:
    """Follows the declared types, so that no nesting of a request can make it go deeper."""
    if isinstance(kind, inspect.Metadata):
        documented = documented_type(kind)
        yield from _in_value(value, bodies.type_of(documented) if documented else kind.type, place)
    elif isinstance(kind, inspect.UnionType):
        for alternative in kind.types:
            yield from _in_value(value, alternative, place)
    elif isinstance(kind, inspect.StructType) and isinstance(value, dict):
        yield from _in_object(value, kind.cls, place)
    elif isinstance(kind, inspect.CollectionType) and isinstance(value, list):
        for index, item in enumerate(value):
            if isinstance(item, dict):
                yield from _in_value(item, kind.item_type, f"{place}[{index}]")
    elif isinstance(kind, inspect.DictType) and isinstance(value, dict):
        for key, item in value.items():
            if isinstance(item, dict):
                yield from _in_value(item, kind.value_type, f"{place}.{key[:_NAME_CHARS]}")


def _in_object(given: JsonObject, kind: type, place: str) -> Iterator[IgnoredPart]:
    fields, folded_names = bodies.fields_of(kind)
    read = set()
    for key, value in given.items():
        if value is None:
            continue  # it stands for an absent field
        name = folded_names.get(key.casefold())
        key_place = f"{place}.{key[:_NAME_CHARS]}".removeprefix(".")
        if name is None:
            yield IgnoredPart(key_place, "there is no such field")
        elif name in read:
            yield IgnoredPart(key_place, "the field is given in two spellings")
        else:
            read.add(name)
            if isinstance(value, dict | list):
                yield from _in_value(value, fields[name], key_place)
