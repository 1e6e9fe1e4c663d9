"""Removes volumes from their nodes, for a request or for a plan on the leader."""

from collections.abc import Awaitable, Callable, Collection
from typing import Final, NamedTuple, Protocol
from urllib.parse import quote, urlencode

import msgspec

from swarmlet.api.access import ownership
from swarmlet.control.volumes import (
    left_data,
    settings,
    user_requests,
)
from swarmlet.control.volumes.stack_data import is_restored_for
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import (
    FailedPrecondition,
    SwarmletError,
)
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.access.roles import Caller
from swarmlet.model.api.docker.storage import DockerVolume, DockerVolumes
from swarmlet.model.ids import is_service_name
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Node, NodeState
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.model.volumes.reports import VolumeRemoval
from swarmlet.model.volumes.requests import (
    RemoveVolumes,
)
from swarmlet.rpc.nodes import NodeCalls, for_each_node
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import Seconds
from swarmlet.state.commands import AnyCommand
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: Attempts at a change, since the leader updates a volume group several times per operation.
TRIES: Final = 10

#: Seconds in which nodes must list their volumes, so that none holds up ``doctor`` or a removal.
LIST_WITHIN: Final = 3.0

#: Timeout in seconds for an engine to list or remove volumes. Disks can be slow.
_ENGINE_TIMEOUT: Final = Seconds(30.0)


#: Called with a managed volume's name, last before its data goes. It may raise SwarmletError.
Confirm = Callable[[str], Awaitable[None]]


class ClusterAccess(Protocol):
    """The part of the API's backend that a removal needs."""

    def view(self) -> StoreView: ...

    def nodes(self) -> NodeCalls: ...

    def new_id(self) -> str: ...

    async def barrier(self) -> None: ...

    async def propose(self, *commands: AnyCommand) -> None: ...


async def _fresh_view(cluster: ClusterAccess) -> StoreView:
    await cluster.barrier()
    return cluster.view()


async def remove_managed(
    cluster: ClusterAccess,
    group: VolumeGroup,
    name: str,
    *,
    force: bool,
    confirm: Confirm | None = None,
) -> None:
    """Remove a managed volume and its copies; with ``force``, despite services and lost nodes."""
    for _ in range(TRIES - 1):
        try:
            return await _remove_group_data(cluster, group, name, force=force, confirm=confirm)
        except FailedPrecondition:
            # On the nodes, an operation that the leader has begun meanwhile supersedes the removal.
            current = (await _fresh_view(cluster)).volumes.get(name)
            if not current or current.version == group.version or current.primary != group.primary:
                raise
            group = current
    return await _remove_group_data(cluster, group, name, force=force, confirm=confirm)


async def _remove_group_data(
    cluster: ClusterAccess,
    group: VolumeGroup,
    name: str,
    *,
    force: bool,
    confirm: Confirm | None = None,
) -> None:
    view = cluster.view()
    user_requests.require_unused(view, name, force=force)
    others = {copy.node_id for copy in group.copies} | {stale.node_id for stale in group.stale}
    # Copies that the cluster has forgotten hold the data too, and nothing would remove them later.
    survey = await VolumeClient(cluster.nodes()).survey(name, seconds=LIST_WITHIN)
    others.update(n for n, listed in survey.listings.items() if any(v.is_snapshot for v in listed))
    # The primary first: if it refuses, the volume must still have its copies.
    nodes = [group.primary, *sorted(others - {group.primary})]
    lost = [node_id for node_id in nodes if settings.is_lost(view, node_id)]
    if lost and not force:
        raise FailedPrecondition(
            f"node {node_name(view, lost[0])} has data of volume {name} and is away",
            advice="wait for it, or use --force: its data stays there, and tasks start empty",
        )
    if confirm is not None:
        await confirm(name)
    for node_id in nodes:
        if node_id not in lost:
            # On another node, a volume of this name has other data, which nobody asked to remove.
            await remove_from(cluster, node_id, name, snapshots_only=node_id != group.primary)

    async def drop_from_state() -> None:
        if commands := user_requests.forget(await _fresh_view(cluster), name, cluster.new_id):
            await cluster.propose(*commands)

    # Last, so that a removal that fails halfway can be repeated, and still knows its nodes.
    await retry_on_conflict(drop_from_state, tries=TRIES)


