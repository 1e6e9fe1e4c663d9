"""``/volumes`` of the local engine, and the removal of a stack's volumes on all nodes.

Clients use a newer API than some engines. An older engine ignores unknown fields: it would create a
cluster volume as an ordinary one, and prune named volumes.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn
from urllib.parse import quote

import msgspec

from swarmlet.agent.volumes.ledger import INCOMPLETE
from swarmlet.agent.volumes.stamps import may_have_stamp
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes.pruning import Pruner
from swarmlet.control.volumes.stack_data import stack_data
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import (
    Concealed,
    DataOutOfReach,
    FailedPrecondition,
    NotAllowed,
    NotFound,
    NotSupported,
    Unavailable,
)
from swarmlet.features.volumes import removal
from swarmlet.features.volumes.node.server import VolumeServer
from swarmlet.features.volumes.routes import cluster_volumes, distant_volumes
from swarmlet.model.api.docker.storage import DockerVolume, DockerVolumes, VolumePruneReport
from swarmlet.model.api.volumes import StackVolumesQuery
from swarmlet.model.api_routes import Nothing
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.volumes.reports import StackData, VolumeRemoval
from swarmlet.model.volumes.requests import ASIDE_LABEL

#: From this API version on, a prune spares named volumes unless the filter ``all`` is set.
_SPARES_NAMED: Final = (1, 42)

_FILTERS: Final = frozenset({"label", "label!", "all"})


class _CreateVolumeBody(msgspec.Struct, rename="pascal"):
    name: str = ""
    driver: str = ""
    driver_opts: Any = None
    cluster_volume_spec: Any = None


async def create_volume(call: ApiCall) -> ApiResponse | None:
    """``POST /volumes/create``."""
    body = await call.body(_CreateVolumeBody)
    if body.cluster_volume_spec is not None:
        await refuse_csi(call)
    is_plain = body.driver in {"", "local"} and not body.driver_opts
    if is_plain and await distant_volumes.other_node_of(call, body.name):
        # As for any volume that exists. An empty one here would pass for the data.
        return ApiResponse(distant_volumes.describe(body.name), 201)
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
    """Whether a volume holds the cluster's data, and so must not be removed.

    If the ``protected`` list is incomplete, the volume's stamp decides.
    """
    if name in protected:
        return True
    if INCOMPLETE not in protected:
        return False
    try:
        answer = await call.request_engine("GET", f"/volumes/{quote(name, safe='')}")
    except NotFound:
        return False
    folder = msgspec.json.decode(answer.body, type=DockerVolume).mountpoint
    return bool(folder) and await may_have_stamp(Path(folder))


async def remove_volume(call: ApiCall) -> ApiResponse | None:
    """``DELETE /volumes/{name}``: passed to the engine, unless the cluster manages the volume."""
    name = call.params["name"]
    # Scripts remove a volume as the first step of a restore.
    restore = f"to replace its data: swarmlet volume restore --upload BACKUP {name}"
    if await _is_protected(call, name, _protected_volumes(call)):
        fact = f"volume {name} belongs to the cluster; on a manager, run swarmlet volume rm {name}"
        if call.exchange.is_from_script:
            raise DataOutOfReach(f"{fact}; {restore}")
        raise FailedPrecondition(fact)
    if node := await distant_volumes.other_node_of(call, name):
        # A script would go on as if the data were gone.
        raise DataOutOfReach(
            f"the data of volume {name} is on node {node}; to remove it: swarmlet volume rm "
            f"{name}; to remove only what another node has left, add --node NODE; {restore}"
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
    for volume in msgspec.json.decode(answer.body, type=DockerVolumes).volumes or ():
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
        if not usage or usage.ref_count != 0:
            continue
        if await pruner.try_remove(f"/volumes/{quote(volume.name, safe='')}", volume.labels):
            removed.append(volume.name)
            reclaimed += max(usage.size, 0)  # the engine reports an unknown size as -1
    return ApiResponse(VolumePruneReport(removed, reclaimed))


# --- volumes of a stack -------------------------------------------------------------------------


async def list_stack_data(call: ApiCall, _: Nothing) -> list[StackData]:
    """A stack's volumes, copies, folders and backups."""
    await fresh_view(call)
    survey = await cluster_volumes.survey_volumes(call)
    return stack_data(call.unfiltered.view(), call.params["name"], survey.listings)


async def remove_stack_volumes(call: ApiCall, query: StackVolumesQuery) -> list[VolumeRemoval]:
    """Remove a stack's volumes on all nodes.

    Those that a restore has made lack its label, and go only if ``restored`` names them.
    """
    restored = set(filter(None, query.restored.split(",")))
    return await _remove_on_all_nodes(call, call.params["name"], restored, takes_all=True)


async def remove_of_stack(call: ApiCall, _: Nothing) -> list[VolumeRemoval]:
    """Remove one of a stack's volumes on all nodes."""
    name = call.params["volume"]
    return await _remove_on_all_nodes(call, call.params["name"], [name], takes_all=False)


async def _remove_on_all_nodes(
    call: ApiCall, stack: str, names: Collection[str], *, takes_all: bool
) -> list[VolumeRemoval]:
    async def engine_of(node_id: str) -> EngineHttpClient:
        is_local = node_id == call.backend.local_state().node_id
        return call.engine if is_local else await call.backend.engine_of(node_id)

    async def permit(volume: str, label: str) -> None:
        try:
            removal.require_own(call.unfiltered.view(), call.caller, volume, label)
        except (NotAllowed, Concealed):
            call.record_step("volume.remove", volume, refused=True)
            raise

    await fresh_view(call)
    volumes = removal.StackVolumes(
        stack,
        names,
        takes_all=takes_all,
        view=call.unfiltered.view,
        engine_of=engine_of,
        permit=permit,
    )
    outcomes = await removal.remove_of_stack(call.backend, volumes)
    for outcome in outcomes:
        if not outcome.error:
            call.record_step("volume.remove", outcome.name)
    return outcomes
