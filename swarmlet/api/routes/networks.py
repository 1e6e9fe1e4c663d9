"""``/networks``: the cluster's overlay networks together with the engine's local networks.

An engine has a local copy of each overlay that its node uses. A manager shows the cluster's network
instead of the copy; a worker shows the copy as an overlay.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.access import policy
from swarmlet.api.core import filters, json_stream, messages
from swarmlet.api.core import network_shapes as shapes
from swarmlet.api.core.versions import require_supported
from swarmlet.api.handler import UNCONFIRMED, ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes import pruning
from swarmlet.api.routes.network_lookup import EngineNetworks, find_in_engine, unknown_network
from swarmlet.control import subnets
from swarmlet.control.access import denials
from swarmlet.engine.core.versions import ApiFeature
from swarmlet.errors import (
    About,
    AlreadyExists,
    EngineUnavailable,
    FailedPrecondition,
    NotAllowed,
    NotASwarmManager,
    NotFound,
)
from swarmlet.model import defaults
from swarmlet.model.api.docker.networks import ConfigSource, CreatedNetwork, PrunedNetworks
from swarmlet.model.compose_projects import PROJECT_LABEL
from swarmlet.model.field_errors import NOT_YET, FieldProblem, raise_problems
from swarmlet.model.ids import is_service_name
from swarmlet.model.json_types import JsonObject
from swarmlet.model.networks import NODE_LOCAL, NetworkSpec
from swarmlet.model.objects import Network, Task
from swarmlet.model.validate.network import PREDEFINED, network_problems, network_warnings
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import commands, lookup
from swarmlet.state import ingress as ingress_state
from swarmlet.state.stacks import deployments
from swarmlet.state.store import StoreView

# Seconds beyond their grace period that a network's removal waits for its last tasks to stop:
# clients remove a stack's services and its networks in one go.
_STOP_MARGIN: Final = 5.0

# The longest such wait in seconds: a grace period may be hours.
_MAX_STOP_WAIT: Final = 60.0

# Seconds to wait for a node to report a container's removal.
_REPORT_MARGIN: Final = 3.0


#: The API version that shows whether a network has IPv4 addresses.
_HAS_ENABLE_IPV4: Final = (1, 47)

#: The API version that shows how many addresses of a network are in use.
_HAS_STATUS: Final = (1, 52)

# Older engines ignore this option and assign IPv4 addresses anyway.
_WITHOUT_IPV4: Final = ApiFeature((1, 48), "a network without IPv4")


class CreateNetworkBody(msgspec.Struct, frozen=True, rename="pascal"):
    """The fields of a create request that distinguish a cluster network from a local one."""

    name: str = ""
    driver: str = ""
    scope: str = ""
    ingress: bool = False
    options: dict[str, str] | None = None
    enable_ipv6: bool | None = msgspec.field(default=None, name="EnableIPv6")

    @property
    def is_plain_bridge(self) -> bool:
        has_settings = self.options or self.enable_ipv6
        is_bridge = self.driver in {"", "bridge"} and not (self.scope or self.ingress)
        # The engine also takes names, such as those with dots, that the cluster refuses.
        return is_bridge and not has_settings and is_service_name(self.name)

    @property
    def is_swarm_scoped(self) -> bool:
        return self.driver == "overlay" or self.scope == "swarm" or self.ingress


class NetworkExtras(msgspec.Struct, frozen=True, rename="pascal"):
    """The fields of a create request that overlay networks do not support."""

    config_from: ConfigSource = ConfigSource()
    enable_ipv4: bool = msgspec.field(default=True, name="EnableIPv4")


async def list_networks(call: ApiCall) -> ApiResponse | None:
    """``GET /networks``: list overlay networks and the engine's local networks."""
    if call.backend.local_state().state == "inactive":
        return None
    criteria = filters.parse_filters(call.query.get("filters", ""), filters.NETWORK_FILTERS)
    view = await _manager_view(call)
    engine = EngineNetworks(call)
    engine_networks: list[JsonObject] = []
    copies: list[JsonObject] = []
    try:
        engine_networks = await _local_networks(engine, criteria)
        copies = [] if view else await engine.list_overlays()
    except EngineUnavailable as exc:
        if view is None:
            raise
        reason = f"the local networks of this node's Docker Engine are missing: {exc.message}"
        call.stale_reasons.append(EngineUnavailable(reason))
    view = call.backend.view() if view else None
    overlays = (shape and _for_version(call, shape) for shape in _overlays(view, copies, criteria))
    visible = engine_networks if call.caller.sees_all_stacks else ()
    local = (network for network in visible if not shapes.is_local_overlay(network))
    return await streaming.respond_json(call, json_stream.json_array(chain(overlays, local)))


