"""The parts of notifications."""

from typing import Final

from swarmlet.api.routing import ADMIN, routes
from swarmlet.features.base import Feature
from swarmlet.features.notifications import routes as handlers
from swarmlet.features.notifications.node import ReceiverTester

ROUTES: Final = routes(
    ("GET", "/swarmlet/notifications", ADMIN, handlers.show_notifications),
    ("POST", "/swarmlet/receivers/create", ADMIN, handlers.create_receiver),
    ("DELETE", "/swarmlet/receivers/{name}", ADMIN, handlers.delete_receiver),
    ("POST", "/swarmlet/receivers/{name}/test", ADMIN, handlers.try_receiver),
    ("POST", "/swarmlet/silences/create", ADMIN, handlers.create_silence),
    ("POST", "/swarmlet/silences/end", ADMIN, handlers.end_silence),
)

NOTIFICATIONS: Final = Feature(routes=ROUTES, parts=(ReceiverTester,))
