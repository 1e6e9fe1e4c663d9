"""Prunes the engine's objects one by one, and keeps those that the cluster uses.

The engine's own prune cannot do that: it spares only objects that have all the excluded labels,
ours and the user's together (moby, ``MatchKVList``).
"""

from collections.abc import Mapping
from urllib.parse import urlencode

import msgspec

from swarmlet.api.core import filters, network_shapes
from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.engine.core import convert
from swarmlet.errors import EngineError
from swarmlet.model.json_types import JsonObject
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.runtime.clock import SECOND


async def list_engine_objects(call: ApiCall, path: str, **query: str) -> list[JsonObject]:
    response = await call.request_engine("GET", f"{path}?{urlencode(query)}")
    return msgspec.json.decode(response.body, type=list[JsonObject])


class Pruner:
    def __init__(
        self, call: ApiCall, allowed_filters: frozenset[str] = filters.PRUNE_FILTERS
    ) -> None:
        self.filters = filters.parse_filters(call.query.get("filters", ""), allowed_filters)
        self._call = call
        self._cutoff = filters.parse_until(self.filters, call.backend.now())

    async def try_remove(
        self, path: str, labels: Mapping[str, str] | None, created_ns: int = 0
    ) -> bool:
        """Remove an object if it matches and is unused; return whether it was removed."""
        if created_ns > self._cutoff or filters.excluded_by_labels(labels or {}, self.filters):
            return False
        try:
            await self._call.request_engine("DELETE", path)
        except EngineError as exc:
            if exc.status >= 500:
                raise
            return False
        return True


async def prune_containers(call: ApiCall) -> ApiResponse | None:
    """``POST /containers/prune``: remove stopped containers, except those of live tasks."""
    if call.backend.local_state().state == "inactive":
        return None
    pruner = Pruner(call)
    await call.engine.versions()  # detects the engine's dialect
    stopped = msgspec.json.encode({"status": call.engine.dialect.stopped_states}).decode()
    candidates = await list_engine_objects(
        call, "/containers/json", all="1", size="1", filters=stopped
    )
    live_tasks = call.backend.live_tasks()
    removed = [
        container
        for container in candidates
        if convert.task_id_of(container) not in live_tasks
        and await pruner.try_remove(
            f"/containers/{container['Id']}", container["Labels"], container["Created"] * SECOND
        )
    ]
    reclaimed = sum(container.get("SizeRw", 0) for container in removed)
    names = [container["Id"] for container in removed]
    return ApiResponse({"ContainersDeleted": names or None, "SpaceReclaimed": reclaimed})


async def prune_engine_networks(call: ApiCall) -> list[str]:
    """Remove the engine's unused networks, except copies of overlays; return their names."""
    pruner = Pruner(call)
    return [
        network["Name"]
        for network in await list_engine_objects(call, "/networks")
        if network["Name"] not in NODE_LOCAL  # Podman has no filter for them
        and not network_shapes.is_local_overlay(network)
        and await pruner.try_remove(
            f"/networks/{network['Id']}",
            network["Labels"],
            convert.parse_instant(network["Created"]),
        )
    ]
