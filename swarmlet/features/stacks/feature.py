"""The parts of this feature."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.stacks.leader import deployment_loop
from swarmlet.features.stacks.routes import ROUTES

STACKS: Final = Feature(routes=ROUTES, leader=deployment_loop)
