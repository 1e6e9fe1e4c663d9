"""The feature of managed volumes: its routes, its server on each node and its controller."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.volumes.leader import VolumeController
from swarmlet.features.volumes.node.server import VolumeServer
from swarmlet.features.volumes.routes import cluster_volumes, engine_volumes, operations

VOLUMES: Final = Feature(
    routes=cluster_volumes.ROUTES + engine_volumes.ROUTES + operations.ROUTES,
    node=VolumeServer,
    leader=VolumeController,
)
