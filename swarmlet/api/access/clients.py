"""``/swarmlet/clients``: the certificates and rights of the TCP API's clients."""

import re
from collections.abc import Mapping
from contextlib import suppress
from functools import wraps
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api.core import shapes
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, require_cluster
from swarmlet.api.routing import RouteHandler
from swarmlet.control.access import client_rights
from swarmlet.control.problems.clients import notice_period
from swarmlet.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidInput,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.defaults import CERT_EXPIRY
from swarmlet.model.json_types import Json
from swarmlet.model.naming import docker_name
from swarmlet.model.objects import ApiClient, Cluster, Node
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import Role
from swarmlet.rpc.nodes import NodeMethod, for_each_node
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import SECOND, Instant, Nanos, format_time
from swarmlet.security import api_certificates
from swarmlet.state import formats
from swarmlet.state.commands import PutCluster

# The longest lifetime: half of the root certificate's.
_MAX_LIFE: Final = Nanos(10 * 365 * 24 * 3600 * SECOND)

# The most clients: all are stored in the cluster object, which each change rewrites.
_MAX_CLIENTS: Final = 1000

# The most certificates that one client can use at once.
_MAX_CERTIFICATES: Final = 5

#: When a manager has last seen each certificate. The request has all serial numbers of the cluster.
LAST_USES: Final = NodeMethod[frozenset[str], dict[str, int]](
    "last-uses", frozenset[str], dict[str, int]
)
_LAST_USES_TIMEOUT: Final = 2.0

# A name must be valid as a certificate's common name, a file name and a URL path segment.
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}")


class CertificateBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    """``POST /swarmlet/clients/{id}/renew``. ``life`` is in nanoseconds; 0 is the default."""

    signing_request: str = ""
    life: int = 0


class CreateClientBody(CertificateBody, frozen=True, kw_only=True):
    """``POST /swarmlet/clients/create``."""

    name: str = ""
    role: str = ClientRole.ADMIN
    stacks: tuple[str, ...] = ()
    deploy_only: bool = False


class UpdateClientBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    """``POST /swarmlet/clients/{id}/update``. An absent field keeps its value.

    ``stacks`` replaces all stacks; then ``add_stacks`` and ``remove_stacks`` apply.
    """

    role: str = ""
    stacks: tuple[str, ...] | None = None
    add_stacks: tuple[str, ...] = ()
    remove_stacks: tuple[str, ...] = ()
    deploy_only: bool | None = None
    revoke_earlier: bool = False


def _retried(handler: RouteHandler) -> RouteHandler:
    """Retry a handler after a version conflict on the cluster object."""
    return wraps(handler)(lambda call: retry_on_conflict(lambda: handler(call)))


