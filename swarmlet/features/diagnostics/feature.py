"""The routes for network checks, which workers serve too, and for the connections of tasks."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

import trio
from msgspec import UNSET

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import routes, typed_route
from swarmlet.errors import SwarmletError
from swarmlet.features.base import Feature
from swarmlet.features.diagnostics.node import NetworkChecker
from swarmlet.model.api.network_checks import (
    CHECK_NETWORK,
    COUNT_CONNECTIONS,
    NETWORK_PLAN,
    REPAIR_NETWORK,
    NetworkCheckQuery,
    NetworkReport,
    PeerReport,
    PlannedNetwork,
    RefusedTraffic,
    ServiceConnections,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.tunnels import lane_ports
from swarmlet.rpc.calls import ConnectionsRequest
from swarmlet.rpc.legacy import CONNECTIONS
from swarmlet.rpc.nodes import for_each_node
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND, Seconds
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import lookup

#: Timeout in seconds for each node's connection counts. Counting takes milliseconds.
COUNT_TIMEOUT: Final = Seconds(3.0)


async def get_network_plan(call: ApiCall, _: Nothing) -> PlannedNetwork:
    """``GET /swarmlet/network/plan``: the links, routes and rules that this node should have."""
    text, plan, failure = await call.backend.part(NetworkChecker).plan()
    node_id = call.backend.local_state().node_id
    return PlannedNetwork(node_id=node_id, failure=failure, text=text, plan=plan)


async def check_network(call: ApiCall, query: NetworkCheckQuery) -> NetworkReport:
    """``GET /swarmlet/network/check``: compare a node's network with its plan (``?node=``)."""
    return await _run_check(call, query.node, fix=False)


async def repair_network(call: ApiCall, query: NetworkCheckQuery) -> NetworkReport:
    """``POST /swarmlet/network/check``: repair differences from the plan, then check again."""
    return await _run_check(call, query.node, fix=True)


async def _run_check(call: ApiCall, reference: str, *, fix: bool) -> NetworkReport:
    own_id = call.backend.local_state().node_id
    node_id = (
        own_id if reference in {"", own_id} else lookup.find_node(call.backend.view(), reference).id
    )
    check = await call.backend.part(NetworkChecker).check(node_id, fix=fix)
    return report_check(node_id, check)


def report_check(node_id: str, check: NodeCheck) -> NetworkReport:
    return NetworkReport(
        node_id=node_id,
        clock_offset=check.offset / SECOND,
        differences=check.differences,
        more_differences=check.more,
        repaired=check.repaired,
        failure=check.failure,
        unmade=check.unmade,
        problems=check.problems,
        resolver=check.resolver,
        refusals=tuple(RefusedTraffic(r.chain, r.traffic.value) for r in check.refusals),
        suspects=check.suspects,
        engine=check.engine,
        unsaved=check.unsaved or UNSET,
        mtu=check.mtu,
        data_path_port=check.data_port,
        control_port=check.control_port,
        encrypted_ports=lane_ports(check.data_port),
        peers=tuple(
            PeerReport(
                node_id=peer.id,
                hostname=peer.hostname,
                addr=peer.addr,
                control=peer.control.value,
                overlay=peer.overlay.value,
                encrypted=peer.encrypted.value,
                heard=peer.heard.value,
                tunnelled=peer.tunnelled,
                obstacle=peer.obstacle,
                obstacle_kind=peer.obstacle_kind,
            )
            for peer in check.peers
        ),
    )


async def service_connections(call: ApiCall, _: Nothing) -> ServiceConnections:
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
    return ServiceConnections(counts, tuple(sorted(unreachable)), tuple(canaries))


ROUTES: Final = routes(
    typed_route(NETWORK_PLAN, get_network_plan),
    typed_route(CHECK_NETWORK, check_network),
    typed_route(REPAIR_NETWORK, repair_network),
    typed_route(COUNT_CONNECTIONS, service_connections),
)

DIAGNOSTICS: Final = Feature(routes=ROUTES, parts=(NetworkChecker,))
