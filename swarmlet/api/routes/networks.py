"""``/networks``: the cluster's overlay networks beside those of the engine.

Managers know the cluster's; an engine knows its own, and has copies of overlays that tasks of its
node are in (:mod:`swarmlet.api.core.network_shapes`). One network is shown once: the cluster's
entry wins, and a worker shows a copy as what it stands for. What is the engine's goes there
unchanged.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.core import filters, json_stream, messages
from swarmlet.api.core import network_shapes as shapes
from swarmlet.api.core.versions import require_supported
from swarmlet.api.handler import UNCONFIRMED, ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes import pruning
from swarmlet.api.routes.network_lookup import EngineNetworks
from swarmlet.control import subnets
from swarmlet.engine.core.versions import ApiFeature
from swarmlet.errors import (
    AlreadyExists,
    EngineUnavailable,
    FailedPrecondition,
    NotAllowed,
    NotASwarmManager,
    NotFound,
)
from swarmlet.model import defaults
from swarmlet.model.networks import NODE_LOCAL, NetworkSpec
from swarmlet.model.objects import Network, Task
from swarmlet.model.problems import NOT_YET, FieldProblem
from swarmlet.model.validate.network import PREDEFINED, network_problems, network_warnings
from swarmlet.model.validate.specs import raise_problems
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import deployments, ingress
from swarmlet.state.commands import DeleteNetwork, PutNetwork
from swarmlet.state.lookup import network_by_name, network_by_prefix
from swarmlet.state.store import StoreView

Json = shapes.Json

#: Seconds that the removal of a network waits for its last tasks to stop, past their grace period:
#: clients remove a stack's services and its networks in one go.
_STOP_MARGIN: Final = 5.0

#: Seconds at most: a grace period may be hours.
_MAX_STOP_WAIT: Final = 60.0

#: Seconds that the news of a container's removal may take.
_REPORT_MARGIN: Final = 3.0


#: The API version that shows how many addresses of a network are in use.
_HAS_STATUS: Final = (1, 52)

#: What engines ignored before: they gave the network addresses of IPv4.
_WITHOUT_IPV4: Final = ApiFeature((1, 48), "a network without IPv4")


class CreateNetworkBody(msgspec.Struct, frozen=True, rename="pascal"):
    """What tells a swarm's network from an engine's own, and what no overlay can have."""

    name: str = ""
    driver: str = ""
    scope: str = ""
    ingress: bool = False

    @property
    def is_swarm_scoped(self) -> bool:
        """Whether it is the cluster's."""
        return self.driver == "overlay" or self.scope == "swarm" or self.ingress


class ConfigSource(msgspec.Struct, frozen=True, rename="pascal"):
    """The network that another takes its settings from."""

    network: str = ""


class NetworkExtras(msgspec.Struct, frozen=True, rename="pascal"):
    """Fields of a request to create a network that no overlay can have."""

    config_from: ConfigSource = ConfigSource()
    enable_ipv4: bool = msgspec.field(default=True, name="EnableIPv4")


# --- reading ------------------------------------------------------------------------------------


async def list_networks(call: ApiCall) -> ApiResponse | None:
    """``GET /networks``."""
    if call.backend.local_state().state == "inactive":
        return None
    criteria = filters.parse_filters(call.query.get("filters", ""), filters.NETWORK_FILTERS)
    view = await _manager_view(call)
    engine = EngineNetworks(call)
    engine_networks: list[Json] = []
    copies: list[Json] = []
    try:
        engine_networks = await engine.list_networks(call.query.get("filters", ""))
        copies = [] if view else await engine.list_overlays()
    except EngineUnavailable as exc:
        if view is None:
            raise
        call.doubts.append(
            f"the local networks of this node's Docker Engine are missing: {exc.message}"
        )
    view = call.backend.view() if view else None
    overlays = (shape and _as_of(call, shape) for shape in _overlays(view, copies, criteria))
    local = (network for network in engine_networks if not shapes.is_local_overlay(network))
    return await streaming.respond_json(call, json_stream.json_array(chain(overlays, local)))


