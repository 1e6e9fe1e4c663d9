"""Calls the routes that are declared with their types (:mod:`swarmlet.model.api_routes`)."""

import threading
from typing import Final, TypeVar, overload

import msgspec

from swarmlet.client.api import Client, RemoteError
from swarmlet.errors import SwarmletError
from swarmlet.model.api_routes import Nothing, Reply, Request, TypedRoute, body_of, read_reply
from swarmlet.model.json_types import Json

T = TypeVar("T")

#: The dashboard runs commands in threads, and msgspec can crash if two are the first to use a type.
_DECODING: Final = threading.Lock()


class UnreadableReply(SwarmletError):
    """A daemon's answer does not have the form that this release knows."""

    code = "failed"


def decode(answer: Json, kind: type[T]) -> T:
    """Give a type to an answer of the API. Raises UnreadableReply."""
    try:
        with _DECODING:
            return read_reply(answer, kind)
    except msgspec.ValidationError as error:
        raise UnreadableReply(
            "this command does not understand the daemon's answer",
            why=str(error),
            advice="use the same release of swarmlet as the daemon",
        ) from error


@overload
def ask(client: Client, route: TypedRoute[Nothing, Reply], /, **segments: str) -> Reply: ...
@overload
def ask(
    client: Client, route: TypedRoute[Request, Reply], request: Request, /, **segments: str
) -> Reply: ...
def ask(
    client: Client, route: TypedRoute[Json, Reply], request: object = Nothing(), /, **segments: str
) -> Reply:
    """Send a request, and return the reply. Raises SwarmletError."""
    return decode(ask_for_json(client, route, request, **segments), route.reply)


def ask_for_json(
    client: Client, route: TypedRoute[Request, Reply], request: Request, /, **segments: str
) -> Json:
    """The reply as it has come, for a command that prints it whole. Raises SwarmletError."""
    return client.call(route.method, route.target(request, **segments), body=body_of(request))


@overload
def find(client: Client, route: TypedRoute[Nothing, Reply], /, **segments: str) -> Reply | None: ...
@overload
def find(
    client: Client, route: TypedRoute[Request, Reply], request: Request, /, **segments: str
) -> Reply | None: ...
def find(
    client: Client, route: TypedRoute[Json, Reply], request: object = Nothing(), /, **segments: str
) -> Reply | None:
    """Like :func:`ask`, but None if there is no such object, or the daemon lacks the route."""
    try:
        return ask(client, route, request, **segments)
    except RemoteError as error:
        if error.status != 404:
            raise
        return None
