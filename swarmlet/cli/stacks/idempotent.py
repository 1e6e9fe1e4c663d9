"""Creates and removes objects so that concurrent deployments or removals of a stack succeed."""

from collections.abc import Callable, Mapping

from swarmlet.client.api import Client, Json, RemoteError
from swarmlet.errors import AlreadyExists


def create_or_get(
    client: Client,
    path: str,
    body: Json,
    lookup: Callable[[], Json],
    *,
    query: Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
) -> tuple[Json, Json]:
    """Create an object. Returns (response, None), or (None, object) if it exists by now.

    ``lookup`` finds the existing object, or returns None if it is not the stack's. Raises
    RemoteError.
    """
    try:
        return client.post(path, body, query, headers), None
    except RemoteError as error:
        existing = lookup() if error.remote_code == AlreadyExists.code else None
        if existing is None:
            raise
        return None, existing


def remove_if_present(client: Client, path: str, query: Mapping[str, str] | None = None) -> bool:
    """Remove an object, and return whether it still existed. Raises RemoteError."""
    try:
        client.delete(path, query)
    except RemoteError as error:
        if error.status != 404:
            raise
        return False
    return True
