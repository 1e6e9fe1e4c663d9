"""The routes of the deployments of stacks."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import DEPLOY, VIEW, LazyHandlers, routes
from swarmlet.features.base import Feature

if TYPE_CHECKING:
    from swarmlet.features.stacks import routes as handlers
else:
    handlers = LazyHandlers("swarmlet.features.stacks.routes", on_managers=True)

ROUTES: Final = routes(
    ("GET", "/swarmlet/stacks/{name}/deployments", VIEW, handlers.list_deployments),
    ("POST", "/swarmlet/stacks/{name}/deployments", DEPLOY, handlers.begin_deployment),
    ("DELETE", "/swarmlet/stacks/{name}/deployments", DEPLOY, handlers.delete_deployments),
    ("GET", "/swarmlet/stacks/{name}/deployments/{id}", VIEW, handlers.inspect_deployment),
    ("POST", "/swarmlet/stacks/{name}/deployments/{id}", DEPLOY, handlers.report_progress),
    ("GET", "/swarmlet/stacks/{name}/files", DEPLOY, handlers.list_needed_files),
    ("POST", "/swarmlet/stacks/{name}/rollback", DEPLOY, handlers.roll_back),
)

STACKS: Final = Feature(routes=ROUTES)
