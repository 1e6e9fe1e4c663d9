"""Inspects a container, given its own ID or its task's. Each function raises SwarmletError."""

from swarmlet.client.api import Client, quote_segment
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.containers import ApiContainer, ProcessTable


def get_container(client: Client, name: str) -> ApiContainer:
    return decode(client.get(f"/containers/{quote_segment(name)}/json"), ApiContainer)


def find_container(client: Client, name: str) -> ApiContainer | None:
    """Like :func:`get_container`, but None if there is no such container."""
    document = client.find(f"/containers/{quote_segment(name)}/json")
    return None if document is None else decode(document, ApiContainer)


def list_processes(client: Client, name: str) -> ProcessTable:
    return decode(client.get(f"/containers/{quote_segment(name)}/top"), ProcessTable)
