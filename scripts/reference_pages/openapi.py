"""The OpenAPI document of the routes below ``/swarmlet/``, from their declarations."""

import enum
import inspect
import json
import re
from collections.abc import Iterator
from typing import Annotated, Any, Final, get_args, get_origin

import msgspec
from scripts.reference_pages.routes import declared_routes, meaning_of, roles_of
from scripts.reference_pages.schemas import schemas_of
from swarmlet import __version__, errors
from swarmlet.api.routing import Route
from swarmlet.model.api_parts import documented_as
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

_INTRODUCTION: Final = (
    "The routes that swarmlet serves beside Docker's Engine API. docs/programs.md says how to "
    "deploy with them, and what becomes of a field that a route does not know."
)

#: Generators of clients omit a body whose media type they do not know. With this, they pass it on.
_BYTES: Final = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}

#: A reference or a literal in a docstring.
_MARKUP: Final = re.compile(r"(?::\w+:`|``)([^`]+)``?")


_ERRORS: Final = (
    kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, errors.SwarmletError)
)
ErrorCode = enum.StrEnum("ErrorCode", {kind.code: kind.code for kind in _ERRORS})  # type: ignore[misc]


class MissingObjects(msgspec.Struct):
    """What a request has named, and was not found."""

    kind: str
    names: list[str]


class Error(msgspec.Struct):
    """Why a request has failed. Programs decide by the code, and show the texts."""

    message: str
    #: Such as ``conflict``, after which you read the object again and repeat the request.
    code: Annotated[str, documented_as(ErrorCode | str)] = ""
    advice: str = ""
    missing: MissingObjects | msgspec.UnsetType = msgspec.UNSET


def document() -> str:
    routes = declared_routes()
    kinds = [Error, *(kind for _, each in routes for kind in _json_types(each))]
    schemas, components = schemas_of(kinds)
    paths: dict[str, JsonObject] = {}
    for route, declared in routes:
        operation = _operation(route, declared, schemas, components)
        paths.setdefault(declared.path, {})[declared.method.lower()] = operation
    queries = {kind.__name__ for kind in kinds if _is_query(kind)}  # they are parameters
    whole = {
        "openapi": "3.1.0",
        "info": {"title": "swarmlet", "version": __version__, "description": _INTRODUCTION},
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
        "operationId": _operation_id(route),
        "tags": [route.resource],
        "summary": meaning_of(route),
        "description": _description(route, declared),
        "parameters": list(_parameters(declared, components)),
    }
    if not _is_query(declared.request):
        operation["requestBody"] = {"required": True, **_content(schemas[declared.request])}
    elif _is_a(declared.request, UploadQuery):
        operation["requestBody"] = {
            "required": True,
            "description": inspect.getdoc(TarArchive),
            "content": _BYTES,
        }
    operation["responses"] = {
        str(declared.status): _success(declared, schemas),
        "default": {"description": "Failure.", **_content(schemas[Error])},
    }
    if declared.may_be_empty:
        operation["responses"]["204"] = {"description": "Success, with nothing to report."}
    return operation


def _operation_id(route: Route) -> str:
    """Such as ``get_stack_plan``. It is made of the path, so that it never changes."""
    words = [route.method.lower()]
    for segment in route.pattern[1:]:
        if segment.startswith("{"):
            words[-1] = words[-1].removesuffix("s")
        else:
            words.append(segment.replace("-", "_"))
    return "_".join(words)


def _description(route: Route, declared: AnyRoute) -> str:
    text = f"Since {declared.since}. Roles: {roles_of(route)}."
    if declared.ignores:
        text += f" Without effect here: {', '.join(declared.ignores)}."
    return text


def _success(declared: AnyRoute, schemas: dict[Any, JsonObject]) -> JsonObject:
    reply = declared.reply
    if reply is Nothing:
        return {"description": "Success."}
    if reply is Upgraded:
        return {"description": "The connection is upgraded, as `Upgrade: tcp` must ask."}
    if get_origin(reply) is Lines:
        line = {"application/x-ndjson": {"schema": schemas[get_args(reply)[0]]}}
        return {
            "description": "A stream. The schema is that of each line.",
            "content": line | _BYTES,
        }
    if _is_a(reply, RawReply):
        return {"description": inspect.getdoc(reply), "content": {reply.media_type: {}} | _BYTES}
    return {"description": "Success.", **_content(schemas[reply])}


def _parameters(declared: AnyRoute, components: JsonObject) -> Iterator[JsonObject]:
    for name in re.findall(r"\{(\w+)\}", declared.path):
        yield {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
    for query in filter(_is_query, (declared.request, declared.query)):
        for name, schema in components[query.__name__]["properties"].items():
            yield {"name": name, "in": "query", "schema": schema}


def _content(schema: JsonObject) -> JsonObject:
    return {"content": {"application/json": {"schema": schema}}}
