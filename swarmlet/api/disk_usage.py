"""``GET /system/df``: the engine's, in the form that clients know since API 1.52.

They read sums there, and would show nothing of what an older engine says.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qs

import msgspec

from swarmlet.api.calls import ApiCall, ApiResponse
from swarmlet.errors import InvalidInput

Json = dict[str, Any]

#: The API version that the sums came with.
_SUMS: Final = (1, 52)

_RUN: Final = frozenset({"running", "paused", "restarting"})


class _UsageTotals(NamedTuple):
    """How many of them are in use, the bytes of all, and those that a prune would free."""

    active: int
    size: int
    free: int


async def get_disk_usage(call: ApiCall) -> ApiResponse | None:
    """Add the sums to the answer of an engine that has none."""
    if call.version < _SUMS or (await call.engine.versions()).newest >= _SUMS:
        return None
    query = call.exchange.request.target.partition(b"?")[2].decode("latin-1")
    answer = await call.request_engine("GET", f"/system/df?{query}")
    disk = msgspec.json.decode(answer.body, type=Json)
    kinds = parse_qs(query).get("type", list(_KINDS))
    if unknown := [kind for kind in kinds if kind not in _KINDS]:
        raise InvalidInput(f"unknown object type: {unknown[0]}")
    verbose = call.flag("verbose")
    response: Json = {} if verbose else disk
    for kind in kinds:
        field, name, sums = _KINDS[kind]
        items = disk.get(field) or []
        total = sums(disk, items)
        response[name] = {
            "ActiveCount": total.active,
            "TotalCount": len(items),
            "TotalSize": total.size,
            "Reclaimable": total.free,
            **({"Items": items} if verbose else {}),
        }
    return ApiResponse(response)


def _images(disk: Json, images: list[Json]) -> _UsageTotals:
    unused = [image for image in images if image["Containers"] == 0 and image["SharedSize"] >= 0]
    return _UsageTotals(
        active=sum(image["Containers"] > 0 for image in images),
        size=disk.get("LayersSize") or 0,
        free=sum(image["Size"] - image["SharedSize"] for image in unused),
    )


def _containers(_: Json, containers: list[Json]) -> _UsageTotals:
    sizes = [container.get("SizeRw", 0) for container in containers]
    active_sizes = [
        container.get("SizeRw", 0) for container in containers if container.get("State") in _RUN
    ]
    return _UsageTotals(len(active_sizes), sum(sizes), sum(sizes) - sum(active_sizes))


def _volumes(_: Json, volumes: list[Json]) -> _UsageTotals:
    usages = [volume.get("UsageData") or {"RefCount": 0, "Size": 0} for volume in volumes]
    active_sizes = [max(usage["Size"], 0) for usage in usages if usage["RefCount"] > 0]
    size = sum(max(usage["Size"], 0) for usage in usages)
    return _UsageTotals(len(active_sizes), size, size - sum(active_sizes))


def _cache(_: Json, records: list[Json]) -> _UsageTotals:
    """What others share is counted with them."""
    active_sizes = [
        0 if record["Shared"] else record["Size"] for record in records if record["InUse"]
    ]
    size = sum(record["Size"] for record in records if not record["Shared"])
    return _UsageTotals(len(active_sizes), size, size - sum(active_sizes))


#: The words of a query for each kind: its field before, its field since, and its sums.
_KINDS: Final[dict[str, tuple[str, str, Callable[[Json, list[Json]], _UsageTotals]]]] = {
    "image": ("Images", "ImageUsage", _images),
    "container": ("Containers", "ContainerUsage", _containers),
    "volume": ("Volumes", "VolumeUsage", _volumes),
    "build-cache": ("BuildCache", "BuildCacheUsage", _cache),
}
