"""Prunes the engine's objects one by one, and keeps those that the cluster uses.

The engine's own prune cannot do that: it spares only objects that have all the excluded labels,
ours and the user's together (moby, ``MatchKVList``).
"""

from collections.abc import Mapping
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from swarmlet.api.core import bodies, filters, network_shapes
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


class _PruneExclusions(msgspec.Struct, rename="pascal"):
    """The body that swarmlet's command line adds to a prune: names of images to keep."""

    keep: frozenset[str] = frozenset()


async def prune_images(call: ApiCall) -> ApiResponse | None:
    """``POST /images/prune``: prune in the engine, then restore the tags that containers use.

    The engine keeps only one tag of an image in use, but a restarted task needs its own tag.
    """
    if (raw := await call.raw_body()) and (keep := bodies.decode_body(raw, _PruneExclusions).keep):
        return await _prune_images_except(call, keep)
    if call.backend.local_state().state == "inactive":
        return None
    protected = await _tags_in_use(call)
    if not protected:
        return None
    response = await call.request_engine("POST", f"/images/prune?{urlencode(call.query)}")
    report = msgspec.json.decode(response.body, type=JsonObject)
    deleted = report["ImagesDeleted"] or []
    for name in [entry["Untagged"] for entry in deleted if entry.get("Untagged") in protected]:
        repository, _, tag = name.rpartition(":")
        query = urlencode({"repo": repository, "tag": tag})
        await call.request_engine("POST", f"/images/{protected[name]}/tag?{query}")
    reported = [entry for entry in deleted if entry.get("Untagged") not in protected]
    return ApiResponse({**report, "ImagesDeleted": reported or None})


class _Image(msgspec.Struct, rename="pascal"):
    id: str
    created: int = 0
    labels: dict[str, str] | None = None
    repo_tags: list[str] | None = None
    repo_digests: list[str] | None = None
    containers: int = 0
    size: int = 0
    shared_size: int = 0


class _Disk(msgspec.Struct, rename="pascal"):
    images: list[_Image] | None = None


async def _prune_images_except(call: ApiCall, keep: frozenset[str]) -> ApiResponse:
    """Remove every unused image that has none of the names in ``keep``."""
    pruner = Pruner(call, filters.PRUNE_FILTERS | {"dangling"})
    # Newer versions may leave the list of images out.
    listing = replace(call, version=min(call.version, (1, 51)))
    response = await listing.request_engine("GET", "/system/df")
    removed: list[_Image] = []
    for image in msgspec.json.decode(response.body, type=_Disk).images or ():
        tags = [name for name in image.repo_tags or () if name != "<none>:<none>"]
        if image.containers > 0 or not keep.isdisjoint([*tags, *(image.repo_digests or ())]):
            continue
        outcomes = [
            await pruner.try_remove(
                f"/images/{quote(name, safe='/:')}", image.labels, image.created * SECOND
            )
            for name in tags or [image.id]
        ]
        if all(outcomes):
            removed.append(image)
    reclaimed = sum(image.size - max(image.shared_size, 0) for image in removed)
    deleted = [{"Deleted": image.id} for image in removed]
    return ApiResponse({"ImagesDeleted": deleted or None, "SpaceReclaimed": reclaimed})


async def _tags_in_use(call: ApiCall) -> dict[str, str]:
    """The tags that containers use of images with several tags, each with its image ID."""
    in_use = {
        container["Image"]
        for container in await list_engine_objects(call, "/containers/json", all="1")
    }
    return {
        name: image["Id"]
        for image in await list_engine_objects(call, "/images/json")
        if len(image["RepoTags"] or ()) > 1
        for name in image["RepoTags"]
        if name in in_use or name.removesuffix(":latest") in in_use
    }
