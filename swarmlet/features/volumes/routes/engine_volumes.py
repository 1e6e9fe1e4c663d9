"""``/volumes`` of the local engine, and the removal of a stack's volumes on all nodes.

Clients use a newer API than some engines. An older engine ignores unknown fields: it would create a
cluster volume as an ordinary one, and prune named volumes.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn
from urllib.parse import quote, urlencode

import msgspec

from swarmlet.agent.volumes.ledger import INCOMPLETE
from swarmlet.agent.volumes.stamps import may_have_stamp
from swarmlet.api.access import ownership
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes.pruning import Pruner
from swarmlet.control.volumes.stack_data import is_restored_for, stack_data
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import (
    Concealed,
    FailedPrecondition,
    NotAllowed,
    NotFound,
    NotSupported,
    SwarmletError,
    Unavailable,
)
from swarmlet.features.volumes.node.server import VolumeServer
from swarmlet.features.volumes.routes import cluster_volumes
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.ids import ENGINE_ID, is_service_name
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Node, NodeState
from swarmlet.model.volumes.reports import VolumeRemoval
from swarmlet.model.volumes.requests import ASIDE_LABEL
from swarmlet.rpc.nodes import for_each_node
from swarmlet.runtime.clock import Seconds

#: From this API version on, a prune spares named volumes unless the filter ``all`` is set.
_SPARES_NAMED: Final = (1, 42)

_FILTERS: Final = frozenset({"label", "label!", "all"})


class _CreateVolumeBody(msgspec.Struct, rename="pascal"):
    cluster_volume_spec: Any = None


class _Usage(msgspec.Struct, rename="pascal"):
    size: int = 0
    ref_count: int = 0


class _Volume(msgspec.Struct, rename="pascal"):
    name: str
    labels: dict[str, str] | None = None
    driver: str = "local"
    options: dict[str, str] | None = None
    usage_data: _Usage | None = None


class _Volumes(msgspec.Struct, rename="pascal"):
    volumes: list[_Volume] | None = None


async def create_volume(call: ApiCall) -> ApiResponse | None:
    """``POST /volumes/create``."""
    if (await call.body(_CreateVolumeBody)).cluster_volume_spec is not None:
        await refuse_csi(call)
    return None


async def refuse_csi(_call: ApiCall) -> NoReturn:
    """``PUT /volumes/{name}``: refused, since it applies only to CSI cluster volumes."""
    raise NotSupported(
        "cluster volumes (CSI) are not supported by swarmlet",
        advice="create a volume with a driver on each node, or mount one with the options of its "
        "driver",
    )


def _protected_volumes(call: ApiCall) -> Collection[str]:
    with suppress(Unavailable):
        return call.backend.part(VolumeServer).protected
    is_locked = call.backend.local_state().state == "locked"
    return [INCOMPLETE] if is_locked else []


async def _is_protected(call: ApiCall, name: str, protected: Collection[str]) -> bool:
    """If the node's list is incomplete, a stamp shows that a volume has the cluster's data."""
    if name in protected:
        return True
    if INCOMPLETE not in protected:
        return False
    try:
        answer = await call.request_engine("GET", f"/volumes/{quote(name, safe='')}")
    except NotFound:
        return False
    folder = msgspec.json.decode(answer.body).get("Mountpoint")
    return bool(folder) and await may_have_stamp(Path(folder))


async def remove_volume(call: ApiCall) -> ApiResponse | None:
    """``DELETE /volumes/{name}``: passed to the engine, unless the cluster manages the volume."""
    name = call.params["name"]
    if await _is_protected(call, name, _protected_volumes(call)):
        raise FailedPrecondition(
            f"volume {name} belongs to the cluster; on a manager, run swarmlet volume rm {name}"
        )
    return None


async def prune_volumes(call: ApiCall) -> ApiResponse | None:
    """``POST /volumes/prune``: done here if the engine would remove volumes that must stay."""
    engine_spares_named = (await call.engine.versions()).newest >= _SPARES_NAMED
    protected = _protected_volumes(call)
    client_means_named = call.version < _SPARES_NAMED
    # An older engine would remove named volumes for a client that means only anonymous ones.
    engine_understands = client_means_named or engine_spares_named
    if engine_understands and not protected:
        return None
    pruner = Pruner(call, _FILTERS)
    includes_named = client_means_named or set(pruner.filters.get("all", ())) & {"1", "true"}
    if engine_spares_named and not includes_named:
        return None  # all volumes that must stay have names
    answer = await call.request_engine("GET", "/system/df")
    removed = []
    reclaimed = 0
    for volume in msgspec.json.decode(answer.body, type=_Volumes).volumes or ():
        is_anonymous = ENGINE_ID.fullmatch(volume.name)
        if not (includes_named or is_anonymous):
            continue
        # No container uses the data of a sleeping service, or data that was set aside. To the
        # engine, both would look like garbage.
        if ASIDE_LABEL in (volume.labels or {}) or await _is_protected(
            call, volume.name, protected
        ):
            continue
        if volume.driver != "local" or volume.options:
            continue  # its data may be on other machines; the engine's own prune spares it too
        usage = volume.usage_data
        if usage is None or usage.ref_count != 0:
            continue
        if await pruner.try_remove(f"/volumes/{quote(volume.name, safe='')}", volume.labels):
            removed.append(volume.name)
            reclaimed += max(usage.size, 0)  # the engine reports an unknown size as -1
    return ApiResponse({"VolumesDeleted": removed, "SpaceReclaimed": reclaimed})


# --- volumes of a stack -------------------------------------------------------------------------

#: Timeout in seconds for an engine to list or remove volumes. Disks can be slow.
_ENGINE_TIMEOUT: Final = Seconds(30.0)


async def list_stack_data(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/stacks/{name}/volumes``: a stack's volumes, copies, folders and backups."""
    await fresh_view(call)
    survey = await cluster_volumes.survey_volumes(call)
    found = stack_data(call.unfiltered.view(), call.params["name"], survey.listings)
    return ApiResponse(msgspec.to_builtins(found))


