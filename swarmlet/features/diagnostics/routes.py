"""``/swarmlet/network/…``: network diagnostics, served by workers too."""

from typing import Any, Final

from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.api.routing import routes
from swarmlet.features.diagnostics.node import NetworkChecker
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.tunnels import lane_ports
from swarmlet.runtime.clock import SECOND
from swarmlet.state.lookup import find_node

Json = dict[str, Any]


async def get_network_plan(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/network/plan``."""
    text, plan, failure = await call.backend.part(NetworkChecker).plan()
    node_id = call.backend.local_state().node_id
    return ApiResponse({"NodeID": node_id, "Failure": failure, "Text": text, "Plan": plan})


async def check_network(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/network/check``. On a manager, ``?node=`` selects another node."""
    return await _run_check(call, fix=False)


async def repair_network(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/network/check``: repair differences from the plan, then check again."""
    return await _run_check(call, fix=True)


async def _run_check(call: ApiCall, *, fix: bool) -> ApiResponse:
    reference, own_id = call.query.get("node", ""), call.backend.local_state().node_id
    node_id = own_id if reference in {"", own_id} else find_node(call.backend.view(), reference).id
    check = await call.backend.part(NetworkChecker).check(node_id, fix=fix)
    return ApiResponse(_check_to_json(node_id, check))


def _check_to_json(node_id: str, check: NodeCheck) -> Json:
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
            }
            for peer in check.peers
        ],
    }


ROUTES: Final = routes(
    ("GET", "/swarmlet/network/plan", get_network_plan),
    ("GET", "/swarmlet/network/check", check_network),
    ("POST", "/swarmlet/network/check", repair_network),
)
