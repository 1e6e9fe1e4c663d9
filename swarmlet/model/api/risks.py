"""The API route that lists a cluster's risks, such as data without backups."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import Nothing, TypedRoute
from swarmlet.model.risks import Risk

LIST_RISKS: Final = TypedRoute(
    "GET", "/swarmlet/risks", Permission.VIEW, Nothing, list[Risk], "0.5"
)