def _overlays(
    view: StoreView | None, copies: list[Json], criteria: filters.Filters
) -> Iterator[Json | None]:
    if view is None:
        yield from (
            n
            for n in map(shapes.local_overlay_to_json, copies)
            if filters.matches_network(n, criteria, in_use=True)
        )
        return
    for network in sorted(view.networks(), key=lambda n: n.spec.name):
        shape = shapes.network_to_json(network)
        yield (
            shape
            if filters.matches_network(shape, criteria, in_use=shapes.is_used(network, view))
            else None
        )


def _as_of(call: ApiCall, shape: Json) -> Json:
    """A network with what the client's version of the API has beyond older ones."""
    return shape | {"EnableIPv4": True} if call.version >= (1, 47) else shape


async def inspect_network(call: ApiCall) -> ApiResponse | None:
    """``GET /networks/{id}``, with ``verbose`` and ``scope``."""
    reference, scope = call.params["id"], call.query.get("scope", "")
    if (
        reference in NODE_LOCAL
        and scope == "swarm"
        and call.backend.local_state().state != "inactive"
    ):
        return ApiResponse(shapes.node_local_to_json(reference))
    network = await resolve_network(call, reference, scope=scope)
    if network is None:
        return None
    if not isinstance(network, Network):
        shape = shapes.local_overlay_to_json(network) | {
            "Containers": shapes.containers_to_json(network)
        }
        shape.pop("Status", None)  # this engine knows only its own part of the addresses
        return ApiResponse(_as_of(call, shape))
    local = await _local_network(call, network)
    view = call.backend.view()
    shape = shapes.network_to_json(network)
    if peers := await run_steps(shapes.peers_to_json(network, view)):
        shape["Peers"] = peers
    if call.version >= _HAS_STATUS:
        shape["Status"] = shapes.ipam_status_to_json(network, view, call.backend.now())
    shape["Containers"] = shapes.containers_to_json(local) if local else None
    if call.checked_flag("verbose"):
        shape["Services"] = shapes.network_services_to_json(network, view)
    return await streaming.respond_json(call, json_stream.json_object(_as_of(call, shape)))


async def _local_network(call: ApiCall, network: Network) -> Json:
    """What this node's engine knows of a network: the containers that are in it."""
    try:
        copy = await EngineNetworks(call).find(network.spec.name)
    except EngineUnavailable:
        return {}
    return copy if copy and shapes.cluster_network_id(copy) == network.id else {}


async def _manager_view(call: ApiCall) -> StoreView | None:
    """The replica, as new as it can be; None on a node that is no manager.

    Without a leader or a fresh replica the engine's own networks can still be changed, so that is
    no error yet: what changes one of the cluster finds out when it proposes that.
    """
    try:
        return await fresh_view(call)
    except UNCONFIRMED:
        return call.backend.view()
    except NotASwarmManager:
        return None


async def resolve_network(
    call: ApiCall, reference: str, *, scope: str = ""
) -> Network | Json | None:
    """What a user means: a network of the cluster, a copy on a worker, or None for the engine's.

    An identifier or a whole name comes before the beginning of an identifier.
    """
    if call.backend.local_state().state == "inactive":
        return None
    view = await _manager_view(call)
    if scope == "local":
        return None
    if view is None:
        return await EngineNetworks(call).find_overlay(reference)
    exact = network_by_name(view, reference)
    if exact is not None:
        return exact
    engine_network = None if scope else await _find_in_engine(call, reference)
    view = call.backend.view()
    if engine_network is not None:
        return view.network(shapes.cluster_network_id(engine_network))
    network = network_by_prefix(view, reference)
    if network is None and scope:
        raise NotFound(f"network {reference} not found")
    return network


async def _find_in_engine(call: ApiCall, reference: str) -> Json | None:
    try:
        return await EngineNetworks(call).find(reference)
    except EngineUnavailable:
        return None  # who asked for a network of the engine's is told that later


# --- create -------------------------------------------------------------------------------------


