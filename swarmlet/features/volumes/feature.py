"""The feature of managed volumes: its routes, its server on each node and its controller."""

from typing import Final

from swarmlet.api.routing import ADMIN, VIEW, routes, typed_route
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
from swarmlet.model.api import nodes, volume_operations, volumes

ROUTES: Final = routes(
    typed_route(volumes.LIST_VOLUMES, cluster_volumes.list_volumes),
    typed_route(volumes.SHOW_VOLUME, cluster_volumes.inspect_volume),
    typed_route(volumes.REMOVE_VOLUME, cluster_volumes.remove_volume),
    typed_route(nodes.MOVING_VOLUMES, cluster_volumes.list_moving),
    typed_route(nodes.VOLUME_LOSSES, cluster_volumes.list_losses),
    typed_route(volumes.LIST_PROTECTION, cluster_volumes.list_protection),
    typed_route(volumes.SERVICES_AT_RISK, cluster_volumes.list_services_at_risk),
    ("POST", "/containers/create", ADMIN, plain_containers.create_container),
    ("POST", "/containers/{id}/start", ADMIN, plain_containers.start_container),
    ("POST", "/containers/{id}/restart", ADMIN, plain_containers.start_container),
    ("GET", "/volumes", ADMIN, distant_volumes.list_volumes),
    ("GET", "/volumes/{name}", VIEW, distant_volumes.inspect_volume),
    ("POST", "/volumes/create", ADMIN, engine_volumes.create_volume),
    ("POST", "/volumes/prune", ADMIN, engine_volumes.prune_volumes),
    ("PUT", "/volumes/{name}", ADMIN, engine_volumes.refuse_csi),
    ("DELETE", "/volumes/{name}", ADMIN, engine_volumes.remove_volume),
    typed_route(volumes.LIST_STACK_DATA, engine_volumes.list_stack_data),
    typed_route(volumes.REMOVE_STACK_VOLUMES, engine_volumes.remove_stack_volumes),
    typed_route(volumes.REMOVE_STACK_VOLUME, engine_volumes.remove_of_stack),
    typed_route(volume_operations.MOVE, operations.move_volume),
    typed_route(volume_operations.BACK_UP, operations.back_up_volume),
    typed_route(volume_operations.RESTORE, operations.restore_volume),
    typed_route(volume_operations.LIST_BACKUPS, operations.list_backups),
    typed_route(volume_operations.READ_BACKUP_FILES, archives.read_files),
    typed_route(volume_operations.EXPORT, archives.export),
    typed_route(volume_operations.UPLOAD, archives.upload),
    typed_route(volume_operations.VERIFY, operations.verify_backup),
    typed_route(volume_operations.CANCEL, operations.cancel_request),
    typed_route(volume_operations.SHOW_REQUEST, operations.inspect_request),
)

VOLUMES: Final = Feature(routes=ROUTES, parts=(VolumeServer, VolumeLocator))
