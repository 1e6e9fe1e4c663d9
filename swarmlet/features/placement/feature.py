"""The placement feature: the rebalance routes and the usage recorder."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import ADMIN, VIEW_ALL, LazyHandlers, routes
from swarmlet.features.base import Feature

if TYPE_CHECKING:
    from swarmlet.features.placement import routes as handlers
else:
    handlers = LazyHandlers("swarmlet.features.placement.routes", on_managers=True)

ROUTES: Final = routes(
    ("GET", "/swarmlet/rebalance", VIEW_ALL, handlers.inspect_rebalance),
    ("POST", "/swarmlet/rebalance", ADMIN, handlers.start_rebalance),
    ("DELETE", "/swarmlet/rebalance", ADMIN, handlers.cancel_rebalance),
)

PLACEMENT: Final = Feature(routes=ROUTES)
