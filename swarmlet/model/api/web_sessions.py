"""The API routes for the login links and the sessions of the web page."""

from typing import Annotated, Final, Literal

import msgspec

from swarmlet.model.access.roles import ClientRole, Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Audit, Nothing, TypedRoute

_Digest = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]


class LinkRequest(ApiBody, frozen=True, kw_only=True):
    """A request for a login link to the web page. By default it has the caller's rights."""

    role: str = ""
    stacks: tuple[str, ...] = ()


class LoginRequest(ApiBody, frozen=True, kw_only=True):
    """A login to the web page: a link's code, and the digests of the new session's secrets."""

    code: str
    cookie_digest: _Digest
    key_digest: _Digest


class SessionReport(ApiBody, frozen=True, kw_only=True):
    id: str
    name: str
    role: Annotated[str, documented_as(ClientRole)]
    stacks: tuple[str, ...]
    state: Annotated[str, documented_as(Literal["unused link", "logged in"])]
    address: str
    created_at: str
    expires_at: str


class WebLink(SessionReport, frozen=True, kw_only=True):
    """A single-use login code for the web page, and the address of that page.

    ``Port`` is 0 while the page is turned off.
    """

    bind: str
    port: int
    names: tuple[str, ...]
    code: str


_VIEW: Final = Permission.VIEW
_ALL: Final = "/swarmlet/web-sessions"

LIST: Final = TypedRoute("GET", _ALL, _VIEW, Nothing, list[SessionReport], "0.3")
END_ALL: Final = TypedRoute("DELETE", _ALL, _VIEW, Nothing, list[str], "0.3")
CREATE_LINK: Final = TypedRoute(
    "POST",
    f"{_ALL}/create",
    _VIEW,
    LinkRequest,
    WebLink,
    "0.3",
    201,
    audit=Audit(shows=("Role", "Stacks")),
)
LOG_IN: Final = TypedRoute("POST", _ALL + "/{id}/login", _VIEW, LoginRequest, SessionReport, "0.3")
END: Final = TypedRoute("DELETE", _ALL + "/{id}", _VIEW, Nothing, Nothing, "0.3")