async def identify_client(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/whoami``: the caller's name, rights and certificate, on every node."""
    caller = call.caller
    response: Json = {"Name": caller.name, "Role": caller.role, "Stacks": caller.stacks}
    if certificate := _own_certificate(call):
        response |= _times(certificate, await _last_uses(call)) | {"DeployOnly": caller.deploy_only}
    return ApiResponse(response)


def _own_certificate(call: ApiCall) -> ApiClient | None:
    clients = require_cluster(call.unfiltered).api_clients if call.caller.serial else ()
    certificates = (c for own in clients if own.name == call.caller.name for c in own.certificates)
    return next((c for c in certificates if c.serial == call.caller.serial), None)


def expiry_warning(call: ApiCall) -> str:
    """The warning that the caller's certificate ends soon, or ""."""
    own = _own_certificate(call)
    if own is None or own.expires_at - call.backend.now() >= notice_period(own):
        return ""
    return (
        f"this certificate of client {own.name} expires at {format_time(own.expires_at)}; "
        f"an admin makes a new one: swarmlet client renew {own.name}"
    )


async def _last_uses(call: ApiCall) -> dict[str, int]:
    """The last use of each certificate, by the managers that answer."""
    clients, uses = require_cluster(call.unfiltered).api_clients, dict[str, int]()
    serials = frozenset(c.serial for client in clients for c in client.certificates)

    async def ask(node: Node) -> None:
        with suppress(SwarmletError):
            reply = await call.backend.nodes().call(node.id, LAST_USES, serials)
            for serial, time in reply.items():
                uses[serial] = max(time, uses.get(serial, 0))

    with trio.move_on_after(_LAST_USES_TIMEOUT):
        managers = [node for node in call.backend.view().nodes() if node.role is Role.MANAGER]
        await for_each_node(managers if serials else (), ask)
    return uses


async def list_clients(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/clients``: list the client certificates."""
    await fresh_view(call)
    uses, now = await _last_uses(call), call.backend.now()
    cluster = require_cluster(call.backend)
    clients = sorted(cluster.api_clients, key=lambda client: client.name)
    return ApiResponse([_to_json(client, cluster, now, uses) for client in clients])


@_retried
async def create_client(call: ApiCall) -> ApiResponse:
    """Sign and store a client's certificate, replacing an invalid one of the same name."""
    call.backend.view()  # fail first if this node is no manager
    body = await call.body(CreateClientBody)
    if not _NAME.fullmatch(body.name):
        raise InvalidInput(
            f'invalid client name "{body.name[:80]}": use at most 63 letters, digits and the '
            "characters _ . @ -"
        )
    role, stacks = client_rights.parse_rights(body.role, body.stacks)
    view = await fresh_view(call)
    cluster, now = require_cluster(call.backend), call.backend.now()
    same_name = [client for client in cluster.api_clients if client.name == body.name]
    if any(_valid_certificates(client, cluster, now) for client in same_name):
        raise AlreadyExists(
            f"client {body.name} already exists",
            advice=f"choose another name, or renew it: swarmlet client renew {body.name}",
        )
    retained = [client for client in cluster.api_clients if client not in same_name]
    if len(retained) >= _MAX_CLIENTS:  # not sooner: they may have expired only by a wrong clock
        retained = [client for client in retained if client.expires_at > now]
    if len(retained) >= _MAX_CLIENTS:
        raise Unavailable(
            f"there are {_MAX_CLIENTS} clients already",
            advice="revoke one first: swarmlet client rm NAME",
        )
    cert, client = _issue(cluster, body.name, body.signing_request, body.life or CERT_EXPIRY, now)
    client = replace(client, role=role, stacks=stacks, deploy_only=body.deploy_only)
    client_rights.require_enforceable(view, client, is_limited=body.deploy_only)
    client_rights.require_apart(view, client)
    await _put(call, cluster, (*retained, client))
    response: Json = {"Certificate": cert, "CA": cluster.root_ca.cert}
    response["Warnings"] = list(client_rights.name_warnings(call.backend.view(), stacks))
    return ApiResponse({**_to_json(client, cluster, now), **response}, 201)


def _issue(
    cluster: Cluster, name: str, request: str, life: int, now: Instant
) -> tuple[str, ApiClient]:
    """A new certificate, and its record without rights. Raises InvalidInput."""
    if not 0 < life <= _MAX_LIFE:
        raise InvalidInput("a client's certificate can be valid for ten years at most")
    cert = api_certificates.issue_client(
        cluster, request.encode(), name, now=now, lifetime=Nanos(life)
    )
    return cert, ApiClient(
        name=name,
        serial=api_certificates.serial_of_pem(cert),
        created_at=now,
        expires_at=Instant(now + life),
        roots=api_certificates.root_digests(cluster),
    )


def _valid_certificates(client: ApiClient, cluster: Cluster, now: Instant) -> list[ApiClient]:
    return [c for c in client.certificates if api_certificates.is_authorized(c, cluster, now)]


@_retried
async def renew_client(call: ApiCall) -> ApiResponse:
    """Give a client another certificate. Those that it has stay valid until they expire."""
    body, view = await call.body(CertificateBody), await fresh_view(call)
    cluster, now = require_cluster(call.backend), call.backend.now()
    old = _find(cluster, call.params["id"])
    if view.format < formats.V0_4:
        raise formats.older_manager("knows only one certificate for each client")
    earlier = tuple(replace(c, earlier=()) for c in _valid_certificates(old, cluster, now))
    if len(earlier) >= _MAX_CERTIFICATES:
        raise FailedPrecondition(
            f"client {old.name} has {len(earlier)} valid certificates already",
            advice=f"keep only the newest: swarmlet client update {old.name} --revoke-earlier",
        )
    life = body.life or old.expires_at - old.created_at
    cert, new = _issue(cluster, old.name, body.signing_request, life, now)
    new = replace(
        new, role=old.role, stacks=old.stacks, deploy_only=old.deploy_only, earlier=earlier
    )
    await _put(call, cluster, tuple(new if c is old else c for c in cluster.api_clients))
    return ApiResponse(
        _to_json(new, cluster, now) | {"Certificate": cert, "CA": cluster.root_ca.cert}
    )


@_retried
async def update_client(call: ApiCall) -> ApiResponse:
    """Change a client's role or stacks. Its certificate stays valid."""
    call.backend.view()  # fail first if this node is no manager
    body = await call.body(UpdateClientBody)
    view, cluster = await fresh_view(call), require_cluster(call.backend)
    old = _find(cluster, call.params["id"])
    role, stacks = client_rights.parse_rights(body.role or old.role, _updated_stacks(old, body))
    is_kept = old.deploy_only and body.deploy_only is None and role is not ClientRole.ADMIN
    new = replace(old, role=role, stacks=stacks, deploy_only=body.deploy_only or is_kept)
    new = replace(new, earlier=()) if body.revoke_earlier else new
    if new != old:
        client_rights.require_enforceable(view, new, is_limited=bool(body.deploy_only))
        if (role, stacks) != (old.role, old.stacks):  # nothing may hold up a revocation or a limit
            client_rights.require_apart(view, new)
        await _put(call, cluster, tuple(new if c is old else c for c in cluster.api_clients))
    warnings = client_rights.name_warnings(call.backend.view(), set(stacks) - set(old.stacks))
    return ApiResponse(_to_json(new, cluster, call.backend.now()) | {"Warnings": list(warnings)})


def _updated_stacks(old: ApiClient, body: UpdateClientBody) -> set[str]:
    kept = () if body.role == ClientRole.ADMIN else old.stacks
    stacks = {*(kept if body.stacks is None else body.stacks), *body.add_stacks}
    if missing := sorted(set(body.remove_stacks) - stacks):
        raise InvalidInput(
            f"client {old.name} has no stack {quote_input(missing[0])}",
            advice="swarmlet client ls shows its stacks; --stack replaces them",
        )
    if stacks and stacks == set(body.remove_stacks):  # a viewer would then see all stacks
        raise InvalidInput(
            f"client {old.name} would have no stack left",
            advice=f"to withdraw all of its rights: swarmlet client rm {old.name}",
        )
    return stacks - set(body.remove_stacks)


def _find(cluster: Cluster, name: str) -> ApiClient:
    for client in cluster.api_clients:
        if client.name == name:
            return client
    raise NotFound(f"client {name} not found")


@_retried
async def remove_client(call: ApiCall) -> ApiResponse:
    """Revoke a client's certificate."""
    await fresh_view(call)
    cluster = require_cluster(call.backend)
    name = _find(cluster, call.params["id"]).name
    await _put(call, cluster, tuple(c for c in cluster.api_clients if c.name != name))
    return ApiResponse(status=204)


async def _put(call: ApiCall, cluster: Cluster, clients: tuple[ApiClient, ...]) -> None:
    changed = replace(cluster, api_clients=clients)
    await call.backend.propose(PutCluster(cluster=changed, expect=cluster.version))


def _times(certificate: ApiClient, uses: Mapping[str, int]) -> Json:
    used_at = uses.get(certificate.serial)
    return {
        "CreatedAt": shapes.rfc3339(certificate.created_at),
        "ExpiresAt": shapes.rfc3339(certificate.expires_at),
        "LastUsedAt": shapes.rfc3339(Instant(used_at)) if used_at else None,
    }


def _to_json(
    client: ApiClient, cluster: Cluster, now: Instant, uses: Mapping[str, int] = {}
) -> Json:
    earlier = (c for c in _valid_certificates(client, cluster, now) if c is not client)
    return {
        "Name": client.name,
        "Role": client.role,
        "Stacks": client.stacks,
        "Serial": client.serial,
        "DeployOnly": client.deploy_only,
        **_times(client, uses),
        "Earlier": [_times(certificate, uses) for certificate in earlier],
        "Expired": client.expires_at <= now,
        "Void": api_certificates.has_retired_issuer(client, cluster),
    }
