"""The dashboard feature: its stream route and its usage monitor."""

from typing import Final

from swarmlet.api.routing import VIEW, routes
from swarmlet.features.base import Feature
from swarmlet.features.dashboard import routes as handlers
from swarmlet.features.dashboard.node import UsageMonitor

ROUTES: Final = routes(
    ("GET", "/swarmlet/board", VIEW, handlers.stream_board),
)

DASHBOARD: Final = Feature(routes=ROUTES, parts=(UsageMonitor,))
