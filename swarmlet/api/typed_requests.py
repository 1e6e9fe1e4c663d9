"""Decodes the request of a declared route, and tells the client what it would not read of it."""

from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Final, TypeVar

import msgspec

from swarmlet.api.core import ignored_parts
from swarmlet.api.core.ignored_parts import IgnoredPart
from swarmlet.api.handler import ApiCall, query_pairs, warning_headers
from swarmlet.errors import InvalidInput
from swarmlet.model.api_routes import AnyRoute, ApiQuery, Request, UploadQuery
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import quote_input

Query = TypeVar("Query", bound=ApiQuery)

#: The most ignored parts that an answer names.
_MAX_NAMED: Final = 10

#: The values of a switch. Docker takes all that it does not know for true, even ``force=off``.
_ON: Final = frozenset({"1", "t", "true", "yes", "on"})
_OFF: Final = frozenset({"", "0", "f", "false", "no", "none", "off"})

#: The most bytes and seconds of a body with a cluster's whole state; no manager can hold as much.
_STATE_BYTES: Final = 512 * 1024 * 1024
_STATE_SECONDS: Final = 300.0


async def read_request(call: ApiCall, kind: type[Request]) -> Request:
    """Convert the URL's parameters or the body to a request. Raises InvalidInput."""
    return read_query(call, kind) if issubclass(kind, ApiQuery) else await call.body(kind)


def read_query(call: ApiCall, kind: type[Query]) -> Query:
    """Convert the URL's query parameters to a typed object. Raises InvalidInput."""
    values: dict[str, object] = dict(call.query)
    for name in _switches_of(kind):
        if name in values:
            values[name] = _read_switch(name, call.query[name])
    try:
        return msgspec.convert(values, kind, strict=False)
    except msgspec.ValidationError as exc:
        raise InvalidInput(f"invalid request: {exc}") from exc


@cache
def _switches_of(kind: type[ApiQuery]) -> list[str]:
    return [field.encode_name for field in msgspec.structs.fields(kind) if field.type is bool]


def _read_switch(name: str, text: str) -> bool:
    word = text.strip().lower()
    if word not in _ON | _OFF:
        raise InvalidInput(f"invalid value for {name}: {quote_input(text)} is not true or false")
    return word in _ON


async def report_ignored_parts(call: ApiCall, route: AnyRoute) -> None:
    """Refuse a request that has parts which its route would not read, or add a warning about them.

    Raises InvalidInput.
    """
    query = call.exchange.request.target.partition(b"?")[2]
    parts = list(ignored_parts.in_query(route, (name for name, _ in query_pairs(query))))
    if (body := await _read_body(call, route)) is not None:
        parts += await call.step(_first_in_body, route, body)
    named = parts[:_MAX_NAMED]
    if named and route.is_strict:
        raise InvalidInput(
            "invalid request: " + "; ".join(f"{part.place}: {part.reason}" for part in named),
            advice="correct the request; docs/reference/openapi.json has what this route reads",
        )
    warnings = (f"{part.place} has no effect: {part.reason}" for part in named)
    call.exchange.extra_headers += warning_headers(warnings)


def _first_in_body(route: AnyRoute, body: Json) -> list[IgnoredPart]:
    return list(islice(ignored_parts.in_body(route, body), _MAX_NAMED))


async def _read_body(call: ApiCall, route: AnyRoute) -> Json:
    """The parsed body; its bytes if they are no JSON; None if there is none, or an archive."""
    if issubclass(route.request, UploadQuery) or not call.exchange.request.has_body:
        return None
    if route.takes_state:  # the exchange keeps it, so the usual limits do not apply afterwards
        await call.exchange.read_body(limit=_STATE_BYTES, seconds=_STATE_SECONDS)
    elif route.max_bytes:
        await call.exchange.read_body(limit=route.max_bytes, seconds=_STATE_SECONDS)
    raw = await call.raw_body()
    with suppress(InvalidInput):  # if the route reads its body, that gives the error
        return await call.parsed_body()
    return raw.strip() or None
