"""``/swarmlet/clients``: the certificates and rights of the TCP API's clients."""

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import wraps
from typing import Final

import trio
from msgspec.structs import asdict, replace

from swarmlet.api.core import shapes
from swarmlet.api.handler import ApiCall, fresh_view, require_cluster
from swarmlet.api.routing import typed_route
from swarmlet.control.access import client_rights, missing_grants
from swarmlet.control.problems.clients import notice_period
from swarmlet.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidInput,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.model import capabilities
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.api import clients as declared
from swarmlet.model.api.clients import (
    CallerReport,
    CertificateRequest,
    CertificateTimes,
    ChangedClient,
    ClientChange,
    ClientReport,
    CreatedClient,
    NewClient,
    SignedClient,
)
from swarmlet.model.api_routes import Nothing, Reply, Request
from swarmlet.model.defaults import CERT_EXPIRY
from swarmlet.model.objects import ApiClient, Cluster, Node
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import Role
from swarmlet.rpc.nodes import NodeMethod, for_each_node
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import SECOND, Instant, Nanos, format_time
from swarmlet.security import api_certificates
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


def _retried(
    handler: Callable[[ApiCall, Request], Awaitable[Reply]],
) -> Callable[[ApiCall, Request], Awaitable[Reply]]:
    """Retry a handler after a version conflict on the cluster object."""
    return wraps(handler)(lambda call, request: retry_on_conflict(lambda: handler(call, request)))


async def identify_client(call: ApiCall, _: Nothing) -> CallerReport:
    """Return the caller's name, rights and certificate. Any node answers this."""
    caller = call.caller
    report = CallerReport(name=caller.name, role=caller.role, stacks=caller.stacks)
    if certificate := _own_certificate(call):
        times = _times(certificate, await _last_uses(call))
        return replace(report, **asdict(times), deploy_only=caller.deploy_only)
    return report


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


async def list_clients(call: ApiCall, _: Nothing) -> list[ClientReport]:
    """List the client certificates."""
    await fresh_view(call)
    uses, now = await _last_uses(call), call.backend.now()
    cluster = require_cluster(call.backend)
    clients = sorted(cluster.api_clients, key=lambda client: client.name)
    return [_report(client, cluster, now, uses) for client in clients]


@_retried
async def create_client(call: ApiCall, body: NewClient) -> CreatedClient:
    """Sign and store a client's certificate, replacing an invalid one of the same name."""
    call.backend.view()  # fail first if this node is no manager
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
    view = call.backend.view()
    return CreatedClient(
        **asdict(_report(client, cluster, now)),
        certificate=cert,
        ca=cluster.root_ca.cert,
        warnings=(
            *client_rights.name_warnings(view, stacks),
            *missing_grants.warnings(view, client),
        ),
    )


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
async def renew_client(call: ApiCall, body: CertificateRequest) -> SignedClient:
    """Give a client another certificate. Those that it has stay valid until they expire."""
    view = await fresh_view(call)
    cluster, now = require_cluster(call.backend), call.backend.now()
    old = _find(cluster, call.params["id"])
    view.require(capabilities.CLIENT_RENEWAL)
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
    report = _report(new, cluster, now)
    return SignedClient(**asdict(report), certificate=cert, ca=cluster.root_ca.cert)


@_retried
async def update_client(call: ApiCall, body: ClientChange) -> ChangedClient:
    """Change a client's role or stacks. Its certificate stays valid."""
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
    view = call.backend.view()
    added = set(stacks) - set(old.stacks)
    warnings = list(client_rights.name_warnings(view, added))
    if added or role is not old.role:
        warnings += missing_grants.warnings(view, new)
    return ChangedClient(
        **asdict(_report(new, cluster, call.backend.now())), warnings=tuple(warnings)
    )


def _updated_stacks(old: ApiClient, body: ClientChange) -> set[str]:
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
async def remove_client(call: ApiCall, _: Nothing) -> Nothing:
    """Revoke a client's certificate."""
    await fresh_view(call)
    cluster = require_cluster(call.backend)
    name = _find(cluster, call.params["id"]).name
    await _put(call, cluster, tuple(c for c in cluster.api_clients if c.name != name))
    return Nothing()


async def _put(call: ApiCall, cluster: Cluster, clients: tuple[ApiClient, ...]) -> None:
    changed = replace(cluster, api_clients=clients)
    await call.backend.propose(PutCluster(cluster=changed, expect=cluster.version))


def _times(certificate: ApiClient, uses: Mapping[str, int]) -> CertificateTimes:
    used_at = uses.get(certificate.serial)
    return CertificateTimes(
        created_at=shapes.rfc3339(certificate.created_at),
        expires_at=shapes.rfc3339(certificate.expires_at),
        last_used_at=shapes.rfc3339(Instant(used_at)) if used_at else None,
    )


def _report(
    client: ApiClient, cluster: Cluster, now: Instant, uses: Mapping[str, int] = {}
) -> ClientReport:
    earlier = (c for c in _valid_certificates(client, cluster, now) if c is not client)
    return ClientReport(
        name=client.name,
        role=client.role,
        stacks=client.stacks,
        serial=client.serial,
        deploy_only=client.deploy_only,
        **asdict(_times(client, uses)),
        earlier=tuple(_times(certificate, uses) for certificate in earlier),
        expired=client.expires_at <= now,
        void=api_certificates.has_retired_issuer(client, cluster),
    )


ROUTES: Final = (
    typed_route(declared.LIST, list_clients),
    typed_route(declared.CREATE, create_client),
    typed_route(declared.UPDATE, update_client),
    typed_route(declared.RENEW, renew_client),
    typed_route(declared.REMOVE, remove_client),
    typed_route(declared.WHOAMI, identify_client),
)
