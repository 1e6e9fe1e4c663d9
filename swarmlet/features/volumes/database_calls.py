"""The calls to nodes with which a manager prepares the replay of a database's log."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control.volumes import databases
from swarmlet.control.volumes.settings import is_ready
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.volumes.messages import SHIP_LOG, ImageNeeded, RequestRefused
from swarmlet.manager.core.assignments import with_other_image
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.databases import DatabaseAccess, volume_of
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.model.volumes.requests import FetchVolumes, VolumeReply
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.state.store import StoreView

#: Has the node of a restore pull a service's image. Raises FailedPrecondition if it cannot.
PullImage = Callable[[Service], Awaitable[DatabaseAccess]]

#: Stands in for a database's service that was removed, so that a node can be asked for its image.
_NO_SERVICE: Final = Service(id="", spec=ServiceSpec(name="restore"))


async def ship_log(view: StoreView, nodes: NodeCalls, group: VolumeGroup, seconds: float) -> bool:
    """Ask a database to save its latest log, and return whether it has.

    If it has not, its restore says how far the log goes.
    """
    if group.database and is_ready(view, group.primary):
        with trio.move_on_after(seconds), suppress(SwarmletError):
            await nodes.call(group.primary, SHIP_LOG, volume_of(group.database.path))
            return True
    return False


async def with_opener(
    view: StoreView, group: VolumeGroup, request: FetchVolumes, pull: PullImage
) -> FetchVolumes:
    """Name the image that will start on a fetched backup, so that the node can compare them."""
    service = databases.service_of(view, group)
    if request.backup.point:
        return request  # the rollback gives the service the image of that time
    if service and request.backup.repository and not request.is_trial:
        with suppress(FailedPrecondition):  # a backup without its log is restored without an image
            return replace(request, opener=await pull(service))
    return request


async def fetch(
    request: FetchVolumes,
    service: Service | None,
    pull: PullImage,
    call: Callable[[FetchVolumes], Awaitable[VolumeReply]],
) -> VolumeReply:
    """Fetch a backup; if no ``service`` can read its log, with the image that has written it.

    Raises SwarmletError.
    """
    try:
        return await call(request)
    except ImageNeeded as exc:
        if request.database is None:
            raise
        refusal = exc
    try:
        pulled = await pull(with_other_image(service or _NO_SERVICE, refusal.image))
    except FailedPrecondition as exc:
        if service is None:  # the node then leaves the log out, and says how to get it
            return await call(replace(request, database=None))
        raise RequestRefused(
            f"{refusal.message} (its own image {refusal.image} cannot be pulled: {exc.message})"
        ) from exc
    database = replace(request.database, image=pulled.image)
    return await call(replace(request, database=database))
