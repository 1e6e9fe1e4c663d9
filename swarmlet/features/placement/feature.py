"""The placement feature: the rebalance routes and the usage recorder."""

from typing import Final

from swarmlet.api.routing import ADMIN, VIEW_ALL, routes
from swarmlet.features.base import Feature
from swarmlet.features.placement import routes as handlers

ROUTES: Final = routes(
    ("GET", "/swarmlet/rebalance", VIEW_ALL, handlers.inspect_rebalance),
    ("POST", "/swarmlet/rebalance", ADMIN, handlers.start_rebalance),
    ("DELETE", "/swarmlet/rebalance", ADMIN, handlers.cancel_rebalance),
)

PLACEMENT: Final = Feature(routes=ROUTES)
