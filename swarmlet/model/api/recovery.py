"""The routes by which ``setup --restore`` brings a cluster back."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute
from swarmlet.model.recovery import FoundBackup, RecoveryRequest, RecoveryStatus


class RestoredNode(ApiBody, frozen=True, kw_only=True):
    node_id: str


_ADMIN: Final = Permission.ADMIN
_PATH: Final = "/swarmlet/recovery"

SURVEY: Final = TypedRoute(
    "POST", f"{_PATH}/survey", _ADMIN, RecoveryRequest, FoundBackup, "0.5", takes_state=True
)
BEGIN: Final = TypedRoute(
    "POST", f"{_PATH}/begin", _ADMIN, RecoveryRequest, RestoredNode, "0.5", takes_state=True
)
LOAD: Final = TypedRoute("POST", f"{_PATH}/load", _ADMIN, Nothing, Nothing, "0.5")
SHOW: Final = TypedRoute("GET", _PATH, _ADMIN, Nothing, RecoveryStatus, "0.5")
