"""``/swarm``, backup and restore: forming, joining, leaving, changing and saving the cluster."""

import base64
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api import https
from swarmlet.api.backend import InitRequest, JoinRequest
from swarmlet.api.core import shapes
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, require_cluster, require_unedited
from swarmlet.control import connectivity, older_managers
from swarmlet.errors import InvalidInput
from swarmlet.model import daemon_ports, risks
from swarmlet.model.api.cluster_state import RestoreRequest, RestoreResult
from swarmlet.model.api.docker.system import UnlockKey
from swarmlet.model.api_routes import Nothing
from swarmlet.model.encryption import LABEL, encryption_of
from swarmlet.model.field_errors import raise_problems
from swarmlet.model.naming import docker_name
from swarmlet.model.networks import DEFAULT_DATA_PORT, DEFAULT_POOLS, DEFAULT_SUBNET_SIZE
from swarmlet.model.objects import Cluster
from swarmlet.model.specs import Availability, ClusterSpec, EncryptionConfig
from swarmlet.model.validate import network, specs
from swarmlet.model.volumes import default_policy
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.security import ca_rotation, keyring
from swarmlet.state import commands

# The labels that stay if an update of the cluster omits them.
_KEPT_LABELS: Final = frozenset(
    label.name
    for label in (
        LABEL,
        *risks.GROUP.labels,
        *default_policy.GROUP.labels,
        *daemon_ports.GROUP.labels,
    )
)


class InitBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    data_path_port: int = 0
    default_addr_pool: tuple[str, ...] | None = None
    subnet_size: int = 0
    force_new_cluster: bool = False
    auto_lock_managers: bool = False
    availability: str = ""
    spec: ClusterSpec = msgspec.field(default_factory=ClusterSpec)


class JoinBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    remote_addrs: tuple[str, ...] = ()
    join_token: str = ""
    availability: str = ""


def _availability(text: str) -> Availability:
    try:
        return Availability(text.lower()) if text else Availability.ACTIVE
    except ValueError:
        raise InvalidInput(f'invalid Availability: "{text}"') from None


async def inspect_swarm(call: ApiCall) -> ApiResponse:
    """``GET /swarm``."""
    await fresh_view(call)
    return ApiResponse(shapes.api_swarm(require_cluster(call.backend)))


def _spec_with_autolock(body: InitBody) -> ClusterSpec:
    """The new cluster's spec, with autolock enabled if either of its two fields requests it."""
    spec = replace(body.spec, name=body.spec.name or "default")
    if not body.auto_lock_managers:
        return spec
    return replace(spec, encryption_config=EncryptionConfig(auto_lock_managers=True))


def _pools(body: InitBody) -> tuple[str, ...]:
    """The address pools for the new cluster's networks.

    As in Swarm, an absent list means the default pools, and an empty list stays empty. With
    ``ForceNewCluster``, an absent list keeps the existing pools.
    """
    if body.default_addr_pool is None:
        return () if body.force_new_cluster else DEFAULT_POOLS
    return tuple(pool for pool in body.default_addr_pool if pool)


async def init_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/init``: create a cluster with this node as its first manager."""
    body = await call.body(InitBody)
    pools = _pools(body)
    raise_problems(
        specs.cluster_problems(body.spec)
        + network.pool_problems(pools, body.subnet_size, body.data_path_port)
    )
    request = InitRequest(
        listen_addr=body.listen_addr,
        advertise_addr=body.advertise_addr,
        data_addr=body.data_path_addr,
        force_new_cluster=body.force_new_cluster,
        availability=_availability(body.availability),
        address_pools=pools,
        subnet_size=body.subnet_size or DEFAULT_SUBNET_SIZE,
        data_port=body.data_path_port or DEFAULT_DATA_PORT,
        spec=_spec_with_autolock(body),
    )
    return ApiResponse(await call.backend.lifecycle.init(request))


async def join_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/join``: join this node to a cluster."""
    body = await call.body(JoinBody)
    if not body.remote_addrs:
        raise InvalidInput("at least one RemoteAddr is required to join")
    if not body.join_token:
        raise InvalidInput(
            "a join token is required", advice="swarmlet join-token worker shows it on a manager"
        )
    request = JoinRequest(
        remote_addrs=body.remote_addrs,
        token=body.join_token.strip(),
        listen_addr=body.listen_addr,
        advertise_addr=body.advertise_addr,
        data_addr=body.data_path_addr,
        availability=_availability(body.availability),
    )
    await call.backend.lifecycle.join(request)
    return ApiResponse()


