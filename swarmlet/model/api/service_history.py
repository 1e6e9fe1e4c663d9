"""The API route for a service's history, and the type for the author of a change."""

from typing import Annotated, Final, Literal

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute
from swarmlet.model.spec_diff import FieldDiff

_PERSON_CHARS: Final = 60


def person_name(claim: str) -> str:
    """Shorten the user's name that a client has sent, and drop unprintable characters."""
    return "".join(filter(str.isprintable, claim[:_PERSON_CHARS])).strip()


class AuthorReport(ApiBody, frozen=True, kw_only=True):
    """Who made a change: a user of a node's socket, or a remote client."""

    user: str = ""
    login: str = ""
    #: The name that the request has claimed. Nobody has checked it.
    person: str = ""
    client: str = ""
    address: str = ""
    #: The User-Agent of the request.
    program: str = ""
    node_id: str = ""
    node: str = ""


class RevisionNumber(ApiBody, frozen=True):
    index: int


class ServiceRevision(ApiBody, frozen=True, kw_only=True):
    """One change of a service. ``action`` is ``create``, ``update`` or ``rollback``."""

    version: RevisionNumber
    at: str
    action: Annotated[str, documented_as(Literal["create", "update", "rollback"])]
    reason: str
    by_hand: bool = False
    #: None if the cluster made the change itself.
    author: AuthorReport | None
    #: None if the old or the new spec is no longer stored.
    differences: tuple[FieldDiff, ...] | None


SERVICE_HISTORY: Final = TypedRoute(
    "GET", "/swarmlet/services/{id}/history", Permission.VIEW, Nothing, list[ServiceRevision], "0.1"
)
