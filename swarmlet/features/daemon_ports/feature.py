"""The routes for the daemons' optional ports. :mod:`swarmlet.node.daemon_ports` serves them."""

from typing import Final

from swarmlet.api.routing import ADMIN, routes
from swarmlet.features.base import Feature
from swarmlet.features.daemon_ports import routes as handlers

ROUTES: Final = routes(
    ("GET", "/swarmlet/daemon-ports", ADMIN, handlers.inspect_ports),
    ("POST", "/swarmlet/daemon-ports", ADMIN, handlers.update_ports),
)

DAEMON_PORTS: Final = Feature(routes=ROUTES)
