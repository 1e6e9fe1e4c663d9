"""``/swarmlet/clients``: creates, lists and revokes client certificates for the TCP API."""

import re
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.api.core import shapes
from swarmlet.api.handler import ApiCall, ApiResponse, Json, fresh_view, require_cluster
from swarmlet.errors import AlreadyExists, InvalidInput, NotFound, Unavailable
from swarmlet.manager.proposer import retry_on_conflict
from swarmlet.model.naming import docker_name
from swarmlet.model.objects import ApiClient, Cluster
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import api_certificates
from swarmlet.state.commands import PutCluster

# The default lifetime of a client certificate, the same as a node's.
DEFAULT_LIFE: Final = Nanos(90 * 24 * 3600 * SECOND)

# The longest lifetime: half of the root certificate's.
_MAX_LIFE: Final = Nanos(10 * 365 * 24 * 3600 * SECOND)

# The most clients: all are stored in the cluster object, which each change rewrites.
_MAX_CLIENTS: Final = 1000

# A name must be valid as a certificate's common name, a file name and a URL path segment.
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}")


class CreateClientBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    """``POST /swarmlet/clients/create``. ``life`` is in nanoseconds; 0 is the default."""

    name: str = ""
    signing_request: str = ""
    life: int = 0


async def list_clients(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/clients``: list the client certificates."""
    await fresh_view(call)
    now = call.backend.now()
    cluster = require_cluster(call.backend)
    clients = sorted(cluster.api_clients, key=lambda client: client.name)
    return ApiResponse([_to_json(client, cluster, now) for client in clients])


async def create_client(call: ApiCall) -> ApiResponse:
    """Sign and store a client's certificate, replacing an invalid one of the same name."""
    call.backend.view()  # fail first if this node is no manager
    body = await call.body(CreateClientBody)
    if not _NAME.fullmatch(body.name):
        raise InvalidInput(
            f'invalid client name "{body.name[:80]}": use at most 63 letters, digits and the '
            "characters _ . @ -"
        )
    if not 0 <= body.life <= _MAX_LIFE:
        raise InvalidInput("a client's certificate can be valid for ten years at most")
    return await retry_on_conflict(lambda: _create(call, body))


async def _create(call: ApiCall, body: CreateClientBody) -> ApiResponse:
    await fresh_view(call)
    cluster, now = require_cluster(call.backend), call.backend.now()
    same_name = [client for client in cluster.api_clients if client.name == body.name]
    if any(api_certificates.is_authorized(client, cluster, now) for client in same_name):
        raise AlreadyExists(
            f"client {body.name} already exists",
            advice=f"choose another name, or revoke it first: swarmlet client rm {body.name}",
        )
    retained = [c for c in cluster.api_clients if c.expires_at > now and c not in same_name]
    if len(retained) >= _MAX_CLIENTS:
        raise Unavailable(
            f"there are {_MAX_CLIENTS} clients already",
            advice="revoke one first: swarmlet client rm NAME",
        )
    lifetime = Nanos(body.life or DEFAULT_LIFE)
    request = body.signing_request.encode()
    cert = api_certificates.issue_client(cluster, request, body.name, now=now, lifetime=lifetime)
    client = ApiClient(
        name=body.name,
        serial=api_certificates.serial_of_pem(cert),
        created_at=now,
        expires_at=Instant(now + lifetime),
        roots=api_certificates.root_digests(cluster),
    )
    await _put(call, cluster, (*retained, client))
    response = {"Certificate": cert, "CA": cluster.root_ca.cert}
    return ApiResponse({**_to_json(client, cluster, now), **response}, 201)


async def remove_client(call: ApiCall) -> ApiResponse:
    """Revoke a client's certificate."""
    return await retry_on_conflict(lambda: _remove(call))


async def _remove(call: ApiCall) -> ApiResponse:
    await fresh_view(call)
    cluster, name = require_cluster(call.backend), call.params["id"]
    remaining = tuple(client for client in cluster.api_clients if client.name != name)
    if len(remaining) == len(cluster.api_clients):
        raise NotFound(f"client {name} not found")
    await _put(call, cluster, remaining)
    return ApiResponse(status=204)


async def _put(call: ApiCall, cluster: Cluster, clients: tuple[ApiClient, ...]) -> None:
    changed = replace(cluster, api_clients=clients)
    await call.backend.propose(PutCluster(cluster=changed, expect=cluster.version))


def _to_json(client: ApiClient, cluster: Cluster, now: Instant) -> Json:
    return {
        "Name": client.name,
        "Serial": client.serial,
        "CreatedAt": shapes.rfc3339(client.created_at),
        "ExpiresAt": shapes.rfc3339(client.expires_at),
        "Expired": client.expires_at <= now,
        "Void": api_certificates.has_retired_issuer(client, cluster),
    }
