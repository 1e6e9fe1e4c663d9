"""Creates and removes objects so that concurrent deployments or removals of a stack succeed."""

from collections.abc import Callable, Mapping
from typing import NamedTuple, TypeVar

from swarmlet.client.api import Client, RemoteError
from swarmlet.errors import AlreadyExists
from swarmlet.model.json_types import Json

T = TypeVar("T")


class Creation(NamedTuple):
    """The daemon's answer to the creation of an object. Its form depends on the object's kind."""

    answer: Json


def create_or_get(
    client: Client,
    path: str,
    body: Json,
    find: Callable[[], T | None],
    *,
    query: Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
) -> Creation | T:
    """Create an object; if its name is taken by now, return what ``find`` returns.

    Raises RemoteError, also if the name is taken by an object that ``find`` does not accept.
    """
    try:
        return Creation(client.post(path, body, query, headers))
    except RemoteError as error:
        existing = find() if error.remote_code == AlreadyExists.code else None
        if existing is None:
            raise
        return existing


def remove_if_present(client: Client, path: str, query: Mapping[str, str] | None = None) -> bool:
    """Remove an object, and return whether it still existed. Raises RemoteError."""
    try:
        client.delete(path, query)
    except RemoteError as error:
        if error.status != 404:
            raise
        return False
    return True