async def leave_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/leave``: take this node out of its cluster.

    With ``lost``, the ID of a cluster, it leaves only that one, and only if no manager is left.
    """
    if cluster_id := call.query.get("lost"):
        await call.backend.lifecycle.leave_lost(cluster_id)
    else:
        await call.backend.lifecycle.leave(force=call.flag("force"))
    return ApiResponse()


def _settings(cluster: Cluster) -> tuple[object, ...]:
    """The settings that an update can change, except the tokens, normalised for comparison."""
    return shapes.cluster_spec_to_json(cluster.spec), cluster.next_ca, cluster.unlock_key


async def update_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/update``: change the settings and the CA, then rotate tokens if requested."""
    version = call.object_version()
    worker, manager = map(call.checked_flag, ("rotateWorkerToken", "rotateManagerToken"))
    spec = await call.body(ClusterSpec)
    raise_problems(specs.cluster_problems(spec))
    await retry_on_conflict(lambda: _write(call, version, spec))
    if worker or manager:
        await retry_on_conflict(lambda: call.backend.rotate_tokens(worker=worker, manager=manager))
    return ApiResponse()


async def _write(call: ApiCall, version: int, spec: ClusterSpec) -> None:
    """Commit the cluster's new spec if it differs. Raises OutOfSequence on a concurrent write."""
    view = await fresh_view(call)
    cluster = require_cluster(call.backend)
    require_unedited(view, cluster, version)
    # Some clients send a spec without labels. Only "false" ends encryption, and "off" a port.
    kept = {name: text for name, text in cluster.spec.labels.items() if name in _KEPT_LABELS}
    spec = replace(spec, labels=kept | spec.labels)
    connectivity.require_encryptable(view, encryption_of(spec.labels))
    older_managers.check_cluster(view, cluster.spec, spec)
    https.require_usable_settings(view, cluster.spec, spec)
    # Some clients send a spec without a name, which would make production look like any cluster.
    named_spec = replace(spec, name=spec.name or cluster.spec.name)
    rotate = call.checked_flag("rotateManagerUnlockKey")
    changed = replace(
        ca_rotation.apply_ca_config(cluster, named_spec, call.backend.now()),
        unlock_key=keyring.unlock_key_for(spec, cluster.unlock_key, rotate=rotate),
    )
    if _settings(changed) != _settings(cluster):
        await call.backend.propose(commands.PutCluster(cluster=changed, expect=cluster.version))


async def get_unlock_key(call: ApiCall) -> ApiResponse:
    """``GET /swarm/unlockkey``: "" while autolock is off."""
    await fresh_view(call)
    return ApiResponse(UnlockKey(require_cluster(call.backend).unlock_key))


class UnlockBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    unlock_key: str = ""


async def unlock_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/unlock``: unlock a locked manager with its key."""
    await call.backend.lifecycle.unlock((await call.body(UnlockBody)).unlock_key)
    return ApiResponse()


# Backups travel unencrypted, with secrets and the CA's key: API access is root on every host
# anyway. The command line encrypts them for the disk (:mod:`swarmlet.security.backups`).

# Bytes of the state in one chunk; a multiple of three, so that base64 adds no padding.
_CHUNK_BYTES: Final = 3 << 16


async def create_backup(call: ApiCall, _: Nothing) -> ApiResponse:
    """``GET /swarmlet/backup``: this manager's replicated state, even without a quorum."""
    await fresh_view(call)
    state = await trio.to_thread.run_sync(call.backend.state())

    async def send() -> None:
        await call.exchange.send(b'{"State":"')
        for start in range(0, len(state), _CHUNK_BYTES):
            await call.exchange.send(base64.b64encode(state[start : start + _CHUNK_BYTES]))
        await call.exchange.send(b'"}\n')

    return ApiResponse(headers=[(b"Content-Type", b"application/json")], stream=send)


async def restore_backup(call: ApiCall, request: RestoreRequest) -> RestoreResult:
    """``POST /swarmlet/restore``: make this node the only manager of a cluster from a backup."""
    return await call.backend.lifecycle.restore(request)
