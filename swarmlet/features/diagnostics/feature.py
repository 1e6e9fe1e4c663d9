"""The diagnostics feature: its routes and its network checker."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.diagnostics.node import NetworkChecker
from swarmlet.features.diagnostics.routes import ROUTES

DIAGNOSTICS: Final = Feature(routes=ROUTES, node=NetworkChecker)