async def _local_networks(engine: EngineNetworks, criteria: filters.Filters) -> list[JsonObject]:
    """The engine's own networks that match the filters.

    Scope and type are compared here, because Podman refuses these filters.
    """
    others = {key: values for key, values in criteria.items() if key not in {"scope", "type"}}
    listed = await engine.list_networks(msgspec.json.encode(others).decode() if others else "")
    return [network for network in listed if filters.matches_scope_and_type(network, criteria)]


def _overlays(
    view: StoreView | None, copies: list[JsonObject], criteria: filters.Filters
) -> Iterator[JsonObject | None]:
    if view is None:
        yield from (
            n
            for n in map(shapes.local_overlay_to_json, copies)
            if filters.matches_network(n, criteria, in_use=True)
        )
        return
    for network in sorted(view.networks(), key=lambda n: n.spec.name):
        # The filters read JSON, because they also apply to the networks of the engine.
        shape = msgspec.to_builtins(shapes.api_network(network))
        in_use = shapes.is_used(network, view)
        yield shape if filters.matches_network(shape, criteria, in_use=in_use) else None


def _for_version(call: ApiCall, shape: JsonObject) -> JsonObject:
    """A network's JSON with the fields that the client's API version adds."""
    return shape | {"EnableIPv4": True} if call.version >= _HAS_ENABLE_IPV4 else shape


async def inspect_network(call: ApiCall) -> ApiResponse | None:
    """``GET /networks/{id}``, with ``verbose`` and ``scope``."""
    reference, scope = call.params["id"], call.query.get("scope", "")
    is_node_local = reference in NODE_LOCAL and scope == "swarm"
    if is_node_local and call.backend.local_state().state != "inactive":
        return ApiResponse(shapes.predefined_network(reference))
    network = await _resolve_for_caller(call, reference, scope=scope)
    if network is None:
        return None if call.caller.is_admin else await _inspect_local_network(call, reference)
    if not isinstance(network, Network):
        shape = shapes.local_overlay_to_json(network)
        shape["Containers"] = _containers(call, network)
        shape.pop("Status", None)  # an engine has only its own node's addresses
        return ApiResponse(_for_version(call, shape))
    local = await _local_network(call, network)
    view = call.backend.view()
    peers = await run_steps(shapes.peers(network, view))
    has_status = call.version >= _HAS_STATUS
    shown = replace(
        shapes.api_network(network),
        peers=tuple(peers) or None,
        status=shapes.address_usage(network, view, call.backend.now()) if has_status else None,
        containers=_containers(call, local) if local else None,
        enable_ipv4=True if call.version >= _HAS_ENABLE_IPV4 else None,
    )
    is_verbose = call.checked_flag("verbose")
    services = shapes.network_services_to_json(network, view) if is_verbose else None
    return await streaming.respond_json(call, json_stream.json_struct(shown, services=services))


async def _inspect_local_network(call: ApiCall, reference: str) -> ApiResponse:
    """An engine's own network for a viewer of all stacks, without its containers."""
    network = await EngineNetworks(call).find(reference)
    if network is None:
        raise NotFound(f"network {reference} not found", about=About("network", (reference,)))
    return ApiResponse(network | {"Containers": {}})


def _containers(call: ApiCall, copy: JsonObject) -> JsonObject:
    """The containers in an engine's copy of an overlay network that the caller sees."""
    if not call.caller.sees_all_stacks:
        view, members = call.backend.view(), (copy["Containers"] or {}).items()
        copy = copy | {"Containers": {i: c for i, c in members if view.task_by_container(i)}}
    return shapes.containers_to_json(copy)


async def _local_network(call: ApiCall, network: Network) -> JsonObject:
    """The engine's local copy of a cluster network, which lists its containers; {} if none."""
    copy = await find_in_engine(call, network.spec.name)
    return copy if copy and shapes.cluster_network_id(copy) == network.id else {}


