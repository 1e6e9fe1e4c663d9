"""The parts of notifications."""

from typing import TYPE_CHECKING, Final

from swarmlet.api.routing import ADMIN, LazyHandlers, routes
from swarmlet.features.base import Feature
from swarmlet.features.notifications.node import ReceiverTester

if TYPE_CHECKING:
    from swarmlet.features.notifications import routes as handlers
else:
    handlers = LazyHandlers("swarmlet.features.notifications.routes", on_managers=True)

ROUTES: Final = routes(
    ("GET", "/swarmlet/notifications", ADMIN, handlers.show_notifications),
    ("POST", "/swarmlet/receivers/create", ADMIN, handlers.create_receiver),
    ("DELETE", "/swarmlet/receivers/{name}", ADMIN, handlers.delete_receiver),
    ("POST", "/swarmlet/receivers/{name}/test", ADMIN, handlers.try_receiver),
    ("POST", "/swarmlet/silences/create", ADMIN, handlers.create_silence),
    ("POST", "/swarmlet/silences/end", ADMIN, handlers.end_silence),
)

NOTIFICATIONS: Final = Feature(routes=ROUTES, parts=(ReceiverTester,))
