"""The routes that swarmlet answers itself. What is not here is the engine's."""

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.api.routes import (
    board,
    clients,
    cluster_volumes,
    connections,
    containers,
    doctor,
    events,
    images,
    jobs,
    logs,
    networks,
    nodes,
    port_conflicts,
    pruning,
    rebalance,
    secrets,
    service_history,
    service_images,
    services,
    stacks,
    swarm,
    system,
    tasks,
    volume_operations,
    volumes,
)

RouteHandler = Callable[[ApiCall], Awaitable[ApiResponse | None]]


class Route(msgspec.Struct, frozen=True):
    """One route. ``from_replica``: its answer is as old as this manager's replica."""

    method: str
    pattern: tuple[str, ...]
    handler: RouteHandler
    from_replica: bool = False

    @property
    def resource(self) -> str:
        """What it is about, in a word."""
        return _resource(self.pattern)


def _resource(pattern: tuple[str, ...]) -> str:
    first, *others = pattern
    return others[0] if first == "swarmlet" else first


#: What managers tell from their replicas.
_REPLICATED: Final = frozenset(
    {"swarm", "nodes", "services", "tasks", "networks", "secrets", "configs", "info", "backup"}
)


def _route(method: str, pattern: str, handler: RouteHandler) -> Route:
    segments = tuple(pattern.split("/")[1:])
    return Route(method, segments, handler, method == "GET" and _resource(segments) in _REPLICATED)


#: Method, pattern and handler; ``{x}`` stands for one segment of any text.
ROUTES: Final = tuple(
    _route(*row)
    for row in (
        ("GET", "/_ping", system.ping),
        ("HEAD", "/_ping", system.ping),
        ("GET", "/version", system.get_version),
        ("GET", "/info", system.get_info),
        ("GET", "/system/df", system.get_disk_usage),
        ("GET", "/events", events.stream_events),
        ("GET", "/swarm", swarm.inspect_swarm),
        ("POST", "/swarm/init", swarm.init_swarm),
        ("POST", "/swarm/join", swarm.join_swarm),
        ("POST", "/swarm/leave", swarm.leave_swarm),
        ("POST", "/swarm/update", swarm.update_swarm),
        ("GET", "/swarm/unlockkey", swarm.get_unlock_key),
        ("POST", "/swarm/unlock", swarm.unlock_swarm),
        ("GET", "/nodes", nodes.list_nodes),
        ("GET", "/nodes/{id}", nodes.inspect_node),
        ("POST", "/nodes/{id}/update", nodes.update_node),
        ("DELETE", "/nodes/{id}", nodes.remove_node),
        ("GET", "/services", services.list_services),
        ("POST", "/services/create", services.create_service),
        ("GET", "/services/{id}", services.inspect_service),
        ("POST", "/services/{id}/update", services.update_service),
        ("DELETE", "/services/{id}", services.remove_service),
        ("GET", "/services/{id}/logs", logs.service_logs),
        ("GET", "/tasks", tasks.list_tasks),
        ("GET", "/tasks/{id}", tasks.inspect_task),
        ("GET", "/tasks/{id}/logs", logs.task_logs),
        ("GET", "/secrets", secrets.SECRETS.list_all),
        ("POST", "/secrets/create", secrets.SECRETS.create),
        ("GET", "/secrets/{id}", secrets.SECRETS.inspect),
        ("POST", "/secrets/{id}/update", secrets.SECRETS.update),
        ("DELETE", "/secrets/{id}", secrets.SECRETS.remove),
        ("GET", "/configs", secrets.CONFIGS.list_all),
        ("POST", "/configs/create", secrets.CONFIGS.create),
        ("GET", "/configs/{id}", secrets.CONFIGS.inspect),
        ("POST", "/configs/{id}/update", secrets.CONFIGS.update),
        ("DELETE", "/configs/{id}", secrets.CONFIGS.remove),
        ("GET", "/containers/json", containers.list_containers),
        ("POST", "/containers/create", containers.create_container),
        ("POST", "/containers/prune", pruning.prune_containers),
        ("POST", "/containers/{id}/update", containers.update_container),
        ("POST", "/containers/{id}/start", containers.start_container),
        ("POST", "/containers/{id}/restart", containers.start_container),
        ("POST", "/images/prune", pruning.prune_images),
        ("GET", "/distribution/{name}/json", images.inspect_distribution),
        ("GET", "/networks", networks.list_networks),
        ("POST", "/networks/create", networks.create_network),
        ("POST", "/networks/prune", networks.prune_networks),
        ("GET", "/networks/{id}", networks.inspect_network),
        ("DELETE", "/networks/{id}", networks.remove_network),
        ("POST", "/networks/{id}/connect", containers.connect_container),
        ("POST", "/networks/{id}/disconnect", containers.disconnect_container),
        ("POST", "/volumes/create", volumes.create_volume),
        ("POST", "/volumes/prune", volumes.prune_volumes),
        ("PUT", "/volumes/{name}", volumes.update_volume),
        ("DELETE", "/volumes/{name}", volumes.remove_volume),
        # Not the Engine API's: what it has no words for.
        ("GET", "/swarmlet/backup", swarm.create_backup),
        ("POST", "/swarmlet/restore", swarm.restore_backup),
        ("GET", "/swarmlet/board", board.stream_board),
        ("GET", "/swarmlet/metrics", system.get_metrics),
        ("GET", "/swarmlet/host", doctor.get_host_facts),
        ("GET", "/swarmlet/network/plan", doctor.get_network_plan),
        ("GET", "/swarmlet/network/check", doctor.check_network),
        ("POST", "/swarmlet/network/check", doctor.repair_network),
        ("GET", "/swarmlet/port-conflicts", port_conflicts.list_port_conflicts),
        ("GET", "/swarmlet/rebalance", rebalance.inspect_rebalance),
        ("POST", "/swarmlet/rebalance", rebalance.start_rebalance),
        ("DELETE", "/swarmlet/rebalance", rebalance.cancel_rebalance),
        ("POST", "/swarmlet/nodes/{id}/lead", nodes.transfer_leadership),
        ("POST", "/swarmlet/tasks/{id}/restart", tasks.restart_task),
        ("GET", "/swarmlet/services/{id}/connections", connections.service_connections),
        ("POST", "/swarmlet/services/{id}/autoscale/dry-run", services.autoscale_dry_run),
        ("POST", "/swarmlet/services/check-platform", service_images.preview_platform),
        ("POST", "/swarmlet/services/{id}/login", service_images.renew_login),
        ("GET", "/swarmlet/services/{id}/history", service_history.service_history),
        ("GET", "/swarmlet/stacks/{name}/deployments", stacks.list_deployments),
        ("POST", "/swarmlet/stacks/{name}/deployments", stacks.begin_deployment),
        ("DELETE", "/swarmlet/stacks/{name}/deployments", stacks.forget_deployments),
        ("GET", "/swarmlet/stacks/{name}/deployments/{id}", stacks.inspect_deployment),
        ("POST", "/swarmlet/stacks/{name}/deployments/{id}", stacks.report_progress),
        ("GET", "/swarmlet/stacks/{name}/files", stacks.list_needed_files),
        ("POST", "/swarmlet/stacks/{name}/rollback", stacks.roll_back),
        ("DELETE", "/swarmlet/stacks/{name}/volumes", volumes.remove_stack_volumes),
        ("GET", "/swarmlet/volumes", cluster_volumes.list_volumes),
        ("GET", "/swarmlet/volumes/{name}", cluster_volumes.inspect_volume),
        ("DELETE", "/swarmlet/volumes/{name}", cluster_volumes.remove_volume),
        ("POST", "/swarmlet/volumes/{name}/move", volume_operations.move_volume),
        ("POST", "/swarmlet/volumes/{name}/backup", volume_operations.back_up_volume),
        ("POST", "/swarmlet/volumes/{name}/restore", volume_operations.restore_volume),
        ("GET", "/swarmlet/volumes/{name}/backups", volume_operations.list_backups),
        ("POST", "/swarmlet/volumes/{name}/verify", volume_operations.verify_backup),
        ("POST", "/swarmlet/volumes/{name}/cancel", volume_operations.cancel_request),
        ("GET", "/swarmlet/volumes/{name}/requests/{id}", volume_operations.inspect_request),
        ("GET", "/swarmlet/nodes/{id}/moving-volumes", cluster_volumes.list_moving),
        ("GET", "/swarmlet/nodes/{id}/image-copies", images.await_hand_over),
        ("GET", "/swarmlet/nodes/{id}/volume-losses", cluster_volumes.list_losses),
        ("GET", "/swarmlet/volume-protection", cluster_volumes.list_protection),
        ("GET", "/swarmlet/jobs", jobs.list_jobs),
        ("GET", "/swarmlet/jobs/{id}", jobs.inspect_job),
        ("POST", "/swarmlet/jobs/{id}/run", jobs.run_job),
        ("POST", "/swarmlet/jobs/{id}/stop", jobs.stop_job),
        ("POST", "/swarmlet/jobs/{id}/suspend", jobs.suspend_job),
        ("POST", "/swarmlet/jobs/{id}/resume", jobs.resume_job),
        ("GET", "/swarmlet/images", images.list_images),
        ("GET", "/swarmlet/images/usage", images.get_usage),
        ("POST", "/swarmlet/images/login", images.get_login),
        ("POST", "/swarmlet/images/connect", images.connect),
        ("POST", "/swarmlet/images/prune", images.prune_images),
        ("POST", "/swarmlet/images/sweep", images.sweep),
        ("DELETE", "/swarmlet/images/{name}", images.remove_image),
        ("GET", "/swarmlet/clients", clients.list_clients),
        ("POST", "/swarmlet/clients/create", clients.create_client),
        ("DELETE", "/swarmlet/clients/{id}", clients.remove_client),
    )
)

