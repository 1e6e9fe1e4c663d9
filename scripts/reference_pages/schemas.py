"""The schemas of the OpenAPI document: msgspec's, completed with what only the source says."""

import inspect
import re
import sys
from collections.abc import Iterable
from functools import cache
from types import UnionType
from typing import Any, Final, NamedTuple, get_args

import msgspec
from msgspec import inspect as type_info
from swarmlet.model.api_parts import documented_type
from swarmlet.model.json_types import JsonObject

_REFERENCE: Final = "#/components/schemas/{name}"

#: The lines of a comment that describes a field, and the field's name.
_FIELD_COMMENT: Final = re.compile(r"((?:^    #: .*\n)+)    (\w+):", re.MULTILINE)


class Schemas(NamedTuple):
    #: The schema of each type, which is mostly a reference to a component.
    of_types: dict[Any, JsonObject]
    components: dict[str, JsonObject]


def schemas_of(kinds: Iterable[Any]) -> Schemas:
    kinds = list(kinds)
    structs: dict[type, type_info.StructType] = {}
    for kind in kinds:
        _collect_structs(type_info.type_info(kind), structs)
    fields = [field for struct in structs.values() for field in struct.fields]
    documented = [kind for field in fields for kind in _documented_types(field.type)]
    wanted = [*kinds, *documented, *structs]
    references, components = msgspec.json.schema_components(
        wanted, ref_template=_REFERENCE, schema_hook=_any_value
    )
    for component in components.values():
        if "description" in component:  # Python removes a docstring's indentation only since 3.13
            component["description"] = inspect.cleandoc(component["description"])
    schemas = Schemas(dict(zip(wanted, references, strict=True)), components)
    for struct in structs.values():
        if not struct.array_like:
            _complete_fields(struct, schemas)
    return schemas._replace(components=_without_tuples(components))


def _any_value(_: type) -> JsonObject:
    """The schema of a field of a spec that is stored as it comes."""
    return {"description": "Any JSON."}


def _collect_structs(kind: type_info.Type, found: dict[type, type_info.StructType]) -> None:
    inner: list[type_info.Type] = []
    if isinstance(kind, type_info.StructType) and kind.cls not in found:
        found[kind.cls] = kind
        inner += (field.type for field in kind.fields)
    elif isinstance(kind, type_info.Metadata):
        inner += (kind.type, *map(type_info.type_info, _documented_types(kind)))
    elif isinstance(kind, type_info.UnionType):
        inner += kind.types
    elif isinstance(kind, type_info.CollectionType):
        inner.append(kind.item_type)
    elif isinstance(kind, type_info.DictType):
        inner.append(kind.value_type)
    for each in inner:
        _collect_structs(each, found)


def _documented_types(kind: type_info.Type) -> tuple[Any, ...]:
    """The alternatives that a field is documented as. msgspec allows no enum beside a string."""
    documented = documented_type(kind) if isinstance(kind, type_info.Metadata) else None
    if isinstance(documented, UnionType):
        return get_args(documented)
    return (documented,) if documented else ()


def _complete_fields(struct: type_info.StructType, schemas: Schemas) -> None:
    name = schemas.of_types[struct.cls]["$ref"].rpartition("/")[2]
    properties = schemas.components[name]["properties"]
    for field in struct.fields:
        schema = properties[field.encode_name]
        # Its default goes too: that stands for an older daemon's silence, and is no valid word.
        if documented := [schemas.of_types[kind] for kind in _documented_types(field.type)]:
            schema = documented[0] if len(documented) == 1 else {"anyOf": documented}
        if comment := _field_comments(struct.cls).get(field.name):
            schema = schema | {"description": comment}
        properties[field.encode_name] = schema


def _without_tuples(schema: Any) -> Any:
    """Give each array a schema for its items. Generators of clients understand no other."""
    if isinstance(schema, list):
        return list(map(_without_tuples, schema))
    if not isinstance(schema, dict):
        return schema
    schema = {key: _without_tuples(value) for key, value in schema.items()}
    if items := schema.pop("prefixItems", None):
        are_alike = all(item == items[0] for item in items)
        schema["items"] = items[0] if are_alike else {"anyOf": items}
    if schema.get("type") == "array":
        schema.setdefault("items", {})
    return schema


@cache
def _field_comments(kind: type) -> dict[str, str]:
    """The comments above the fields of a struct and of its bases, by the fields' names."""
    comments = {}
    for each in reversed(kind.__mro__):
        if each.__module__.startswith(("swarmlet.", "scripts.")):
            for lines, name in _FIELD_COMMENT.findall(
                _class_sources(each.__module__)[each.__name__]
            ):
                comments[name] = " ".join(lines.replace("#: ", "").split())
    return comments


@cache
def _class_sources(module: str) -> dict[str, str]:
    """The source of each class of a module. ``inspect`` would parse the module for each."""
    parts = re.split(r"^class (\w+)", inspect.getsource(sys.modules[module]), flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))
