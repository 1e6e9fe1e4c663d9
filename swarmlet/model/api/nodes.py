"""The API routes that predict the effects of taking a node out, and change the leader."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiQuery, Nothing, TypedRoute
from swarmlet.model.node_reports import DrainBudgets, ImageCopies, ImageLoss, NodeVisitors
from swarmlet.model.reboots import Outlook
from swarmlet.model.volumes.reports import DrainWait, VolumeLoss


class MovingQuery(ApiQuery, frozen=True):
    #: An object for each volume, in place of a line of text.
    details: bool = False


_ADMIN: Final = Permission.ADMIN
_NODE: Final = "/swarmlet/nodes/{id}"

LEAD: Final = TypedRoute("POST", f"{_NODE}/lead", _ADMIN, Nothing, Nothing, "0.1")
BUDGETS: Final = TypedRoute("GET", f"{_NODE}/budgets", _ADMIN, Nothing, DrainBudgets, "0.4")
REBOOT: Final = TypedRoute("GET", f"{_NODE}/reboot", _ADMIN, Nothing, Outlook, "0.4")
VISITORS: Final = TypedRoute("GET", f"{_NODE}/visitors", _ADMIN, Nothing, NodeVisitors, "0.5")
MOVING_VOLUMES: Final = TypedRoute(
    "GET", f"{_NODE}/moving-volumes", _ADMIN, MovingQuery, list[DrainWait | str], "0.2"
)
VOLUME_LOSSES: Final = TypedRoute(
    "GET", f"{_NODE}/volume-losses", _ADMIN, Nothing, list[VolumeLoss], "0.3"
)
IMAGE_COPIES: Final = TypedRoute(
    "GET", f"{_NODE}/image-copies", _ADMIN, Nothing, ImageCopies, "0.3"
)
IMAGE_LOSSES: Final = TypedRoute(
    "GET", f"{_NODE}/image-losses", _ADMIN, Nothing, list[ImageLoss], "0.4"
)
