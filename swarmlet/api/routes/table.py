"""The table of built-in API routes. Features add routes; unmatched requests go to the engine."""

from typing import Final

from swarmlet.api.access import clients
from swarmlet.api.routes import (
    compose_projects,
    containers,
    detached_one_offs,
    events,
    networks,
    nodes,
    one_offs,
    port_conflicts,
    pruning,
    scripts,
    secrets,
    service_history,
    services,
    swarm,
    system,
    task_ports,
    tasks,
)
from swarmlet.api.routes import images as service_images
from swarmlet.api.routing import ADMIN, DEPLOY, VIEW, routes, typed_reply, typed_route
from swarmlet.model.api import nodes as node_routes
from swarmlet.model.api import service_checks
from swarmlet.model.api import services as service_routes
from swarmlet.model.api.cluster_state import RESTORE_STATE, SAVE_STATE
from swarmlet.model.api.host_facts import HOST_FACTS
from swarmlet.model.api.metrics import METRICS
from swarmlet.model.api.one_offs import FORWARD_PORT, LIST_DETACHED, RUN_ONE_OFF, RUN_TOOLS
from swarmlet.model.api.scripts import BEGIN_SCRIPT
from swarmlet.model.api.service_history import SERVICE_HISTORY

_ROWS: Final = routes(
    ("GET", "/_ping", VIEW, system.ping),
    ("HEAD", "/_ping", VIEW, system.ping),
    ("GET", "/version", VIEW, system.get_version),
    ("GET", "/info", VIEW, system.get_info),
    ("GET", "/system/df", ADMIN, system.get_disk_usage),
    ("GET", "/events", VIEW, events.stream_events),
    ("GET", "/swarm", ADMIN, swarm.inspect_swarm),
    ("POST", "/swarm/init", ADMIN, swarm.init_swarm),
    ("POST", "/swarm/join", ADMIN, swarm.join_swarm),
    ("POST", "/swarm/leave", ADMIN, swarm.leave_swarm),
    ("POST", "/swarm/update", ADMIN, swarm.update_swarm),
    ("GET", "/swarm/unlockkey", ADMIN, swarm.get_unlock_key),
    ("POST", "/swarm/unlock", ADMIN, swarm.unlock_swarm),
    ("GET", "/nodes", VIEW, nodes.list_nodes),
    ("GET", "/nodes/{id}", VIEW, nodes.inspect_node),
    ("POST", "/nodes/{id}/update", ADMIN, nodes.update_node),
    ("DELETE", "/nodes/{id}", ADMIN, nodes.remove_node),
    ("GET", "/services", VIEW, services.list_services),
    ("POST", "/services/create", DEPLOY, services.create_service),
    ("GET", "/services/{id}", VIEW, services.inspect_service),
    ("POST", "/services/{id}/update", DEPLOY, services.update_service),
    ("DELETE", "/services/{id}", DEPLOY, services.remove_service),
    ("GET", "/tasks", VIEW, tasks.list_tasks),
    ("GET", "/tasks/{id}", VIEW, tasks.inspect_task),
    ("GET", "/secrets", VIEW, secrets.SECRETS.list_all),
    ("POST", "/secrets/create", DEPLOY, secrets.SECRETS.create),
    ("GET", "/secrets/{id}", VIEW, secrets.SECRETS.inspect),
    ("POST", "/secrets/{id}/update", DEPLOY, secrets.SECRETS.update),
    ("DELETE", "/secrets/{id}", DEPLOY, secrets.SECRETS.remove),
    ("GET", "/configs", VIEW, secrets.CONFIGS.list_all),
    ("POST", "/configs/create", DEPLOY, secrets.CONFIGS.create),
    ("GET", "/configs/{id}", VIEW, secrets.CONFIGS.inspect),
    ("POST", "/configs/{id}/update", DEPLOY, secrets.CONFIGS.update),
    ("DELETE", "/configs/{id}", DEPLOY, secrets.CONFIGS.remove),
    ("GET", "/containers/json", VIEW, containers.list_containers),
    ("POST", "/containers/create", ADMIN, containers.create_container),
    ("POST", "/containers/prune", ADMIN, pruning.prune_containers),
    ("POST", "/containers/{id}/update", ADMIN, containers.update_container),
    ("POST", "/containers/{id}/start", ADMIN, containers.start_container),
    ("POST", "/containers/{id}/restart", ADMIN, containers.start_container),
    ("GET", "/networks", VIEW, networks.list_networks),
    ("POST", "/networks/create", DEPLOY, networks.create_network),
    ("POST", "/networks/prune", ADMIN, networks.prune_networks),
    ("GET", "/networks/{id}", VIEW, networks.inspect_network),
    ("DELETE", "/networks/{id}", DEPLOY, networks.remove_network),
    ("POST", "/networks/{id}/connect", ADMIN, containers.connect_container),
    ("POST", "/networks/{id}/disconnect", ADMIN, containers.disconnect_container),
    # Beyond the Engine API.
    typed_route(SAVE_STATE, swarm.create_backup),
    typed_route(RESTORE_STATE, swarm.restore_backup),
    typed_route(METRICS, system.get_metrics),
    typed_route(HOST_FACTS, system.get_host_facts),
    typed_route(service_checks.PORT_CONFLICTS, port_conflicts.list_port_conflicts),
    typed_route(node_routes.LEAD, nodes.transfer_leadership),
    typed_route(service_routes.RESTART_TASK, tasks.restart_task),
    typed_reply(RUN_TOOLS, one_offs.run_tools),
    typed_reply(RUN_ONE_OFF, one_offs.run_one_off),
    typed_route(LIST_DETACHED, detached_one_offs.list_detached),
    typed_reply(FORWARD_PORT, task_ports.forward_port),
    typed_reply(service_checks.CHECK_SERVICE, services.check_service),
    typed_route(service_checks.CHECK_COMPOSE, compose_projects.check_services),
    typed_route(service_checks.CHECK_PLATFORM, service_images.preview_platform),
    typed_route(service_routes.RENEW_LOGIN, service_images.renew_login),
    typed_route(service_routes.STOP, services.stop_service),
    typed_route(service_routes.CHECK_START, services.check_start),
    typed_route(service_routes.START, services.start_service),
    typed_route(SERVICE_HISTORY, service_history.service_history),
)

ROUTES: Final = (*_ROWS, *clients.ROUTES, typed_route(BEGIN_SCRIPT, scripts.begin_script))
