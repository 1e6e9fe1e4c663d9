"""The routes for the web page's sessions. :mod:`swarmlet.features.web.server` serves the page."""

from typing import Final

from swarmlet.api.routing import VIEW, routes
from swarmlet.features.base import Feature
from swarmlet.features.web import routes as handlers

ROUTES: Final = routes(
    ("GET", "/swarmlet/web-sessions", VIEW, handlers.list_sessions),
    ("DELETE", "/swarmlet/web-sessions", VIEW, handlers.end_all_sessions),
    ("POST", "/swarmlet/web-sessions/create", VIEW, handlers.create_link),
    ("POST", "/swarmlet/web-sessions/{id}/login", VIEW, handlers.log_in),
    ("DELETE", "/swarmlet/web-sessions/{id}", VIEW, handlers.end_session),
)

WEB: Final = Feature(routes=ROUTES)
