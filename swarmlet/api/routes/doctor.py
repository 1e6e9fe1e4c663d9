"""``/swarmlet/network/…`` and ``/swarmlet/host``: diagnostics that every node answers itself."""

from typing import Any

import msgspec

from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.tunnels import lane_ports
from swarmlet.runtime.clock import SECOND
from swarmlet.state.lookup import find_node

Json = dict[str, Any]


# --- networks -----------------------------------------------------------------------------------


async def get_network_plan(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/network/plan``."""
    network_plan = await call.backend.network_plan()
    return ApiResponse(
        {
            "NodeID": network_plan.node_id,
            "Failure": network_plan.failure,
            "Text": network_plan.text,
            "Plan": network_plan.plan,
        }
    )


async def check_network(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/network/check``: look; ``?node=`` names another one, on a manager."""
    return await _run_check(call, fix=False)


async def repair_network(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/network/check``: have what differs repaired, and look again."""
    return await _run_check(call, fix=True)


async def _run_check(call: ApiCall, *, fix: bool) -> ApiResponse:
    reference, own_id = call.query.get("node", ""), call.backend.local_state().node_id
    node_id = own_id if reference in {"", own_id} else find_node(call.backend.view(), reference).id
    check = await call.backend.check_network("" if node_id == own_id else node_id, fix=fix)
    return ApiResponse(_shape(node_id, check))


def _shape(node_id: str, check: NodeCheck) -> Json:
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


# --- host ---------------------------------------------------------------------------------------
# ``/swarmlet/host``: facts about this machine, for ``swarmlet doctor``.


async def get_host_facts(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/host``, on every node, and before it is one: facts, no verdicts."""
    return ApiResponse(msgspec.to_builtins(await call.backend.host_facts()))
