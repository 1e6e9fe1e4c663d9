"""The API routes that connect a client to a one-off container, or to a port of a task."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, Audit, Nothing, TypedRoute, Upgraded
from swarmlet.model.one_offs import ForwardRequest, OneOffRequest


class DetachedOneOff(ApiBody, frozen=True, kw_only=True):
    name: str
    container_id: str
    node: str
    running: bool


_OPERATE: Final = Permission.OPERATE

RUN_ONE_OFF: Final = TypedRoute(
    "POST",
    "/swarmlet/services/{id}/run",
    _OPERATE,
    OneOffRequest,
    Upgraded,
    "0.5",
    101,
    audit=Audit(shows=("User", "WriteVolumes", "ServicePorts")),
)
RUN_TOOLS: Final = TypedRoute(
    "POST",
    "/swarmlet/tasks/{id}/exec",
    _OPERATE,
    OneOffRequest,
    Upgraded,
    "0.5",
    101,
    audit=Audit(shows=("Image", "User", "Privileged")),
    ignores=(
        "Slot",
        "WriteVolumes",
        "TaskTemplate",
        "SharesVolumes",
        "LentPaths",
        "Detach",
        "ServicePorts",
    ),
)
FORWARD_PORT: Final = TypedRoute(
    "POST",
    "/swarmlet/services/{id}/forward",
    _OPERATE,
    ForwardRequest,
    Upgraded,
    "0.5",
    101,
    audit=Audit(shows=("Port",)),
)
LIST_DETACHED: Final = TypedRoute(
    "GET",
    "/swarmlet/services/{id}/one-offs",
    Permission.ADMIN,
    Nothing,
    list[DetachedOneOff],
    "0.7",
)