async def remove_from(
    cluster: ClusterAccess, node_id: str, name: str, *, snapshots_only: bool = False
) -> None:
    client = VolumeClient(cluster.nodes())
    view = cluster.view()
    request = RemoveVolumes(names=(name,), attempt=view.index, snapshots_only=snapshots_only)
    node = node_name(view, node_id)
    try:
        await client.call(node_id, request)
    except SwarmletError as exc:
        raise FailedPrecondition(f"volume {name} stays on node {node}: {exc.message}") from exc
    if not snapshots_only:
        await _forget_uses(cluster, node_id, name)


async def _forget_uses(cluster: ClusterAccess, node_id: str, name: str) -> None:
    """Record that a node's volume was removed, so that it no longer counts as left behind."""
    if command := left_data.note_removed(cluster.view(), name, node_id):
        await cluster.propose(command)


# --- volumes of a stack -------------------------------------------------------------------------


class StackVolumes(NamedTuple):
    """Which volumes of a stack to remove.

    These are the ``names`` and, with ``takes_all``, all that have the stack's label.
    """

    stack: str
    names: Collection[str]
    takes_all: bool
    #: The unfiltered state, which knows who else may own a volume.
    view: Callable[[], StoreView]
    engine_of: Callable[[str], Awaitable[EngineHttpClient]]
    #: Called with each volume and the stack in its label. It raises SwarmletError to spare it.
    permit: Callable[[str, str], Awaitable[None]]
    confirm: Confirm | None = None


def require_own(view: StoreView, caller: Caller, volume: str, label: str) -> None:
    """Refuse a deployer's removal of a volume that another stack owns, uses or may use."""
    if not caller.is_admin:
        ownership.require_own_volume(view, caller, volume, label)
        ownership.require_unshared(view, caller, VOLUME, volume)


async def remove_of_stack(cluster: ClusterAccess, volumes: StackVolumes) -> list[VolumeRemoval]:
    """Try once to remove a stack's volumes on each node, and return the outcomes."""
    outcomes: list[VolumeRemoval] = []

    async def clear(node: Node) -> None:
        outcomes.extend(await _remove_on_node(cluster, node, volumes))

    if is_service_name(volumes.stack):
        await for_each_node(list(cluster.view().nodes()), clear)
    return sorted(outcomes, key=lambda outcome: (outcome.node, outcome.name))


async def _volumes_to_remove(
    view: StoreView, engine: EngineHttpClient, stack: str, restored: Collection[str]
) -> dict[str, str]:
    """The names of a stack's volumes on one engine, each with the stack in its label, if any."""

    async def listed(**filters: list[str]) -> list[DockerVolume]:
        query = urlencode({"filters": msgspec.json.encode(filters)})
        answer = await engine.request("GET", f"/volumes?{query}", seconds=_ENGINE_TIMEOUT)
        return msgspec.json.decode(answer.body, type=DockerVolumes).volumes or []

    found = {volume.name: stack for volume in await listed(label=[f"{STACK_LABEL}={stack}"])}
    for volume in await listed() if restored else ():
        if volume.name in restored and is_restored_for(
            view, stack, volume.name, volume.labels or {}
        ):
            found[volume.name] = ""
    return found


async def _remove_on_node(
    cluster: ClusterAccess, node: Node, volumes: StackVolumes
) -> list[VolumeRemoval]:
    name = node.display_name
    if node.status.state is not NodeState.READY:
        return [VolumeRemoval(name, "", f"the node is {node.status.state.value}")]
    try:
        engine = await volumes.engine_of(node.id)
        found = await _volumes_to_remove(volumes.view(), engine, volumes.stack, volumes.names)
    except SwarmletError as exc:
        return [VolumeRemoval(name, "", exc.message)]
    outcomes = []
    for volume, label in found.items():
        if not (volumes.takes_all or volume in volumes.names):
            continue
        try:
            await volumes.permit(volume, label)
            group = cluster.view().volumes.get(volume)
            if group and group.primary == node.id:
                # Through the cluster: else its copies would stay, and the record would be wrong.
                await remove_managed(cluster, group, volume, force=False, confirm=volumes.confirm)
            else:
                path = f"/volumes/{quote(volume, safe='')}"
                await engine.request("DELETE", path, seconds=_ENGINE_TIMEOUT)
                await _forget_uses(cluster, node.id, volume)
        except SwarmletError as exc:
            outcomes.append(VolumeRemoval(name, volume, exc.message))
        else:
            outcomes.append(VolumeRemoval(name, volume))
    return outcomes
