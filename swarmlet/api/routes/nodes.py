"""``/nodes``: lists, inspects, updates and removes nodes."""

from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.backend import ManagerHealth
from swarmlet.api.core import filters, json_stream, shapes
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, require_unedited, warning_headers
from swarmlet.api.routes import failovers
from swarmlet.control.connectivity import Gaps, find_gaps
from swarmlet.errors import FailedPrecondition, InvalidInput, SwarmletError
from swarmlet.model.api.docker.nodes import ApiConnectivity, ApiNode, ApiNodeSpec, UnreachedNode
from swarmlet.model.api_routes import Nothing
from swarmlet.model.field_errors import raise_problems
from swarmlet.model.objects import Node
from swarmlet.model.specs import Availability, NodeSpec, Role
from swarmlet.model.validate.specs import node_problems
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.pacing import run_step
from swarmlet.state.lookup import find_node, node_name
from swarmlet.state.store import StoreView


def _api_node(view: StoreView, node: Node, health: dict[str, ManagerHealth], gaps: Gaps) -> ApiNode:
    """A node, with its connectivity if it is behind NAT or cannot reach other nodes."""
    shown = shapes.api_node(node, view.cluster, health)
    reasons = gaps.get(node.id, {})
    others = filter(None, map(view.node, reasons))
    unreached = tuple(UnreachedNode(other.hostname, reasons[other.id]) for other in others)
    if unreached or node.behind_nat:
        return replace(shown, connectivity=ApiConnectivity(node.behind_nat, unreached))
    return shown


async def list_nodes(call: ApiCall) -> ApiResponse:
    """``GET /nodes``."""
    criteria = filters.parse_filters(call.query.get("filters", ""), filters.NODE_FILTERS)
    view, health = await fresh_view(call), call.backend.manager_health()
    nodes = json_stream.sort_incrementally(
        await run_step(lambda: filters.filter_nodes(view, criteria))
    )
    gaps = find_gaps(view)
    entries = (node and _api_node(view, node, health, gaps) for node in nodes)
    return await streaming.respond_json(call, json_stream.json_array(entries))


async def inspect_node(call: ApiCall) -> ApiResponse:
    """``GET /nodes/{id}``."""
    node = find_node(view := await fresh_view(call), call.params["id"])
    return ApiResponse(_api_node(view, node, call.backend.manager_health(), find_gaps(view)))


async def update_node(call: ApiCall) -> ApiResponse:
    """``POST /nodes/{id}/update``: change a node's name, labels, role or availability."""
    call.backend.view()  # fail first if this node is no manager
    version = call.object_version()
    spec = _spec_of(await call.body(ApiNodeSpec))
    raise_problems(node_problems(spec))
    return await retry_on_conflict(lambda: _write(call, version, spec))


async def _write(call: ApiCall, version: int, spec: NodeSpec) -> ApiResponse:
    """Commit a node's new spec and wait for its role.

    Raises OutOfSequence on a concurrent write.
    """
    view = await fresh_view(call)
    node = find_node(view, call.params["id"])
    require_unedited(view, node, version)
    after = failovers.preview(call)
    after.change_node(replace(node, spec=spec))
    lost = failovers.warnings(call, after)
    if spec != node.spec:
        await call.backend.update_node(node.id, node.version, spec)
    # An unchanged spec waits too, so that repeating a command shows whether the change is complete.
    if spec.role is not node.spec.role or spec == node.spec:
        await call.backend.wait_role(node.id, spec.role)
    return ApiResponse(headers=warning_headers(lost))


def _spec_of(requested: ApiNodeSpec) -> NodeSpec:
    try:
        role = Role(requested.role.lower())
    except ValueError:
        raise InvalidInput(f'invalid Role: "{requested.role}"') from None
    try:
        availability = Availability(requested.availability.lower())
    except ValueError:
        raise InvalidInput(f'invalid Availability: "{requested.availability}"') from None
    return NodeSpec(
        name=requested.name, labels=requested.labels, role=role, availability=availability
    )


async def transfer_leadership(call: ApiCall, _: Nothing) -> Nothing:
    """Make a manager the leader."""
    node = find_node(view := await fresh_view(call), call.params["id"])
    name = node_name(view, node.id)
    if node.role is not Role.MANAGER:
        raise FailedPrecondition(
            f"node {name} is not a manager", advice=f"swarmlet node promote {name}"
        )
    try:
        await call.backend.transfer_leadership(node.id)
    except SwarmletError as exc:
        exc.message = exc.message.replace(node.id, name)  # Raft knows only IDs
        raise
    return Nothing()


async def remove_node(call: ApiCall) -> ApiResponse:
    """``DELETE /nodes/{id}``."""
    node = find_node(await fresh_view(call), call.params["id"])
    after = failovers.preview(call)
    after.remove_node(node.id)
    lost = failovers.warnings(call, after)
    await retry_on_conflict(lambda: call.backend.remove_node(node.id, force=call.flag("force")))
    return ApiResponse(headers=warning_headers(lost))
