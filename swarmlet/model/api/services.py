"""The routes that act on one service or task, beyond those of Docker's API."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Nothing, TypedRoute


class StartQuery(ApiQuery, frozen=True):
    #: Also without the data that a recovery could not bring back.
    force: bool = False


class NoRefusal(ApiBody, frozen=True):
    """The empty reply of a check that has found no reason to refuse."""


class Overridden(ApiBody, frozen=True, kw_only=True):
    #: The names of the slots whose tasks may stop now.
    tasks: tuple[str, ...]


_DEPLOY: Final = Permission.DEPLOY
_SERVICE: Final = "/swarmlet/services/{id}"

STOP: Final = TypedRoute("POST", f"{_SERVICE}/stop", _DEPLOY, Nothing, Nothing, "0.5")
START: Final = TypedRoute("POST", f"{_SERVICE}/start", _DEPLOY, StartQuery, Nothing, "0.5")
CHECK_START: Final = TypedRoute(
    "GET", f"{_SERVICE}/start", Permission.VIEW, Nothing, NoRefusal, "0.5"
)
OVERRIDE: Final = TypedRoute("POST", f"{_SERVICE}/override", _DEPLOY, Nothing, Overridden, "0.4")
RENEW_LOGIN: Final = TypedRoute("POST", f"{_SERVICE}/login", _DEPLOY, Nothing, Nothing, "0.3", 204)
RESTART_TASK: Final = TypedRoute(
    "POST", "/swarmlet/tasks/{id}/restart", _DEPLOY, Nothing, Nothing, "0.1"
)