async def _manager_view(call: ApiCall) -> StoreView | None:
    """The freshest available state; None on a node that is no manager.

    A missing quorum is no error here, since local networks can still be changed without one.
    """
    try:
        return await fresh_view(call)
    except UNCONFIRMED:
        return call.backend.view()
    except NotASwarmManager:
        return None


async def _resolve_for_caller(
    call: ApiCall, reference: str, *, scope: str = ""
) -> Network | JsonObject | None:
    """Like :func:`resolve_network`; a caller with stacks reaches no network of the engine."""
    if call.caller.sees_all_stacks:
        return await resolve_network(call, reference, scope=scope)
    if network := lookup.find_network(await fresh_view(call), reference):
        return network
    raise unknown_network(call, reference)


async def resolve_network(
    call: ApiCall, reference: str, *, scope: str = ""
) -> Network | JsonObject | None:
    """Find a cluster network (on a worker, its local copy); None for the engine's own network.

    An exact ID or name takes precedence over an ID prefix.
    """
    if call.backend.local_state().state == "inactive":
        return None
    view = await _manager_view(call)
    if scope == "local":
        return None
    if view is None:
        return await EngineNetworks(call).find_overlay(reference)
    exact = lookup.network_by_name(view, reference)
    if exact is not None:
        return exact
    engine_network = None if scope else await find_in_engine(call, reference)
    view = call.backend.view()
    if engine_network is not None:
        return view.network(shapes.cluster_network_id(engine_network))
    network = lookup.network_by_prefix(view, reference)
    if network is None and scope:
        raise NotFound(f"network {reference} not found", about=About("network", (reference,)))
    return network


async def create_network(call: ApiCall) -> ApiResponse | None:
    """``POST /networks/create``: create an overlay network, or pass the request to the engine."""
    request = await call.body(CreateNetworkBody)
    # A script's network is for the external: of its Compose files, which no local one can serve.
    is_for_services = call.exchange.is_from_script and request.is_plain_bridge
    if not (request.is_swarm_scoped or is_for_services):
        if not call.caller.is_admin:
            reason = "a network that is no overlay belongs to one host"
            policy.refuse(call, "create this network", [denials.Denial("Driver", reason)])
        view = await _manager_view(call)
        if view is not None and view.network_by_name(request.name) is not None:
            raise AlreadyExists(f"network with name {request.name} already exists")
        if not (await call.body(NetworkExtras)).enable_ipv4:
            await require_supported(call.engine, call.version, [_WITHOUT_IPV4])
        return None
    if call.backend.local_state().role is not None:
        _refuse_worker(call)
    call.backend.view()  # fail first if this node is no manager
    if request.name in PREDEFINED:
        raise NotAllowed(f"operation is not permitted on predefined {request.name} network")
    spec = await call.body(NetworkSpec)
    if is_for_services:
        spec = replace(spec, driver="overlay", attachable=True)
    raise_problems(network_problems(spec) + _extra_problems(await call.body(NetworkExtras)))
    await policy.admit_object(call, spec)
    view = await fresh_view(call)
    warnings = [*network_warnings(spec), *subnets.overlap_warnings(view, spec)]
    await _require_unused_name(call, spec.name)
    network = Network(id=call.backend.new_id(), spec=replace(spec, driver="overlay", scope="swarm"))
    await call.backend.propose(
        commands.PutNetwork(
            network=network, avoid=subnets.reserved_subnets(call.unfiltered.view(), spec)
        )
    )
    return ApiResponse(CreatedNetwork(id=network.id, warning="; ".join(warnings)), 201)


def _refuse_worker(call: ApiCall) -> None:
    try:
        call.backend.view()
    except NotASwarmManager as exc:
        raise NotAllowed(messages.OVERLAY_ON_WORKER) from exc


def _extra_problems(extras: NetworkExtras) -> list[FieldProblem]:
    problems = []
    if extras.config_from.network:
        problems.append(FieldProblem("ConfigFrom", f"config-only networks are {NOT_YET}"))
    if not extras.enable_ipv4:
        problems.append(FieldProblem("EnableIPv4", "overlay networks always have IPv4 addresses"))
    return problems


