"""The parts of this feature."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.images.node import ImageLeaderTask, NodeImages
from swarmlet.features.images.routes import ROUTES

IMAGES: Final = Feature(routes=ROUTES, node=NodeImages, leader=ImageLeaderTask)
