"""The feature of stack deployments: its routes and its supervisor loop."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.stacks.leader import deployment_loop
from swarmlet.features.stacks.routes import ROUTES

STACKS: Final = Feature(routes=ROUTES, leader=deployment_loop)
