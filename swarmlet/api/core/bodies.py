"""Request bodies: JSON as Go's decoder reads it, into typed structs.

Unknown fields are ignored, and ``null`` means absent. Field names match without regard to case (the
exact spelling wins), and so do enum values, as in Swarm. Wrong types are refused with the path of
the value.
"""

import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, TypeVar

import msgspec
from msgspec import inspect

from swarmlet.api.core.messages import UNKNOWN_WORDS
from swarmlet.errors import InvalidInput
from swarmlet.model.json_types import Json

T = TypeVar("T")


#: Levels of nesting: the deepest spec has nine.
_DEPTH: Final = 32

#: The value that Swarm uses for any unknown one: stack files have ports with ``mode: overlay``.
_FALLBACKS: Final = {"PublishMode": "ingress"}

#: The range of integers that every client can read: many fields are signed in some of them.
_SMALLEST: Final = -(2**63)
_LARGEST: Final = 2**63 - 1

_MAX_WARNINGS: Final = 10


def decode_body(data: bytes, kind: type[T]) -> T:
    """Decode a JSON request body into a struct. Raises InvalidInput."""
    return convert(parse(data), kind)


def parse(data: bytes) -> Json:
    """Parse a JSON request body into plain Python values. Raises InvalidInput."""
    if not data.strip():
        raise InvalidInput("invalid JSON: got EOF while reading request body")
    try:
        return msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise InvalidInput(f"invalid JSON: {exc}") from exc
    except RecursionError as exc:
        raise InvalidInput(f"invalid JSON: more than {_DEPTH} levels deep") from exc


def convert(raw: Json, kind: type[T]) -> T:
    """Convert a parsed request body into a struct. Raises InvalidInput."""
    try:
        shape = type_of(kind)  # type: ignore[arg-type]  # mypy doubts that classes are hashable
        return msgspec.convert(_normalize(raw, shape, 0), kind)
    except msgspec.ValidationError as exc:
        raise InvalidInput(_with_path(str(exc))) from exc


def ignored_values(raw: Json, kind: type) -> list[str]:
    """Warnings about the unknown fields and values that :func:`convert` ignored in a body."""
    return list(islice(_ignored_fields(raw, type_of(kind), ""), _MAX_WARNINGS))


def _ignored_fields(raw: Json, kind: inspect.Type, path: str) -> Iterator[str]:
    if isinstance(raw, list) and _struct(items := _item_type(kind)):
        for index, item in enumerate(raw):
            yield from _ignored_fields(item, items, f"{path}[{index}]")
    elif isinstance(raw, dict) and (struct := _struct(kind)):
        fields, folded_names = fields_of(struct.cls)
        for key, value in raw.items():
            name = folded_names.get(key.casefold())
            key_path = f"{path}.{key[:80]}".removeprefix(".")
            if not value:
                continue
            if name is None:
                yield f"{key_path} has no effect: there is no such field"
            elif name in _FALLBACKS and str(value).lower() not in _literal_values(fields[name]):
                yield f"{key_path}: the value is unknown and counts as {_FALLBACKS[name]}"
            else:
                yield from _ignored_fields(value, fields[name], key_path)


@functools.cache
def type_of(kind: type) -> inspect.Type:
    return inspect.type_info(kind)


def _normalize(raw: Json, kind: inspect.Type, depth: int) -> Json:
    """Normalize JSON for the type ``kind`` as Go would: fix the case of keys, drop ignored keys."""
    if depth > _DEPTH:
        raise InvalidInput(f"invalid JSON: more than {_DEPTH} levels deep")
    if isinstance(raw, dict):
        return _normalize_object(raw, kind, depth)
    if isinstance(raw, list):
        items = _item_type(kind)
        empty = "" if isinstance(items, inspect.StrType) else None
        if empty is not None and _are_texts(raw):
            return raw
        return [_normalize(empty if item is None else item, items, depth + 1) for item in raw]
    if isinstance(raw, str):
        return raw if isinstance(kind, inspect.StrType) else _normalize_literal(raw, kind)
    if isinstance(raw, int) and not _SMALLEST <= raw <= _LARGEST:
        raise InvalidInput(f"invalid JSON: {raw} does not fit 64 bits with a sign")
    return raw


