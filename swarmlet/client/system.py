"""Fetches ``/swarm``, ``/info`` and ``/version`` with their types. Each raises SwarmletError."""

from swarmlet.client.api import Client
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.base import Editable
from swarmlet.model.api.docker.system import ApiInfo, ApiSwarm, ApiVersions, UnlockKey


def get_info(client: Client) -> ApiInfo:
    return decode(client.get("/info"), ApiInfo)


def get_versions(client: Client) -> ApiVersions:
    return decode(client.get("/version"), ApiVersions)


def get_unlock_key(client: Client) -> str:
    return decode(client.get("/swarm/unlockkey"), UnlockKey).unlock_key


def get_swarm(client: Client) -> ApiSwarm:
    return get_editable_swarm(client).details


def get_editable_swarm(client: Client) -> Editable[ApiSwarm]:
    document = client.get("/swarm")
    return Editable(decode(document, ApiSwarm), document)


def write_swarm(client: Client, swarm: Editable[ApiSwarm], **query: str) -> None:
    """Write the cluster's ``spec_json`` back, unless the cluster has changed since it was read."""
    version = str(swarm.details.version.index)
    client.post("/swarm/update", swarm.spec_json, {"version": version, **query})
