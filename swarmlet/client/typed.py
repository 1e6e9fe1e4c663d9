"""Calls the routes that are declared with their types (:mod:`swarmlet.model.api_routes`)."""

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Final, TypeVar, get_args, overload

import msgspec

from swarmlet.client.api import Client, RemoteError, is_unsupported
from swarmlet.client.duplex import DuplexStream
from swarmlet.errors import SwarmletError
from swarmlet.model.api_routes import (
    ApiQuery,
    Line,
    Lines,
    Nothing,
    RawReply,
    Reply,
    Request,
    TypedRoute,
    Upgraded,
    UploadQuery,
    body_of,
    parameters_of,
    read_reply,
)
from swarmlet.model.json_types import Json

T = TypeVar("T")
Raw = TypeVar("Raw", bound=RawReply)
Upload = TypeVar("Upload", bound=UploadQuery)

#: The dashboard runs commands in threads, and msgspec can crash if two are the first to use a type.
_DECODING: Final = threading.Lock()


class UnreadableReply(SwarmletError):
    """A daemon's answer does not have the form that this release knows."""

    code = "failed"


def decode(answer: Json, kind: type[T]) -> T:
    """Convert the decoded JSON of an API answer to a typed object. Raises UnreadableReply."""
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


def ask_with(
    client: Client,
    route: TypedRoute[Request, Reply],
    request: Request,
    /,
    *,
    query: ApiQuery | None = None,
    headers: Mapping[str, str] | None = None,
    **segments: str,
) -> Reply:
    """Like :func:`ask`, with extra headers, or with query parameters besides a JSON body."""
    target = route.target(query or request, **segments)
    answer = client.call(route.method, target, body=body_of(request), headers=headers)
    return decode(answer, route.reply)


def ask_for_json(
    client: Client, route: TypedRoute[Request, Reply], request: Request, /, **segments: str
) -> Json:
    """Send a request, and return the reply as untyped JSON. Raises SwarmletError."""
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


def ask_if_supported(
    client: Client, route: TypedRoute[Request, Reply], request: Request, /, **segments: str
) -> Reply | None:
    """Like :func:`ask`, but None if the daemon or another manager is too old for the route."""
    try:
        return ask(client, route, request, **segments)
    except RemoteError as error:
        if not is_unsupported(error):
            raise
        return None


def follow(
    client: Client, route: TypedRoute[Request, Lines[Line]], request: Request, /, **segments: str
) -> Iterator[Line]:
    """Yield each line of a stream as it arrives. Raises SwarmletError."""
    (kind,) = get_args(route.reply)
    for line in client.stream_json(route.target(request, **segments)):
        yield decode(line, kind)


def download(
    client: Client, route: TypedRoute[Request, Raw], request: Request, /, **segments: str
) -> Iterator[bytes]:
    """Yield the pieces of a reply that is not JSON, as they arrive. Raises SwarmletError."""
    return client.stream(route.target(request, **segments))


def upload(
    client: Client,
    route: TypedRoute[Upload, Reply],
    request: Upload,
    archive: Iterable[bytes],
    /,
    **segments: str,
) -> Reply:
    """Send a tar archive of any size, and return the reply. Raises SwarmletError."""
    answer = client.upload(route.target(**segments), parameters_of(request), archive)
    return decode(answer, route.reply)


def connect(
    client: Client, route: TypedRoute[Request, Upgraded], request: Request, /, **segments: str
) -> AbstractContextManager[DuplexStream]:
    """Send a request, and keep its connection for both directions. Raises SwarmletError."""
    return client.upgrade(route.target(request, **segments), msgspec.to_builtins(request))