async def create_network(call: ApiCall) -> ApiResponse | None:
    """``POST /networks/create``; None passes one of the engine's own on to it."""
    request = await call.body(CreateNetworkBody)
    if not request.is_swarm_scoped:
        view = await _manager_view(call)
        if view is not None and view.network_by_name(request.name) is not None:
            raise AlreadyExists(f"network with name {request.name} already exists")
        if not (await call.body(NetworkExtras)).enable_ipv4:
            await require_supported(call.engine, call.version, [_WITHOUT_IPV4])
        return None
    if call.backend.local_state().role is not None:
        _refuse_worker(call)
    call.backend.view()  # a node that is no manager says so before anything else
    if request.name in PREDEFINED:
        raise NotAllowed(f"operation is not permitted on predefined {request.name} network")
    spec = await call.body(NetworkSpec)
    raise_problems(network_problems(spec) + _extra_problems(await call.body(NetworkExtras)))
    view = await fresh_view(call)
    warnings = [*network_warnings(spec), *subnets.overlap_warnings(view, spec)]
    await _require_unused_name(call, spec.name)
    network = Network(id=call.backend.new_id(), spec=replace(spec, driver="overlay", scope="swarm"))
    await call.backend.propose(
        PutNetwork(network=network, avoid=subnets.reserved_subnets(view, spec))
    )
    return ApiResponse({"Id": network.id, "Warning": "; ".join(warnings)}, 201)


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
    """The engine's own names are taken: containers on this node could not tell the two apart."""
    engine_network = await _find_in_engine(call, name)
    if (
        engine_network is not None
        and engine_network["Name"] == name
        and not shapes.is_local_overlay(engine_network)
    ):
        raise AlreadyExists(
            f"network with name {name} already exists",
            advice="a local network of this node's Docker Engine has this name; docker network rm "
            "removes it if no container uses it",
        )


# --- remove -------------------------------------------------------------------------------------


async def remove_network(call: ApiCall) -> ApiResponse | None:
    """``DELETE /networks/{id}``."""
    network = await resolve_network(call, call.params["id"])
    if network is None:
        return None
    if not isinstance(network, Network):
        call.backend.view()  # says that this node is no manager
        return None
    for ident in ingress.removed_together(call.backend.view(), network.id):
        await _wait_stopped(call, ident)
    await call.backend.propose(DeleteNetwork(id=network.id))
    return ApiResponse(status=204)


async def _wait_stopped(call: ApiCall, network_id: str) -> None:
    """Wait while all that uses a network are tasks that have been told to stop.

    A container that was just removed is in it for a moment more, until its node has said so.
    """
    with trio.move_on_after(_REPORT_MARGIN):
        await _wait_while(call, lambda view: _has_containers_only(view, network_id))
    stopping = _stopping_tasks(call.backend.view(), network_id)
    grace = max((_stop_time(task) for task in stopping), default=0)
    with trio.move_on_after(min(grace / SECOND + _STOP_MARGIN, _MAX_STOP_WAIT)):
        await _wait_while(call, lambda view: bool(_stopping_tasks(view, network_id)))


async def _wait_while(call: ApiCall, holds: Callable[[StoreView], bool]) -> None:
    with call.backend.changes() as changed:
        while holds(call.backend.view()):
            await changed()


def _stop_time(task: Task) -> int:
    container = task.spec.container
    return defaults.drain_period(container) + defaults.stop_grace(container)


def _stopping_tasks(view: StoreView, network_id: str) -> list[Task]:
    """The tasks that are still in a network and stop; none when something else uses it too."""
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
            await call.backend.propose(DeleteNetwork(id=network.id))
        except (FailedPrecondition, NotFound):
            continue  # somebody began to use it, or was faster
        removed.append(network.spec.name)
    removed += await pruning.prune_engine_networks(call)
    return ApiResponse({"NetworksDeleted": removed or None})


def _prunable(call: ApiCall, view: StoreView, criteria: filters.Filters) -> list[Network]:
    """Unused networks; never the one of published ports, which nobody would miss before it is."""
    before = filters.parse_until(criteria, call.backend.now())
    of_earlier_versions = deployments.earlier_networks(view)
    return [
        network
        for network in sorted(view.networks(), key=lambda n: n.spec.name)
        if not network.spec.ingress
        and network.id not in of_earlier_versions
        and network.created_at < before
        and not filters.excluded_by_labels(network.spec.labels, criteria)
        and (not shapes.is_used(network, view) or _stopping_tasks(view, network.id))
    ]
