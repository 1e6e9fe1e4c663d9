"""Creates and removes objects so that concurrent deployments or removals of a stack succeed."""

from collections.abc import Callable, Iterable, Mapping

from swarmlet.client.api import Client, RemoteError
from swarmlet.errors import AlreadyExists
from swarmlet.model.json_types import Json


def find_named(objects: Iterable[Json], name: str) -> Json:
    """The object with exactly this name, or None. Only a network has its name outside a spec."""
    return next((obj for obj in objects if obj.get("Spec", obj)["Name"] == name), None)


def create_or_get(
    client: Client,
    path: str,
    body: Json,
    candidates: Callable[[], Iterable[Json]],
    *,
    query: Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
) -> tuple[Json, Json]:
    """Create an object. Returns (response, None), or (None, object) if it exists by now.

    Only one of the ``candidates`` counts as the existing object. Raises RemoteError.
    """
    try:
        return client.post(path, body, query, headers), None
    except RemoteError as error:
        is_taken = error.remote_code == AlreadyExists.code
        existing = find_named(candidates(), body["Name"]) if is_taken else None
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
