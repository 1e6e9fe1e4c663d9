"""The logs feature: its routes, and the reader on each node."""

from typing import Final

from swarmlet.api.routing import VIEW, routes, typed_route
from swarmlet.features.base import Feature
from swarmlet.features.logs import docker_routes
from swarmlet.features.logs import routes as handlers
from swarmlet.features.logs.node import LogServer
from swarmlet.model.api.merged_logs import READ_LOGS, READ_REQUESTS

ROUTES: Final = routes(
    typed_route(READ_LOGS, handlers.read_logs),
    typed_route(READ_REQUESTS, handlers.read_requests),
    ("GET", "/services/{id}/logs", VIEW, docker_routes.service_logs),
    ("GET", "/tasks/{id}/logs", VIEW, docker_routes.task_logs),
    ("GET", "/tasks/{id}", VIEW, docker_routes.inspect_task),
)

LOGS: Final = Feature(routes=ROUTES, parts=(LogServer,))
