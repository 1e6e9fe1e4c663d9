"""``POST /images/prune``: removes an engine's unused images, except those that services need."""

from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from swarmlet.api.core import bodies, filters
from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.api.routes.pruning import Pruner, list_engine_objects
from swarmlet.errors import Unavailable
from swarmlet.features.images.cleaning import EngineImage
from swarmlet.features.images.node import NodeImages
from swarmlet.model.api.docker.storage import (
    DockerImages,
    ImageDeletion,
    ImagePruneReport,
    ImagePruneRequest,
)
from swarmlet.model.json_types import JsonObject
from swarmlet.runtime.clock import SECOND


async def prune_images(call: ApiCall) -> ApiResponse | None:
    """Prune one image after the other if some must be spared; else let the engine do it."""
    raw = await call.raw_body()
    keep = frozenset(bodies.decode_body(raw, ImagePruneRequest).keep if raw else ())
    is_member = call.backend.local_state().state != "inactive"
    if is_member:
        keep |= await _needed_without_container(call)
    if keep:
        return await _prune_images_except(call, keep)
    return await _prune_in_engine(call) if is_member else None


async def _needed_without_container(call: ApiCall) -> set[str]:
    """The IDs of the images that services need here, and that the engine takes for unused."""
    try:
        cleaner = call.backend.part(NodeImages).cleaner
    except Unavailable:
        return set()  # a locked manager knows of no service
    unused = list(map(EngineImage.of, await _images_without_container(call)))
    return await cleaner.needed(unused) if unused else set()


async def _prune_in_engine(call: ApiCall) -> ApiResponse | None:
    """Prune in the engine, then restore the tags that containers use.

    The engine keeps only one tag of an image in use, but a restarted task needs its own tag.
    """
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


async def _prune_images_except(call: ApiCall, keep: frozenset[str]) -> ApiResponse:
    """Remove every unused image that has none of the names and IDs in ``keep``."""
    pruner = Pruner(call, filters.PRUNE_FILTERS | {"dangling"})
    takes_tagged = not {"false", "0"}.isdisjoint(pruner.filters.get("dangling", ()))
    own_sizes = await _own_sizes(call)
    deleted: list[ImageDeletion] = []
    reclaimed = 0
    for entry in await _images_without_container(call):
        image = EngineImage.of(entry)
        if not keep.isdisjoint(image.names) or (image.tags and not takes_tagged):
            continue
        labels, created = entry.get("Labels"), entry.get("Created", 0) * SECOND
        outcomes = [
            await pruner.try_remove(f"/images/{quote(name, safe='/:@')}", labels, created)
            for name in image.tags or image.digests or (image.id,)
        ]
        # Some engines remove all of an image's digests with the first.
        if all(outcomes) or (any(outcomes) and not image.tags):
            deleted.append(ImageDeletion(deleted=image.id))
            reclaimed += own_sizes.get(_bare(image.id), 0)
    return ApiResponse(ImagePruneReport(deleted or None, reclaimed))


async def _images_without_container(call: ApiCall) -> list[JsonObject]:
    containers = await list_engine_objects(call, "/containers/json", all="1")
    used = {_bare(container.get("ImageID", "")) for container in containers}
    images = await list_engine_objects(call, "/images/json")
    return [image for image in images if _bare(image["Id"]) not in used]


async def _own_sizes(call: ApiCall) -> dict[str, int]:
    """The bytes that each image shares with no other, by its ID.

    Nothing else is read from this answer: Podman's has neither whole names nor digests.
    """
    # Newer versions may leave the list of images out.
    listing = replace(call, version=min(call.version, (1, 51)))
    response = await listing.request_engine("GET", "/system/df")
    images = msgspec.json.decode(response.body, type=DockerImages).images or ()
    return {_bare(image.id): image.own_size for image in images}


def _bare(image_id: str) -> str:
    return image_id.removeprefix("sha256:")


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
