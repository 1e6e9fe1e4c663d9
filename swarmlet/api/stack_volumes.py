"""``DELETE /swarmlet/stacks/{name}/volumes``: the data that a stack leaves on all nodes.

The Engine API knows the volumes of one engine only. Those of stacks carry their label
(``com.docker.stack.namespace``).
"""

from typing import Final
from urllib.parse import quote, urlencode

import msgspec
import trio

from swarmlet.api.calls import ApiCall, ApiResponse
from swarmlet.api.freshness import fresh_view
from swarmlet.clock import Seconds
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import is_service_name
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Node, NodeState

#: For an engine to list or to remove: disks are slow, engines that hang are not waited for.
_WITHIN: Final = Seconds(30.0)

#: Nodes that are asked at once.
_CONCURRENCY: Final = 32


class _Volume(msgspec.Struct, rename="pascal"):
    name: str


class _Volumes(msgspec.Struct, rename="pascal"):
    volumes: list[_Volume] | None = None


class VolumeRemoval(msgspec.Struct, rename="pascal"):
    """A volume of a node; ``error`` says why it is still there. Without a name: the node's own."""

    node: str
    name: str
    error: str = ""


async def remove_stack_volumes(call: ApiCall) -> ApiResponse:
    """Remove them; what is in use, or on a node that does not answer, is told with the reason."""
    stack = call.params["name"]
    view = await fresh_view(call)
    outcomes: list[VolumeRemoval] = []
    limit = trio.CapacityLimiter(_CONCURRENCY)

    async def clear(node: Node) -> None:
        async with limit:
            outcomes.extend(await _remove_on_node(call, node, stack))

    async with trio.open_nursery() as nursery:
        for node in view.nodes() if is_service_name(stack) else ():
            nursery.start_soon(clear, node)
    return ApiResponse(
        sorted(
            msgspec.to_builtins(outcomes), key=lambda outcome: (outcome["Node"], outcome["Name"])
        )
    )


async def _remove_on_node(call: ApiCall, node: Node, stack: str) -> list[VolumeRemoval]:
    name = node.description.hostname if node.description else node.id
    if node.status.state is not NodeState.READY:
        return [VolumeRemoval(name, "", f"the node is {node.status.state.value}")]
    query = urlencode({"filters": msgspec.json.encode({"label": [f"{STACK_LABEL}={stack}"]})})
    try:
        engine = call.engine
        if node.id != call.backend.local_state().node_id:
            engine = await call.backend.engine_of(node.id)
        answer = await engine.request("GET", f"/volumes?{query}", seconds=_WITHIN)
    except SwarmletError as exc:
        return [VolumeRemoval(name, "", exc.message)]
    outcomes = []
    for volume in msgspec.json.decode(answer.body, type=_Volumes).volumes or ():
        try:
            await engine.request(
                "DELETE", f"/volumes/{quote(volume.name, safe='')}", seconds=_WITHIN
            )
        except SwarmletError as exc:
            outcomes.append(VolumeRemoval(name, volume.name, exc.message))
        else:
            outcomes.append(VolumeRemoval(name, volume.name))
    return outcomes
