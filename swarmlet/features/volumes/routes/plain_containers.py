"""Keeps ``docker run`` from using an empty or outdated volume in place of the cluster's data.

An engine creates a volume or a folder that it lacks. The archive would then be empty, or lie on a
node, and the status would be 0. Docker's client prints no advice, so messages have the way out.
"""

import posixpath
from collections.abc import Iterable
from contextlib import suppress
from typing import Final
from urllib.parse import quote

import msgspec
import trio

from swarmlet.api import local_user
from swarmlet.api.handler import ApiCall, ApiResponse, manager_view
from swarmlet.api.routes import containers, scripts
from swarmlet.api.routes.remote_containers import find_container_task
from swarmlet.engine.core import attachments
from swarmlet.errors import DataOutOfReach, EngineError, NotFound, Unavailable
from swarmlet.features.volumes.locator import locate
from swarmlet.features.volumes.marked_folders import volumes_behind
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.system_paths import is_system_path
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.records import task_volumes
from swarmlet.state.lookup import node_name

#: A path of the machine itself, into which guides write their archives all the same.
_TEMPORARY: Final = "/tmp"  # noqa: S108

#: Without the fetch, the laptop's own engine would archive an empty data folder, and succeed.
_ON_THE_LAPTOP: Final = (
    "run this step outside of swarmlet as-docker; if services have data in that folder, "
    "run swarmlet compose fetch before a backup, and swarmlet compose restore after a restore"
)


async def create_container(call: ApiCall) -> ApiResponse | None:
    """``POST /containers/create``: check the mounts first."""
    body = await containers.lenient_body(call)
    volumes, folders, lenders = attachments.requested_storage(body)
    resolved = []
    for lender in lenders:
        reference, colon, mode = lender.partition(":")
        container = await _local_container(call, reference)
        volumes += await _volumes_of(call, container)
        resolved.append(f"{container}{colon}{mode}")
    of_cluster, warnings = await _require_here(call, volumes)
    if of_cluster or call.exchange.is_from_script:
        for folder in map(posixpath.normpath, folders):
            if folder == _TEMPORARY or not is_system_path(folder):
                warnings += await _check_folder(call, folder, of_cluster)
    changed = attachments.with_volumes_from(body, resolved) if resolved != lenders else None
    return await containers.create_container(call, changed, warnings)


async def start_container(call: ApiCall) -> ApiResponse | None:
    """``POST /containers/{id}/start``: its volume may have moved away since its last run."""
    await _require_here(call, await _volumes_of(call, call.params["id"]))
    return await containers.start_container(call)


async def _local_container(call: ApiCall, reference: str) -> str:
    """Resolve a container's name for this node's engine.

    Raises DataOutOfReach if the container is on another node.
    """
    if (view := manager_view(call)) is None:
        return reference
    container = reference
    if call.exchange.is_from_script and (replica := scripts.find_replica(view, reference)):
        container = scripts.container_of(replica)
    task = find_container_task(view, container)
    if task and task.node_id != call.backend.own_id():
        node = node_name(view, task.node_id)
        await _require_here(call, task_volumes(task))
        raise DataOutOfReach(
            f"container {reference} is on node {node}; "
            f"copy its files with swarmlet cp {task.service_name}:PATH FOLDER"
        )
    return container


async def _volumes_of(call: ApiCall, container: str) -> list[str]:
    with suppress(NotFound, EngineError):  # the engine reports that to the client itself
        answer = await call.request_engine("GET", f"/containers/{quote(container, safe='')}/json")
        mounts = msgspec.json.decode(answer.body).get("Mounts") or ()
        return [mount["Name"] for mount in mounts if mount.get("Name")]
    return []


async def _require_here(call: ApiCall, names: Iterable[str]) -> tuple[list[str], list[str]]:
    """Raise DataOutOfReach unless this node has the current data of these volumes.

    Returns the names of those that the cluster knows, and warnings.
    """
    of_cluster: list[str] = []
    for name in dict.fromkeys(names):
        if ENGINE_ID.fullmatch(name) or is_anchor(name):
            continue
        try:
            found = await locate(call, name)
        except Unavailable:
            # No refusal: people rescue their data with such a container when managers are lost.
            return of_cluster, [f"no manager tells whether this node has the data of volume {name}"]
        if found is None:
            continue
        if found.elsewhere:
            repeat = f"run this command on {found.elsewhere}"
            if found.is_managed:
                repeat += f", or again after swarmlet volume move {name} {found.here}"
            raise DataOutOfReach(
                f"the data of volume {name} is on node {found.elsewhere}, and this container would "
                f"run on {found.here}; {_ways_to_data(name)}; or {repeat}"
            )
        if found.is_unsettled:
            raise DataOutOfReach(
                f"volume {name} is being moved or restored, or lacks its data; "
                f"see swarmlet volume inspect {name}"
            )
        of_cluster.append(name)
    return of_cluster, []


def _ways_to_data(name: str) -> str:
    return (
        f"to run the step on the data, with a folder of your machine: swarmlet compose run --rm "
        f"--no-deps -v {name}:/volume -v ./backup:/backup SERVICE COMMAND; "
        "to fetch the data: swarmlet cp SERVICE:PATH FOLDER; "
        f"to replace it: swarmlet volume restore --upload FOLDER {name}"
    )


async def _check_folder(call: ApiCall, folder: str, volumes: list[str]) -> list[str]:
    """Check a bind mount's source, which a remote client may take for a folder of its own.

    Raises DataOutOfReach if that is evident, and returns a warning if it is possible.
    """
    pid = local_user.local_client(call.exchange.connection)
    if pid and await trio.to_thread.run_sync(local_user.sees_same_folder, pid, folder):
        if call.exchange.is_from_script:
            await _require_data_in(call, folder)
        return []
    fact = f"{folder} means a folder of the node, and not the one on your machine"
    # Whoever has pointed Docker's client at a node may know its folders. A script does not.
    if not call.exchange.is_from_script and await trio.to_thread.run_sync(posixpath.exists, folder):
        return [fact]
    ways = _ways_to_data(volumes[0]) if volumes else _ON_THE_LAPTOP
    if not call.exchange.is_from_script:
        ways = f"if you mean the node's, create it there first; {ways}"
    raise DataOutOfReach(
        f"{fact}; {ways}; or use a pipe in place of the folder, as in tar czf - . > backup.tgz"
    )


async def _require_data_in(call: ApiCall, folder: str) -> None:
    """Raise DataOutOfReach for a project's folder whose real data is in a volume.

    Even on that volume's node, ``./data`` is not what the services use.
    """
    for volume in await trio.to_thread.run_sync(volumes_behind, folder):
        if await locate(call, volume):
            raise DataOutOfReach(
                f"the data of {folder} is in the volume {volume}; to fill the folder first: "
                f"swarmlet compose fetch; {_ways_to_data(volume)}"
            )