_BY_FIRST_SEGMENT: Final = {
    first: [route for route in ROUTES if route.pattern[:1] == first]
    for first in {route.pattern[:1] for route in ROUTES}
}

#: First segments that are never passed on: the local engine is in no swarm, its answers mislead.
_CLUSTER_SEGMENTS: Final = frozenset(
    {"_ping", "swarm", "swarmlet", "nodes", "services", "tasks", "secrets", "configs"}
)


def find_route(method: str, segments: tuple[str, ...]) -> tuple[Route, dict[str, str]] | None:
    """The route of a call, and what its ``{x}`` stand for. HEAD is answered where GET is."""
    if segments[:1] == ("distribution",):  # the name of an image has slashes
        segments = (segments[0], "/".join(segments[1:-1]), segments[-1])
    for route in _BY_FIRST_SEGMENT.get(segments[:1], ()):
        if route.method == method or (method == "HEAD" and route.method == "GET"):
            params = _match(route.pattern, segments)
            if params is not None:
                return route, params
    return None


def _match(pattern: tuple[str, ...], segments: tuple[str, ...]) -> dict[str, str] | None:
    if len(pattern) != len(segments):
        return None
    params: dict[str, str] = {}
    for expected, segment in zip(pattern, segments, strict=True):
        if expected.startswith("{"):
            params[expected[1:-1]] = segment
        elif expected != segment:
            return None
    return params


def is_swarm_path(segments: tuple[str, ...]) -> bool:
    """Whether a path is never the engine's."""
    return segments[:1] != () and segments[0] in _CLUSTER_SEGMENTS
