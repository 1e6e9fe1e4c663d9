"""Fetches the objects of Docker's API with their types, and writes their specs back.

A ``kind`` is a constant of :mod:`swarmlet.model.api.docker`, such as ``NODES``. A ``name`` may also
be an ID, or a unique prefix of one. Each function raises SwarmletError.
"""

from collections.abc import Mapping
from typing import TypeVar

from swarmlet.client.api import Client, quote_segment
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.base import Editable, Kind, Stored
from swarmlet.model.json_types import Json, JsonObject

T = TypeVar("T")
S = TypeVar("S", bound=Stored)

Query = Mapping[str, str] | None


def list_objects(client: Client, kind: Kind[T], query: Query = None) -> list[T]:
    return [decode(document, kind.type) for document in client.get(kind.path, query) or ()]


def get_object(client: Client, kind: Kind[T], name: str, query: Query = None) -> T:
    return get_editable(client, kind, name, query).details


def find_object(client: Client, kind: Kind[T], name: str, query: Query = None) -> T | None:
    """Like :func:`get_object`, but None if there is no such object."""
    document = client.find(f"{kind.path}/{quote_segment(name)}", query)
    return None if document is None else decode(document, kind.type)


def as_editable(kind: Kind[T], document: JsonObject) -> Editable[T]:
    return Editable(decode(document, kind.type), document)


def list_editable(client: Client, kind: Kind[T], query: Query = None) -> list[Editable[T]]:
    return [as_editable(kind, document) for document in client.get(kind.path, query) or ()]


def get_editable(client: Client, kind: Kind[T], name: str, query: Query = None) -> Editable[T]:
    return as_editable(kind, client.get(f"{kind.path}/{quote_segment(name)}", query))


def write_spec(
    client: Client,
    kind: Kind[S],
    read: S,
    spec: JsonObject,
    headers: Mapping[str, str] | None = None,
    /,
    **query: str,
) -> Json:
    """Give an object a new spec, unless the object has changed since it was ``read``.

    Make ``spec`` from :attr:`Editable.spec_json`, so that it keeps the fields of a later release.
    """
    path = f"{kind.path}/{quote_segment(read.id)}/update"
    return client.post(path, spec, {"version": str(read.version.index), **query}, headers)
