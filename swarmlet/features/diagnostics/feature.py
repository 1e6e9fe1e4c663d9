"""The diagnostics feature: its routes and its network checker."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.diagnostics import connections, routes
from swarmlet.features.diagnostics.node import NetworkChecker

DIAGNOSTICS: Final = Feature(routes=routes.ROUTES + connections.ROUTES, node=NetworkChecker)
