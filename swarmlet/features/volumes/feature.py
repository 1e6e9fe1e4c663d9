"""The feature of managed volumes: its routes, its server on each node and its controller."""

from typing import Final

from swarmlet.api.routing import ADMIN, DEPLOY, OPERATE, VIEW, routes, typed_route
from swarmlet.features.base import Feature
from swarmlet.features.volumes.locator import VolumeLocator
from swarmlet.features.volumes.node.server import VolumeServer
from swarmlet.features.volumes.routes import (
    archives,
    cluster_volumes,
    distant_volumes,
    engine_volumes,
    operations,
    plain_containers,
)
from swarmlet.model.api import nodes

ROUTES: Final = routes(
    ("GET", "/swarmlet/volumes", VIEW, cluster_volumes.list_volumes),
    ("GET", "/swarmlet/volumes/{name}", VIEW, cluster_volumes.inspect_volume),
    ("DELETE", "/swarmlet/volumes/{name}", OPERATE, cluster_volumes.remove_volume),
    typed_route(nodes.MOVING_VOLUMES, cluster_volumes.list_moving),
    typed_route(nodes.VOLUME_LOSSES, cluster_volumes.list_losses),
    ("GET", "/swarmlet/volume-protection", VIEW, cluster_volumes.list_protection),
    ("GET", "/swarmlet/services-at-risk", VIEW, cluster_volumes.list_services_at_risk),
    ("POST", "/containers/create", ADMIN, plain_containers.create_container),
    ("POST", "/containers/{id}/start", ADMIN, plain_containers.start_container),
    ("POST", "/containers/{id}/restart", ADMIN, plain_containers.start_container),
    ("GET", "/volumes", ADMIN, distant_volumes.list_volumes),
    ("GET", "/volumes/{name}", VIEW, distant_volumes.inspect_volume),
    ("POST", "/volumes/create", ADMIN, engine_volumes.create_volume),
    ("POST", "/volumes/prune", ADMIN, engine_volumes.prune_volumes),
    ("PUT", "/volumes/{name}", ADMIN, engine_volumes.refuse_csi),
    ("DELETE", "/volumes/{name}", ADMIN, engine_volumes.remove_volume),
    ("GET", "/swarmlet/stacks/{name}/volumes", OPERATE, engine_volumes.list_stack_data),
    ("DELETE", "/swarmlet/stacks/{name}/volumes", OPERATE, engine_volumes.remove_stack_volumes),
    ("DELETE", "/swarmlet/stacks/{name}/volumes/{volume}", OPERATE, engine_volumes.remove_of_stack),
    ("POST", "/swarmlet/volumes/{name}/move", DEPLOY, operations.move_volume),
    ("POST", "/swarmlet/volumes/{name}/backup", DEPLOY, operations.back_up_volume),
    ("POST", "/swarmlet/volumes/{name}/restore", DEPLOY, operations.restore_volume),
    ("GET", "/swarmlet/volumes/{name}/backups", DEPLOY, operations.list_backups),
    ("GET", "/swarmlet/volumes/{name}/archive", OPERATE, archives.read_files),
    ("GET", "/swarmlet/volumes/{name}/export", OPERATE, archives.export),
    ("PUT", "/swarmlet/volumes/{name}/upload", ADMIN, archives.upload),
    ("POST", "/swarmlet/volumes/{name}/verify", DEPLOY, operations.verify_backup),
    ("POST", "/swarmlet/volumes/{name}/cancel", DEPLOY, operations.cancel_request),
    ("GET", "/swarmlet/volumes/{name}/requests/{id}", VIEW, operations.inspect_request),
)

VOLUMES: Final = Feature(routes=ROUTES, parts=(VolumeServer, VolumeLocator))
