"""What ``docker volume`` says of the cluster's volumes whose data is on another node.

Scripts skip the backup of a volume that they do not find, so such a volume must not seem absent.
"""

from contextlib import suppress
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from swarmlet.api.core import filters
from swarmlet.api.core.compose_containers import name_filter
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.local_user import local_client
from swarmlet.errors import Concealed, Unavailable
from swarmlet.features.volumes.locator import locate
from swarmlet.features.volumes.routes.cluster_volumes import survey_volumes
from swarmlet.model.api.docker.storage import DockerVolume
from swarmlet.model.compose_projects import PROJECT_LABEL
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.requests import ASIDE_LABEL


async def other_node_of(call: ApiCall, name: str) -> str:
    """The other node that has the data of the volume with this name; "" to use this node's."""
    with suppress(Unavailable):
        found = await locate(call, name)
        # Each node has an unmanaged volume of its own, which admins create and remove one by one.
        if found and (found.is_managed or call.exchange.is_from_script):
            return found.elsewhere
    return ""


def describe(name: str, stack: str = "") -> DockerVolume:
    labels = {PROJECT_LABEL: stack, "com.docker.compose.volume": name.removeprefix(f"{stack}_")}
    return DockerVolume(
        name=name,
        driver="local",
        scope="local",
        labels={STACK_LABEL: stack, **labels} if stack else {},
        # Nothing can be read or created below this path, so a backup by the path fails.
        mountpoint=f"/dev/null/on-another-machine/{name}",
    )


async def inspect_volume(call: ApiCall) -> ApiResponse | None:
    """``GET /volumes/{name}``."""
    if not call.caller.is_admin:
        # ``docker inspect`` tries the next kind of object only after a 404.
        raise Concealed("only an admin sees the volumes of a node's engine")
    name = call.params["name"]
    if node := await other_node_of(call, name):
        return ApiResponse(replace(describe(name), status={"Node": node}))
    if call.exchange.is_from_script and not local_client(call.exchange.connection):
        # On a laptop, the node's path would lead to a volume of the laptop's own engine.
        answer = await call.request_engine("GET", f"/volumes/{quote(name, safe='')}")
        unreachable = {"Mountpoint": describe(name).mountpoint}
        return ApiResponse(msgspec.json.decode(answer.body) | unreachable)
    return None


async def list_volumes(call: ApiCall) -> ApiResponse | None:
    """``GET /volumes``: for a script, also the cluster's volumes on other nodes."""
    if not call.exchange.is_from_script:
        return None
    criteria = filters.parse_filters(call.query.get("filters", ""))
    if filters.parse_flag(criteria, "dangling") or "local" not in criteria.get("driver", ["local"]):
        return None
    has_name = name_filter(criteria)
    groups = (await fresh_view(call)).volumes.ordered()
    stacks = {name: "" for group in groups if group.has_data for name in group.names}
    for volumes in (await survey_volumes(call)).listings.values():
        for volume in volumes:
            if STACK_LABEL in volume.labels and ASIDE_LABEL not in volume.labels:
                stacks[volume.name] = volume.labels[STACK_LABEL]
    answer = await call.request_engine("GET", f"/volumes?{urlencode(call.query)}")
    listed = {entry["Name"]: entry for entry in msgspec.json.decode(answer.body)["Volumes"] or ()}
    for name, stack in stacks.items():
        entry = describe(name, stack)
        if has_name(name) and filters.matches_engine_labels(criteria, entry.labels or {}):
            listed[name] = entry
    return ApiResponse({"Volumes": [v for name, v in listed.items() if not is_anchor(name)]})
