"""The routes of the deployments of stacks."""

from typing import Final

from swarmlet.api.routing import DEPLOY, VIEW, routes
from swarmlet.features.base import Feature
from swarmlet.features.stacks import routes as handlers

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
