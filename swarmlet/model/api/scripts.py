"""The conventions that ``swarmlet as-docker`` and the daemon share for scripts' requests."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import Nothing, TypedRoute

#: The further requests on this connection are a script's, and see containers as Compose names them.
#: It is no header of each request, because older Docker clients cannot be given one by a variable.
BEGIN_SCRIPT: Final = TypedRoute(
    "GET", "/swarmlet/as-docker", Permission.VIEW, Nothing, Nothing, "0.6"
)