async def remove_stack_volumes(call: ApiCall) -> ApiResponse:
    """``DELETE /swarmlet/stacks/{name}/volumes``: remove a stack's volumes on all nodes.

    Those that a restore has made lack its label, and go only if ``restored`` names them.
    """
    restored = set(filter(None, call.query.get("restored", "").split(",")))
    return await _remove_on_all_nodes(call, call.params["name"], restored, only="")


async def remove_of_stack(call: ApiCall) -> ApiResponse:
    """``DELETE /swarmlet/stacks/{name}/volumes/{volume}``: remove one of them on all nodes."""
    name = call.params["volume"]
    return await _remove_on_all_nodes(call, call.params["name"], [name], only=name)


async def _remove_on_all_nodes(
    call: ApiCall, stack: str, restored: Collection[str], *, only: str
) -> ApiResponse:
    view = await fresh_view(call)
    outcomes: list[VolumeRemoval] = []

    async def clear(node: Node) -> None:
        outcomes.extend(await _remove_on_node(call, node, stack, restored, only))

    if is_service_name(stack):
        await for_each_node(list(view.nodes()), clear)
    outcomes.sort(key=lambda outcome: (outcome.node, outcome.name))
    return ApiResponse(msgspec.to_builtins(outcomes))


async def _volumes_to_remove(
    call: ApiCall, engine: EngineHttpClient, stack: str, restored: Collection[str]
) -> dict[str, str]:
    """The names of a stack's volumes on one engine, each with the stack in its label, if any."""

    async def listed(**filters: list[str]) -> list[_Volume]:
        query = urlencode({"filters": msgspec.json.encode(filters)})
        answer = await engine.request("GET", f"/volumes?{query}", seconds=_ENGINE_TIMEOUT)
        return msgspec.json.decode(answer.body, type=_Volumes).volumes or []

    found = {volume.name: stack for volume in await listed(label=[f"{STACK_LABEL}={stack}"])}
    for volume in await listed() if restored else ():
        view = call.unfiltered.view()
        if volume.name in restored and is_restored_for(
            view, stack, volume.name, volume.labels or {}
        ):
            found[volume.name] = ""
    return found


async def _remove_on_node(
    call: ApiCall, node: Node, stack: str, restored: Collection[str], only: str
) -> list[VolumeRemoval]:
    name = node.description.hostname if node.description else node.id
    if node.status.state is not NodeState.READY:
        return [VolumeRemoval(name, "", f"the node is {node.status.state.value}")]
    try:
        engine = call.engine
        if node.id != call.backend.local_state().node_id:
            engine = await call.backend.engine_of(node.id)
        found = await _volumes_to_remove(call, engine, stack, restored)
    except SwarmletError as exc:
        return [VolumeRemoval(name, "", exc.message)]
    outcomes = []
    for volume, label in found.items():
        if only and volume != only:
            continue
        group = call.backend.view().volumes.get(volume)
        try:
            if not call.caller.is_admin:
                ownership.require_own_volume(call.unfiltered.view(), call.caller, volume, label)
                ownership.require_unshared(call.unfiltered.view(), call.caller, VOLUME, volume)
            if group and group.primary == node.id:
                # Through the cluster: else its copies would stay, and the record would be wrong.
                await cluster_volumes.remove_managed(call, group, volume, force=False)
            else:
                path = f"/volumes/{quote(volume, safe='')}"
                await engine.request("DELETE", path, seconds=_ENGINE_TIMEOUT)
                await cluster_volumes.forget_uses(call, node.id, volume)
        except SwarmletError as exc:
            outcomes.append(VolumeRemoval(name, volume, exc.message))
            if isinstance(exc, NotAllowed | Concealed):
                call.record_step("volume.remove", volume, refused=True)
        else:
            call.record_step("volume.remove", volume)
            outcomes.append(VolumeRemoval(name, volume))
    return outcomes
