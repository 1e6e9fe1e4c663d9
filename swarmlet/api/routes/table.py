"""The table of built-in API routes. Features add routes; unmatched requests go to the engine."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routes import swarm, system
from swarmlet.api.routing import ADMIN, DEPLOY, VIEW, VIEW_ALL, LazyHandlers, routes

if TYPE_CHECKING:
    from swarmlet.api.access import clients
    from swarmlet.api.routes import (
        containers,
        events,
        networks,
        nodes,
        port_conflicts,
        pruning,
        secrets,
        service_history,
        services,
        tasks,
    )
    from swarmlet.api.routes import images as service_images
else:
    clients = LazyHandlers("swarmlet.api.access.clients")
    containers = LazyHandlers("swarmlet.api.routes.containers")
    events = LazyHandlers("swarmlet.api.routes.events")
    networks = LazyHandlers("swarmlet.api.routes.networks")
    nodes = LazyHandlers("swarmlet.api.routes.nodes", on_managers=True)
    port_conflicts = LazyHandlers("swarmlet.api.routes.port_conflicts", on_managers=True)
    pruning = LazyHandlers("swarmlet.api.routes.pruning")
    secrets = LazyHandlers("swarmlet.api.routes.secrets", on_managers=True)
    service_history = LazyHandlers("swarmlet.api.routes.service_history", on_managers=True)
    service_images = LazyHandlers("swarmlet.api.routes.images", on_managers=True)
    services = LazyHandlers("swarmlet.api.routes.services", on_managers=True)
    tasks = LazyHandlers("swarmlet.api.routes.tasks", on_managers=True)

ROUTES: Final = routes(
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
    ("POST", "/images/prune", ADMIN, pruning.prune_images),
    ("GET", "/networks", VIEW, networks.list_networks),
    ("POST", "/networks/create", DEPLOY, networks.create_network),
    ("POST", "/networks/prune", ADMIN, networks.prune_networks),
    ("GET", "/networks/{id}", VIEW, networks.inspect_network),
    ("DELETE", "/networks/{id}", DEPLOY, networks.remove_network),
    ("POST", "/networks/{id}/connect", ADMIN, containers.connect_container),
    ("POST", "/networks/{id}/disconnect", ADMIN, containers.disconnect_container),
    # Beyond the Engine API.
    ("GET", "/swarmlet/backup", ADMIN, swarm.create_backup),
    ("POST", "/swarmlet/restore", ADMIN, swarm.restore_backup),
    ("GET", "/swarmlet/metrics", VIEW_ALL, system.get_metrics),
    ("GET", "/swarmlet/host", ADMIN, system.get_host_facts),
    ("GET", "/swarmlet/port-conflicts", VIEW, port_conflicts.list_port_conflicts),
    ("POST", "/swarmlet/nodes/{id}/lead", ADMIN, nodes.transfer_leadership),
    ("POST", "/swarmlet/tasks/{id}/restart", DEPLOY, tasks.restart_task),
    ("POST", "/swarmlet/services/check", ADMIN, services.check_service),
    ("POST", "/swarmlet/services/check-platform", DEPLOY, service_images.preview_platform),
    ("POST", "/swarmlet/services/{id}/login", DEPLOY, service_images.renew_login),
    ("GET", "/swarmlet/services/{id}/history", VIEW, service_history.service_history),
    ("GET", "/swarmlet/clients", ADMIN, clients.list_clients),
    ("POST", "/swarmlet/clients/create", ADMIN, clients.create_client),
    ("POST", "/swarmlet/clients/{id}/update", ADMIN, clients.update_client),
    ("GET", "/swarmlet/whoami", VIEW, clients.identify_client),
    ("DELETE", "/swarmlet/clients/{id}", ADMIN, clients.remove_client),
)