def _normalize_object(raw: dict[str, Json], kind: inspect.Type, depth: int) -> dict[str, Json]:
    struct = _struct(kind)
    if struct is None:
        values = _value_type(kind)
        empty = "" if isinstance(values, inspect.StrType) else None
        if empty is not None and _are_texts(raw.values()):
            return raw
        return {
            key: _normalize(empty if value is None else value, values, depth + 1)
            for key, value in raw.items()
        }
    fields, folded_names = fields_of(struct.cls)
    normalized: dict[str, Json] = {}
    for key in sorted(raw, key=fields.__contains__):  # the exact spelling comes last and wins
        name = key if key in fields else folded_names.get(key.casefold())
        if name is not None and raw[key] is not None:
            value = _normalize(raw[key], fields[name], depth + 1)
            if (
                name in _FALLBACKS
                and isinstance(value, str)
                and value not in _literal_values(fields[name])
            ):
                value = _FALLBACKS[name]
            normalized[name] = value
    return normalized


@functools.cache
def fields_of(cls: type) -> tuple[Mapping[str, inspect.Type], Mapping[str, str]]:
    """The types of a struct's fields by their names in JSON, and those names by their casefolds."""
    struct = type_of(cls)
    assert isinstance(struct, inspect.StructType)
    fields = {field.encode_name: field.type for field in struct.fields}
    return fields, {name.casefold(): name for name in fields}


def _alternatives(kind: inspect.Type) -> tuple[inspect.Type, ...]:
    if isinstance(kind, inspect.Metadata):
        kind = kind.type
    return kind.types if isinstance(kind, inspect.UnionType) else (kind,)


def _struct(kind: inspect.Type) -> inspect.StructType | None:
    return next((t for t in _alternatives(kind) if isinstance(t, inspect.StructType)), None)


def _value_type(kind: inspect.Type) -> inspect.Type:
    value_types = (t.value_type for t in _alternatives(kind) if isinstance(t, inspect.DictType))
    return next(value_types, inspect.AnyType())


def _item_type(kind: inspect.Type) -> inspect.Type:
    for alternative in _alternatives(kind):
        if isinstance(alternative, inspect.VarTupleType | inspect.ListType):
            return alternative.item_type
    return inspect.AnyType()


def _literal_values(kind: inspect.Type) -> tuple[object, ...]:
    return next((t.values for t in _alternatives(kind) if isinstance(t, inspect.LiteralType)), ())


def _normalize_literal(text: str, kind: inspect.Type) -> str:
    """``text`` in lower case if that makes it a valid enum value; otherwise unchanged."""
    literals = _literal_values(kind)
    return text.lower() if text not in literals and text.lower() in literals else text


def _are_texts(values: Iterable[Json]) -> bool:
    """Whether all values are strings; much faster than normalizing each one."""
    return set(map(type, values)) <= {str}


_AT: Final = re.compile(r"(?P<what>.*?)(?: - at `(?P<path>.*)`)?", re.DOTALL)


def _with_path(text: str) -> str:
    """The message of msgspec, path first: ``TaskTemplate.Image: expected str, got int``."""
    match = _AT.fullmatch(text)
    assert match is not None
    reason = match["what"].replace("`", "")
    path = (match["path"] or "").removeprefix("$").removeprefix(".")
    for end, wording in UNKNOWN_WORDS.items():
        if path.endswith(end) and reason.startswith("Invalid enum value "):
            reason = wording.format(reason.removeprefix("Invalid enum value ").strip("'"))
    return f"{path or 'body'}: {reason[:1].lower()}{reason[1:]}"
