"""The routes of grants. The checks of each request are in :mod:`swarmlet.api.access`."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import ADMIN, DEPLOY, VIEW, LazyHandlers, routes
from swarmlet.features.base import Feature

if TYPE_CHECKING:
    from swarmlet.features.access import grants
else:
    grants = LazyHandlers("swarmlet.features.access.grants", on_managers=True)

ROUTES: Final = routes(
    ("GET", "/swarmlet/grants", VIEW, grants.list_grants),
    ("POST", "/swarmlet/stacks/{name}/grants", ADMIN, grants.change_grants),
    ("POST", "/swarmlet/stacks/{name}/check", DEPLOY, grants.check_stack),
)

ACCESS: Final = Feature(routes=ROUTES)
