"""The API route that lists the cluster's current problems."""

from typing import Annotated, Final, Literal

from msgspec import UNSET, UnsetType

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute
from swarmlet.model.problems import ProblemKind


class ApiProblem(ApiBody, frozen=True, kw_only=True):
    """Something that is broken now. Managers of 0.3 send no severity and no advice."""

    id: str
    kind: Annotated[str, documented_as(ProblemKind | str)]
    object: str
    stack: str = ""
    service: str = ""
    since: str | None = None
    title: str
    reason: str
    severity: Annotated[str, documented_as(Literal["warning", "degraded", "outage"])] = ""
    advice: str = ""
    caused_by: tuple[str, ...] = ()
    #: The cause in the status of the node that has the problem, or "". Unset from 0.3 and 0.4.
    node_cause: str | UnsetType = UNSET


LIST_PROBLEMS: Final = TypedRoute(
    "GET", "/swarmlet/problems", Permission.VIEW, Nothing, list[ApiProblem], "0.3"
)
