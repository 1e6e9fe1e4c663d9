"""Gives stored objects the bytes that the release of an older format wrote.

Managers of two releases compare digests of their state. A field that was added later must not show
in these, but msgspec can betray it in two ways, even if it has its default:

- A struct without ``omit_defaults`` writes every field.
- A struct that declares more than 15 fields gets a longer header, however many it omits.

Such a struct is written through its *frozen copy*: a type with only the fields of that format.
"""

from functools import cache
from typing import Final, get_args

import msgspec
from msgspec.structs import FieldInfo

from swarmlet.state import formats

#: The most entries of a map whose msgpack header is one byte.
_SHORT_MAP: Final = 15


def as_in_format(value: object, level: int) -> object:
    """Convert a stored value so that it encodes to the bytes of format ``level``."""
    if isinstance(value, list):
        return [as_in_format(element, level) for element in value]
    if isinstance(value, dict):
        return {key: as_in_format(element, level) for key, element in value.items()}
    if isinstance(value, tuple):
        return tuple(as_in_format(element, level) for element in value)
    if isinstance(value, msgspec.Struct) and _needs_copy(type(value), level):
        return _copy(value, level)
    return value


def _copy(value: msgspec.Struct, level: int) -> msgspec.Struct:
    # No command of this format sets a newer field. If a bug has, the snapshot must not lose it.
    if formats.has_newer_fields(value, level):
        return value
    contents = {}
    for field in formats.fields_in(type(value), level):
        content = getattr(value, field.name)
        # msgspec omits a default only if it is that very object.
        is_default = content is field.default
        contents[field.name] = content if is_default else as_in_format(content, level)
    return _frozen_type(type(value), level)(**contents)


@cache
def _needs_copy(kind: type[msgspec.Struct], level: int) -> bool:
    """Whether a type, or one that it contains, would give other bytes than it did in a format."""
    seen: set[object] = set()  # a type may contain itself
    annotations: list[object] = [kind]
    while annotations:
        annotation = annotations.pop()
        if not (isinstance(annotation, type) and issubclass(annotation, msgspec.Struct)):
            annotations += get_args(annotation)
        elif _shows_newer_fields(annotation, level):
            return True
        elif annotation not in seen:
            seen.add(annotation)
            annotations += (field.type for field in formats.fields_in(annotation, level))
    return False


def _shows_newer_fields(kind: type[msgspec.Struct], level: int) -> bool:
    known = len(formats.fields_in(kind, level))
    declared = len(kind.__struct_fields__)
    if kind.__struct_config__.omit_defaults:
        return known <= _SHORT_MAP < declared
    return known < declared


@cache
def _frozen_type(kind: type[msgspec.Struct], level: int) -> type[msgspec.Struct]:
    config = kind.__struct_config__
    return msgspec.defstruct(
        kind.__name__,
        [(field.name, object, _declaration(field)) for field in formats.fields_in(kind, level)],
        kw_only=True,
        tag=config.tag,
        tag_field=config.tag_field,
        array_like=config.array_like,
        omit_defaults=config.omit_defaults,
    )


def _declaration(field: FieldInfo) -> object:
    if field.default_factory is msgspec.NODEFAULT:
        return msgspec.field(default=field.default, name=field.encode_name)
    return msgspec.field(default_factory=field.default_factory, name=field.encode_name)
