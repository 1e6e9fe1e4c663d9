"""``/swarm``, backup and restore: forming, joining, leaving, changing and saving the cluster."""

import base64
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api.backend import InitRequest, JoinRequest, RestoreRequest
from swarmlet.api.core import bodies, shapes
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, require_cluster, require_unedited
from swarmlet.control.connectivity import require_encryptable
from swarmlet.errors import InvalidInput
from swarmlet.manager.proposer import retry_on_conflict
from swarmlet.model.encryption import LABEL, encryption_of
from swarmlet.model.naming import docker_name
from swarmlet.model.networks import DEFAULT_DATA_PORT, DEFAULT_POOLS, DEFAULT_SUBNET_SIZE
from swarmlet.model.objects import Cluster
from swarmlet.model.specs import Availability, ClusterSpec, EncryptionConfig
from swarmlet.model.validate.network import pool_problems
from swarmlet.model.validate.specs import cluster_problems, raise_problems
from swarmlet.security import ca_rotation, keyring
from swarmlet.state.commands import PutCluster

# --- swarm --------------------------------------------------------------------------------------


class InitBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    """``POST /swarm/init`` as clients send it."""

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
    """``POST /swarm/join`` as clients send it."""

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    remote_addrs: tuple[str, ...] = ()
    join_token: str = ""
    availability: str = ""


def _availability(word: str) -> Availability:
    try:
        return Availability(word.lower()) if word else Availability.ACTIVE
    except ValueError:
        raise InvalidInput(f'invalid Availability: "{word}"') from None


async def inspect_swarm(call: ApiCall) -> ApiResponse:
    """``GET /swarm``."""
    await fresh_view(call)
    return ApiResponse(shapes.swarm_to_json(require_cluster(call.backend)))


def _spec_with_autolock(body: InitBody) -> ClusterSpec:
    """The new cluster's spec; clients say in two places that managers shall be locked."""
    spec = replace(body.spec, name=body.spec.name or "default")
    if not body.auto_lock_managers:
        return spec
    return replace(spec, encryption_config=EncryptionConfig(auto_lock_managers=True))


def _pools(body: InitBody) -> tuple[str, ...]:
    """Where the cluster's networks get their addresses.

    As in Swarm, the default is shown unless a client asks for an empty one, as the stock one does.
    A cluster that goes on has its pools: not to name any is no wish to change them.
    """
    if body.default_addr_pool is None:
        return () if body.force_new_cluster else DEFAULT_POOLS
    return tuple(pool for pool in body.default_addr_pool if pool)


async def init_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/init``."""
    body = await call.body(InitBody)
    pools = _pools(body)
    raise_problems(
        cluster_problems(body.spec) + pool_problems(pools, body.subnet_size, body.data_path_port)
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
    """``POST /swarm/join``."""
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
    """``POST /swarm/leave``."""
    await call.backend.lifecycle.leave(force=call.flag("force"))
    return ApiResponse()


def _settings(cluster: Cluster) -> tuple[object, ...]:
    """What an update can change, but for the tokens; equal for what is shown alike."""
    return shapes.cluster_spec_to_json(cluster.spec), cluster.next_ca, cluster.unlock_key


async def update_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/update``: settings and the CA, then tokens."""
    version = call.object_version()
    worker, manager = map(call.checked_flag, ("rotateWorkerToken", "rotateManagerToken"))
    spec = await call.body(ClusterSpec)
    raise_problems(cluster_problems(spec))
    await retry_on_conflict(lambda: _write(call, version, spec))
    if worker or manager:
        await retry_on_conflict(lambda: call.backend.rotate_tokens(worker=worker, manager=manager))
    return ApiResponse()


async def _write(call: ApiCall, version: int, spec: ClusterSpec) -> None:
    """Raises OutOfSequence, also when only what managers noted is news."""
    view = await fresh_view(call)
    cluster = require_cluster(call.backend)
    require_unedited(view, cluster, version)
    if (stage := cluster.spec.labels.get(LABEL.name)) is not None:
        # Some clients send a spec without labels. Only "false" ends encryption.
        spec = replace(spec, labels={LABEL.name: stage} | spec.labels)
    require_encryptable(view, encryption_of(spec.labels))
    named_spec = replace(spec, name=spec.name or "default")
    rotate = call.checked_flag("rotateManagerUnlockKey")
    changed = replace(
        ca_rotation.apply_ca_config(cluster, named_spec, call.backend.now()),
        unlock_key=keyring.unlock_key_for(spec, cluster.unlock_key, rotate=rotate),
    )
    if _settings(changed) != _settings(cluster):
        await call.backend.propose(PutCluster(cluster=changed, expect=cluster.version))


async def get_unlock_key(call: ApiCall) -> ApiResponse:
    """``GET /swarm/unlockkey``: "" while autolock is off."""
    await fresh_view(call)
    return ApiResponse({"UnlockKey": require_cluster(call.backend).unlock_key})


class UnlockBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    """``POST /swarm/unlock`` as clients send it."""

    unlock_key: str = ""


async def unlock_swarm(call: ApiCall) -> ApiResponse:
    """``POST /swarm/unlock``."""
    await call.backend.lifecycle.unlock((await call.body(UnlockBody)).unlock_key)
    return ApiResponse()


# --- backup and restore -------------------------------------------------------------------------
# ``/swarmlet/backup`` and ``/swarmlet/restore``: the whole replicated state, out and in.
#
# It travels in plain, secrets and the CA's key included: who may use the API rules every host
# anyway. The command line seals it before it lies on a disk (:mod:`swarmlet.security.backups`).

#: Largest state that is taken back, in base64. One of some hundred megabytes fits no manager.
STATE_BYTES: Final = 512 * 1024 * 1024

#: Seconds for it to arrive.
_STATE_SECONDS: Final = 300.0

#: Bytes of the state that are sent at once. base64 pads no multiple of three.
_CHUNK_BYTES: Final = 3 << 16


async def create_backup(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/backup``: without a quorum too, as far as this manager knows."""
    await fresh_view(call)
    state = await trio.to_thread.run_sync(call.backend.state())

    async def send() -> None:
        await call.exchange.send(b'{"State":"')
        for start in range(0, len(state), _CHUNK_BYTES):
            await call.exchange.send(base64.b64encode(state[start : start + _CHUNK_BYTES]))
        await call.exchange.send(b'"}\n')

    return ApiResponse(headers=[(b"Content-Type", b"application/json")], stream=send)


class RestoreBody(msgspec.Struct, frozen=True, kw_only=True, rename=docker_name):
    """``POST /swarmlet/restore``."""

    state: bytes
    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    force: bool = False


async def restore_backup(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/restore``: this node becomes the only manager of what a backup holds."""
    raw = await call.exchange.read_body(limit=STATE_BYTES, seconds=_STATE_SECONDS)
    body = bodies.decode_body(raw, RestoreBody)
    request = RestoreRequest(
        state=body.state,
        listen_addr=body.listen_addr,
        advertise_addr=body.advertise_addr,
        data_addr=body.data_path_addr,
        force=body.force,
    )
    done = await call.backend.lifecycle.restore(request)
    return ApiResponse({"NodeID": done.node_id, "Former": done.former})
