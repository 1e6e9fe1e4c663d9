"""``/swarmlet/recovery``: the routes by which ``setup --restore`` brings a cluster back."""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, fresh_view, require_cluster
from swarmlet.api.routing import routes, typed_route
from swarmlet.control.recovery import beginning, progress
from swarmlet.errors import InvalidInput, NotFound
from swarmlet.features.base import Feature
from swarmlet.model.api import recovery as declared
from swarmlet.model.api.cluster_state import RestoreRequest
from swarmlet.model.api.recovery import RestoredNode
from swarmlet.model.api_routes import Nothing
from swarmlet.model.recovery import FoundBackup, RecoveryRequest, RecoveryStatus
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.lazy import LazyModule, load
from swarmlet.state.commands import PutRecovery

if TYPE_CHECKING:
    from swarmlet.features.recovery import opening
else:  # it needs the state machine, which workers do not load
    opening = LazyModule("swarmlet.features.recovery.opening")


async def _open(call: ApiCall, request: RecoveryRequest) -> opening.OpenedBackup:
    try:
        for subnet in request.subnets:
            IPv4Network(subnet)
    except ValueError as exc:
        raise InvalidInput(f"invalid Subnets: {exc}") from None
    await load(opening)
    return await opening.open_backup(request, call.backend.now())


async def survey(call: ApiCall, request: RecoveryRequest) -> FoundBackup:
    """Describe what a recovery from a backup would restore, without changing anything."""
    opened = await _open(call, request)
    return await opening.describe(opened)


async def begin(call: ApiCall, request: RecoveryRequest) -> RestoredNode:
    """Restore a cluster here, with all services stopped."""
    opened = await _open(call, request)
    restore = RestoreRequest(
        state=opening.encode_state(opened),
        listen_addr=request.listen_addr,
        advertise_addr=request.advertise_addr,
        rehearsal=request.rehearsal,
    )
    result = await call.backend.lifecycle.restore(restore)
    return RestoredNode(node_id=result.node_id)


async def load_data(call: ApiCall, _: Nothing) -> Nothing:
    """Have a recovering cluster restore its missing data, and start its services."""

    async def write() -> None:
        view = await fresh_view(call)
        recovery = view.recovery
        if recovery is None:
            raise NotFound("this cluster was not made by setup --restore")
        # First, or a volume would be placed before its constraints find their node.
        for command in list(beginning.inherit_labels(view)):
            await call.backend.propose(command)
        request_id = call.backend.new_id()
        anew = replace(recovery, request_id=request_id, has_tried_images=False, gaps={})
        await call.backend.propose(PutRecovery(recovery=anew))

    await retry_on_conflict(write)
    return Nothing()


async def inspect(call: ApiCall, _: Nothing) -> RecoveryStatus:
    """The progress of the cluster's recovery; ``Source`` is "" if there was none."""
    view = await fresh_view(call)
    recovery = view.recovery
    if recovery is None:
        return RecoveryStatus(source="", taken="")
    return RecoveryStatus(
        source=recovery.source,
        backup_id=recovery.backup_id,
        taken=rfc3339(recovery.taken_at),
        cluster_name=require_cluster(call.backend).spec.name,
        lost_cluster_id=recovery.cluster_id,
        lost_nodes=tuple(progress.absent_nodes(view, recovery)),
        is_rehearsal=view.is_rehearsal,
        is_busy=progress.is_busy(view, recovery),
        loading=tuple(progress.loading_lines(view, recovery)),
        loaded=tuple(progress.loaded_lines(view, recovery)),
        chores=tuple(progress.chores(view, recovery)),
    )


ROUTES: Final = routes(
    typed_route(declared.SURVEY, survey),
    typed_route(declared.BEGIN, begin),
    typed_route(declared.LOAD, load_data),
    typed_route(declared.SHOW, inspect),
)

RECOVERY: Final = Feature(routes=ROUTES)
