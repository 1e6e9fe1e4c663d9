"""The routes of grants. The checks of each request are in :mod:`swarmlet.api.access`."""

from typing import Final

from swarmlet.api.routing import ADMIN, DEPLOY, VIEW, routes
from swarmlet.features.access import grants
from swarmlet.features.base import Feature

ROUTES: Final = routes(
    ("GET", "/swarmlet/grants", VIEW, grants.list_grants),
    ("POST", "/swarmlet/stacks/{name}/grants", ADMIN, grants.change_grants),
    ("POST", "/swarmlet/stacks/{name}/check", DEPLOY, grants.check_stack),
)

ACCESS: Final = Feature(routes=ROUTES)
