"""The routes for network checks, which workers serve too, and for the connections of tasks."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

import structlog
import trio

from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routing import ADMIN, VIEW, routes
from swarmlet.errors import SwarmletError
from swarmlet.features.base import Feature
from swarmlet.features.diagnostics.node import NetworkChecker
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.json_types import Json
from swarmlet.model.tunnels import lane_ports
from swarmlet.rpc.calls import ConnectionsRequest
from swarmlet.rpc.legacy import CONNECTIONS
from swarmlet.rpc.nodes import for_each_node
from swarmlet.runtime.clock import SECOND, Seconds
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import lookup

log = structlog.get_logger(__name__)

#: Timeout in seconds for each node's connection counts. Counting takes milliseconds.
COUNT_TIMEOUT: Final = Seconds(3.0)


async def get_network_plan(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/network/plan``: the links, routes and rules that this node should have."""
    text, plan, failure = await call.backend.part(NetworkChecker).plan()
    node_id = call.backend.local_state().node_id
    return ApiResponse({"NodeID": node_id, "Failure": failure, "Text": text, "Plan": plan})


async def check_network(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/network/check``: compare a node's network with its plan (``?node=``)."""
    return await _run_check(call, fix=False)


async def repair_network(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/network/check``: repair differences from the plan, then check again."""
    return await _run_check(call, fix=True)


async def _run_check(call: ApiCall, *, fix: bool) -> ApiResponse:
    reference, own_id = call.query.get("node", ""), call.backend.local_state().node_id
    node_id = (
        own_id if reference in {"", own_id} else lookup.find_node(call.backend.view(), reference).id
    )
    check = await call.backend.part(NetworkChecker).check(node_id, fix=fix)
    return ApiResponse(check_to_json(node_id, check))


def check_to_json(node_id: str, check: NodeCheck) -> Json:
    return {
        "NodeID": node_id,
        "ClockOffset": check.offset / SECOND,
        "Differences": check.differences,
        "MoreDifferences": check.more,
        "Repaired": check.repaired,
        "Failure": check.failure,
        "Unmade": check.unmade,
        "Problems": check.problems,
        "Resolver": check.resolver,
        "Refusals": [{"Chain": r.chain, "Traffic": r.traffic.value} for r in check.refusals],
        "Suspects": check.suspects,
        "Engine": check.engine,
        **({"Unsaved": check.unsaved} if check.unsaved else {}),
        "MTU": check.mtu,
        "DataPathPort": check.data_port,
        "ControlPort": check.control_port,
        "EncryptedPorts": lane_ports(check.data_port),
        "Peers": [
            {
                "NodeID": peer.id,
                "Hostname": peer.hostname,
                "Addr": peer.addr,
                "Control": peer.control.value,
                "Overlay": peer.overlay.value,
                "Encrypted": peer.encrypted.value,
                "Heard": peer.heard.value,
                "Tunnelled": peer.tunnelled,
                "Obstacle": peer.obstacle,
                "ObstacleKind": peer.obstacle_kind,
            }
            for peer in check.peers
        ],
    }


async def service_connections(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/services/{id}/connections``: counts by task, and unreachable nodes."""
    view = await fresh_view(call)
    service = lookup.find_service(view, call.params["id"])
    tasks: defaultdict[str, list[str]] = defaultdict(list)
    counts: dict[str, int] = {}
    unreachable: list[str] = []
    canaries: list[str] = []

    def group() -> Iterator[None]:
        for task in list(view.tasks_of_service(service.id)):
            if task.node_id and not task.status.state.ended:
                tasks[task.node_id].append(task.id)
                if service.is_canary(task):
                    canaries.append(task.id)
            yield None

    async def count(node_id: str) -> None:
        request = ConnectionsRequest(tasks=tuple(tasks[node_id]))
        try:
            with trio.fail_after(COUNT_TIMEOUT):
                reply = await call.backend.nodes().call(node_id, CONNECTIONS, request)
                counts.update(reply.tasks)
        except (SwarmletError, trio.TooSlowError) as exc:
            log.info("connections-not-counted", node=node_id, reason=str(exc))
            unreachable.append(node_id)

    await run_steps(group())
    await for_each_node(tasks, count)
    release = {"Canaries": canaries} if canaries else {}
    return ApiResponse({"Connections": counts, "Silent": sorted(unreachable), **release})


ROUTES: Final = routes(
    ("GET", "/swarmlet/network/plan", ADMIN, get_network_plan),
    ("GET", "/swarmlet/network/check", ADMIN, check_network),
    ("POST", "/swarmlet/network/check", ADMIN, repair_network),
    ("GET", "/swarmlet/services/{id}/connections", VIEW, service_connections),
)

DIAGNOSTICS: Final = Feature(routes=ROUTES, parts=(NetworkChecker,))
