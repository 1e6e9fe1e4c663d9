"""The image store feature: its routes, its node part and its leader task."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.images.node import ImageLeaderTask, NodeImages
from swarmlet.features.images.routes import ROUTES

IMAGES: Final = Feature(routes=ROUTES, node=NodeImages, leader=ImageLeaderTask)
