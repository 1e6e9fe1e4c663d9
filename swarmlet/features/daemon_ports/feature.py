"""The routes for the daemons' optional ports. :mod:`swarmlet.node.daemon_ports` serves them."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import ADMIN, LazyHandlers, routes
from swarmlet.features.base import Feature

if TYPE_CHECKING:
    from swarmlet.features.daemon_ports import routes as handlers
else:
    handlers = LazyHandlers("swarmlet.features.daemon_ports.routes")

ROUTES: Final = routes(
    ("GET", "/swarmlet/daemon-ports", ADMIN, handlers.inspect_ports),
    ("POST", "/swarmlet/daemon-ports", ADMIN, handlers.update_ports),
)

DAEMON_PORTS: Final = Feature(routes=ROUTES)