async def _require_unused_name(call: ApiCall, name: str) -> None:
    """Refuse the name of a local network: containers on this node could not tell the two apart.

    A stack may replace a Compose project, whose networks stay for the way back. An import asks for
    the same with ``besideLocal``, for the project's external networks.
    """
    local = await find_in_engine(call, name)
    if local is None or local["Name"] != name or shapes.is_local_overlay(local):
        return
    if PROJECT_LABEL not in (local.get("Labels") or {}) and not call.flag("besideLocal"):
        raise AlreadyExists(
            f"network with name {name} already exists",
            advice="a local network of this node's Docker Engine has this name; docker network rm "
            "removes it if no container uses it",
        )


async def remove_network(call: ApiCall) -> ApiResponse | None:
    """``DELETE /networks/{id}``: remove an overlay network, or pass the request to the engine."""
    network = await _resolve_for_caller(call, call.params["id"])
    if network is None:
        return None
    if not isinstance(network, Network):
        call.backend.view()  # raises NotASwarmManager
        return None
    for ident in ingress_state.removed_together(call.backend.view(), network.id):
        await _wait_stopped(call, ident)
    await call.backend.propose(commands.DeleteNetwork(id=network.id))
    return ApiResponse(status=204)


async def _wait_stopped(call: ApiCall, network_id: str) -> None:
    """Wait, with a timeout, for stopping tasks and just-removed containers to leave a network."""
    with trio.move_on_after(_REPORT_MARGIN):
        await _wait_while(call, lambda view: _has_containers_only(view, network_id))
    stopping = _stopping_tasks(call.backend.view(), network_id)
    grace = max((_stop_time(task) for task in stopping), default=0)
    with trio.move_on_after(min(grace / SECOND + _STOP_MARGIN, _MAX_STOP_WAIT)):
        await _wait_while(call, lambda view: bool(_stopping_tasks(view, network_id)))


async def _wait_while(call: ApiCall, condition: Callable[[StoreView], bool]) -> None:
    with call.backend.changes() as changed:
        while condition(call.backend.view()):
            await changed()


def _stop_time(task: Task) -> int:
    container = task.spec.container
    return defaults.drain_period(container) + defaults.stop_grace(container)


def _stopping_tasks(view: StoreView, network_id: str) -> list[Task]:
    """The stopping tasks in a network; empty if anything else uses the network too."""
    if any(view.services_in(network_id)):
        return []
    owners = view.address_holders(network_id)
    tasks = [task for owner in owners if (task := view.task(owner)) is not None]
    stop = all(not task.is_active or view.service(task.service_id) is None for task in tasks)
    return tasks if stop and len(tasks) == len(owners) else []


def _has_containers_only(view: StoreView, network_id: str) -> bool:
    owners = view.address_holders(network_id)
    return bool(owners) and all(view.container(owner) is not None for owner in owners)


async def prune_networks(call: ApiCall) -> ApiResponse | None:
    """``POST /networks/prune``: the engine's unused networks, and on a manager the cluster's."""
    if call.backend.local_state().state == "inactive":
        return None
    criteria = filters.parse_filters(call.query.get("filters", ""), filters.PRUNE_FILTERS)
    view = await _manager_view(call)
    removed: list[str] = []
    for network in _prunable(call, view, criteria) if view else []:
        await _wait_stopped(call, network.id)
        try:
            await call.backend.propose(commands.DeleteNetwork(id=network.id))
        except (FailedPrecondition, NotFound):
            continue  # it came into use, or was removed, meanwhile
        removed.append(network.spec.name)
    removed += await pruning.prune_engine_networks(call)
    return ApiResponse(PrunedNetworks(networks_deleted=tuple(removed) or None))


def _prunable(call: ApiCall, view: StoreView, criteria: filters.Filters) -> list[Network]:
    """The unused networks that match the prune filters; never an ingress network."""
    before = filters.parse_until(criteria, call.backend.now())
    kept_for_rollback = deployments.earlier_networks(view)
    return [
        network
        for network in sorted(view.networks(), key=lambda n: n.spec.name)
        if not network.spec.ingress
        and network.id not in kept_for_rollback
        and network.created_at < before
        and not filters.excluded_by_labels(network.spec.labels, criteria)
        and (not shapes.is_used(network, view) or _stopping_tasks(view, network.id))
    ]
