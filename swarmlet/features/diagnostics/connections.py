"""``/swarmlet/services/ID/connections``: how many clients each task of a service has."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

import structlog
import trio

from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routing import routes
from swarmlet.errors import SwarmletError
from swarmlet.rpc.calls import ConnectionsRequest
from swarmlet.rpc.legacy import CONNECTIONS
from swarmlet.rpc.nodes import for_each_node
from swarmlet.runtime.clock import Seconds
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.lookup import find_service

log = structlog.get_logger(__name__)

#: Timeout in seconds for each node's connection counts. Counting takes milliseconds.
COUNT_TIMEOUT: Final = Seconds(3.0)


async def service_connections(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/services/{id}/connections``: counts by task, and unreachable nodes."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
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


ROUTES: Final = routes(("GET", "/swarmlet/services/{id}/connections", service_connections))
