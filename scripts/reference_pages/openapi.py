"""The OpenAPI document of the routes below ``/swarmlet/``, from their declarations."""

import inspect
import json
import re
from collections.abc import Iterator
from typing import Any, Final, get_args, get_origin

import msgspec
from scripts.reference_pages.routes import declared_routes, meaning_of, roles_of
from swarmlet import __version__
from swarmlet.api.routing import Route
from swarmlet.model.api_routes import (
    AnyRoute,
    ApiQuery,
    Lines,
    Nothing,
    RawReply,
    TarArchive,
    Upgraded,
    UploadQuery,
)
from swarmlet.model.json_types import JsonObject

_REFERENCE: Final = "#/components/schemas/{name}"

#: A reference or a literal in a docstring.
_MARKUP: Final = re.compile(r"(?::\w+:`|``)([^`]+)``?")


class MissingObjects(msgspec.Struct):
    """What a request has named, and was not found."""

    kind: str
    names: list[str]


class Error(msgspec.Struct):
    """Why a request has failed. Programs decide by the code, and show the texts."""

    message: str
    code: str = ""
    advice: str = ""
    missing: MissingObjects | msgspec.UnsetType = msgspec.UNSET


def document() -> str:
    routes = declared_routes()
    kinds = [Error, *(kind for _, each in routes for kind in _json_types(each))]
    references, components = msgspec.json.schema_components(
        kinds, ref_template=_REFERENCE, schema_hook=_any_value
    )
    schemas = dict(zip(kinds, references, strict=True))
    paths: dict[str, JsonObject] = {}
    for route, declared in routes:
        operation = _operation(route, declared, schemas, components)
        paths.setdefault(declared.path, {})[declared.method.lower()] = operation
    queries = {kind.__name__ for kind in kinds if _is_query(kind)}  # they are parameters
    whole = {
        "openapi": "3.1.0",
        "info": {"title": "swarmlet", "version": __version__},
        "paths": paths,
        "components": {"schemas": {n: s for n, s in components.items() if n not in queries}},
    }
    return _MARKUP.sub(r"`\1`", _in_lines(whole, depth=3)) + "\n"


def _in_lines(value: object, *, depth: int, indent: str = "") -> str:
    """JSON with one line for each route and each schema, so that a change shows as one line."""
    if not (depth and isinstance(value, dict)):
        return json.dumps(value, ensure_ascii=False)
    inner = indent + "  "
    entries = (
        f"{inner}{json.dumps(key)}: {_in_lines(each, depth=depth - 1, indent=inner)}"
        for key, each in value.items()
    )
    return "{\n" + ",\n".join(entries) + f"\n{indent}}}"


def _any_value(_: type) -> JsonObject:
    """The schema of a field of a spec that is stored as it comes."""
    return {"description": "Any JSON."}


def _is_a(kind: object, base: type | tuple[type, ...]) -> bool:
    return get_origin(kind) is None and isinstance(kind, type) and issubclass(kind, base)


def _is_query(kind: object) -> bool:
    return _is_a(kind, ApiQuery)


def _json_types(declared: AnyRoute) -> Iterator[type]:
    """The types of a route that have a schema."""
    yield from (declared.request, declared.query)
    if get_origin(declared.reply) is Lines:
        yield from get_args(declared.reply)
    elif not _is_a(declared.reply, (RawReply, Upgraded)):
        yield declared.reply


def _operation(
    route: Route,
    declared: AnyRoute,
    schemas: dict[Any, JsonObject],
    components: JsonObject,
) -> JsonObject:
    operation: JsonObject = {
        "summary": meaning_of(route),
        "description": f"Since {declared.since}. Roles: {roles_of(route)}.",
        "parameters": list(_parameters(declared, components)),
    }
    if not _is_query(declared.request):
        operation["requestBody"] = {"required": True, **_content(schemas[declared.request])}
    elif _is_a(declared.request, UploadQuery):
        operation["requestBody"] = {"required": True, "content": {TarArchive.media_type: {}}}
    operation["responses"] = {
        str(declared.status): _success(declared, schemas),
        "default": {"description": "Failure.", **_content(schemas[Error])},
    }
    if declared.may_be_empty:
        operation["responses"]["204"] = {"description": "Success, with nothing to report."}
    return operation


def _success(declared: AnyRoute, schemas: dict[Any, JsonObject]) -> JsonObject:
    reply = declared.reply
    if reply is Nothing:
        return {"description": "Success."}
    if reply is Upgraded:
        return {"description": "The connection is upgraded, as `Upgrade: tcp` must ask."}
    if get_origin(reply) is Lines:
        line = {"application/x-ndjson": {"schema": schemas[get_args(reply)[0]]}}
        return {"description": "A stream. The schema is that of each line.", "content": line}
    if _is_a(reply, RawReply):
        return {"description": inspect.getdoc(reply), "content": {reply.media_type: {}}}
    return {"description": "Success.", **_content(schemas[reply])}


def _parameters(declared: AnyRoute, components: JsonObject) -> Iterator[JsonObject]:
    for name in re.findall(r"\{(\w+)\}", declared.path):
        yield {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
    for query in filter(_is_query, (declared.request, declared.query)):
        for name, schema in components[query.__name__]["properties"].items():
            yield {"name": name, "in": "query", "schema": schema}


def _content(schema: JsonObject) -> JsonObject:
    return {"content": {"application/json": {"schema": schema}}}
