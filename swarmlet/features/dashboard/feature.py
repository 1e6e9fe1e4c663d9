"""The dashboard feature: its stream route and its usage monitor."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import VIEW, LazyHandlers, routes
from swarmlet.features.base import Feature
from swarmlet.features.dashboard.node import UsageMonitor

if TYPE_CHECKING:
    from swarmlet.features.dashboard import routes as handlers
else:
    handlers = LazyHandlers("swarmlet.features.dashboard.routes")

ROUTES: Final = routes(
    ("GET", "/swarmlet/board", VIEW, handlers.stream_board),
)

DASHBOARD: Final = Feature(routes=ROUTES, parts=(UsageMonitor,))
