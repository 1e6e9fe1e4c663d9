"""``/volumes``: the engine's, but for what it would misunderstand.

Clients speak a newer API than some engines. What an older one does not know it ignores: it would
make an ordinary volume of a cluster volume, and prune volumes that have names.
"""

import re
from typing import Any, Final, NoReturn
from urllib.parse import quote

import msgspec

from swarmlet.api.calls import ApiCall, ApiResponse
from swarmlet.api.pruning import Pruner
from swarmlet.errors import NotSupported

#: From this API version on a prune spares volumes that have names, unless all are asked for.
_SPARES_NAMED: Final = (1, 42)

_FILTERS: Final = frozenset({"label", "label!", "all"})

#: What engines call a volume that nobody named.
_ANONYMOUS: Final = re.compile("[0-9a-f]{64}")


class _CreateVolumeBody(msgspec.Struct, rename="pascal"):
    cluster_volume_spec: Any = None


class _Usage(msgspec.Struct, rename="pascal"):
    size: int = 0
    ref_count: int = 0


class _Volume(msgspec.Struct, rename="pascal"):
    name: str
    labels: dict[str, str] | None = None
    usage_data: _Usage | None = None


class _Disk(msgspec.Struct, rename="pascal"):
    volumes: list[_Volume] | None = None


async def create_volume(call: ApiCall) -> ApiResponse | None:
    """``POST /volumes/create``."""
    if (await call.body(_CreateVolumeBody)).cluster_volume_spec is not None:
        _refuse()
    return None


async def update_volume(call: ApiCall) -> ApiResponse:
    """``PUT /volumes/{name}``: only cluster volumes can be changed."""
    del call
    _refuse()


def _refuse() -> NoReturn:
    raise NotSupported(
        "cluster volumes (CSI) are not supported by swarmlet",
        advice="create a volume with a driver on each node, or mount one with the options of its "
        "driver",
    )


async def prune_volumes(call: ApiCall) -> ApiResponse | None:
    """``POST /volumes/prune``: the engine's, if it means the same by it as the client."""
    newest = (await call.engine.versions()).newest
    if call.version < _SPARES_NAMED or newest >= _SPARES_NAMED:
        return None
    pruning = Pruner(call, _FILTERS)
    include_named = set(pruning.filters.get("all", ())) & {"1", "true"}
    answer = await call.request_engine("GET", "/system/df")
    disk = msgspec.json.decode(answer.body, type=_Disk)
    removed = [
        volume
        for volume in disk.volumes or ()
        if (include_named or _ANONYMOUS.fullmatch(volume.name))
        and volume.usage_data is not None
        and volume.usage_data.ref_count == 0
        and await pruning.try_remove(f"/volumes/{quote(volume.name, safe='')}", volume.labels)
    ]
    reclaimed = sum(max(volume.usage_data.size, 0) for volume in removed if volume.usage_data)
    return ApiResponse(
        {"VolumesDeleted": [volume.name for volume in removed], "SpaceReclaimed": reclaimed}
    )
