"""The routes for the web page's sessions. :mod:`swarmlet.features.web.server` serves the page."""

from typing import Final

from swarmlet.api.routing import typed_route
from swarmlet.features.base import Feature
from swarmlet.features.web import routes as handlers
from swarmlet.model.api import web_sessions

ROUTES: Final = (
    typed_route(web_sessions.LIST, handlers.list_sessions),
    typed_route(web_sessions.END_ALL, handlers.end_all_sessions),
    typed_route(web_sessions.CREATE_LINK, handlers.create_link),
    typed_route(web_sessions.LOG_IN, handlers.log_in),
    typed_route(web_sessions.END, handlers.end_session),
)

WEB: Final = Feature(routes=ROUTES)
