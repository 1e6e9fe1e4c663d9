"""The routes that check services, and change nothing."""

from typing import Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Audit, Nothing, Recording, TypedRoute
from swarmlet.model.notices import WriteReply
from swarmlet.model.specs import ServiceSpec


class PlatformQuery(ApiQuery, frozen=True):
    #: Refuse an image that no node can run, in place of warning of it.
    require_platform: bool = msgspec.field(default=False, name="requirePlatform")


class PlatformCheck(ApiBody, frozen=True):
    warnings: list[str]
    #: Those of the nodes that may run the service.
    node_platforms: list[str] = msgspec.field(default_factory=list)


class ComposeCheck(ApiBody, frozen=True):
    services: list[ServiceSpec] = msgspec.field(default_factory=list)
    #: The project that an import will stop before these services start.
    imported: str = ""


class ListedPortConflict(ApiBody, frozen=True):
    service_id: str
    service: str
    conflict: str


_CHECK: Final = "/swarmlet/services/check"

CHECK_SERVICE: Final = TypedRoute(
    "POST",
    _CHECK,
    Permission.ADMIN,
    ServiceSpec,
    WriteReply,
    "0.3",
    query=PlatformQuery,
    audit=Audit(keeps=Recording.REFUSALS),
)
CHECK_PLATFORM: Final = TypedRoute(
    "POST",
    f"{_CHECK}-platform",
    Permission.DEPLOY,
    ServiceSpec,
    PlatformCheck,
    "0.3",
    query=PlatformQuery,
    audit=Audit(keeps=Recording.REFUSALS),
)
CHECK_COMPOSE: Final = TypedRoute(
    "POST",
    f"{_CHECK}-compose",
    Permission.ADMIN,
    ComposeCheck,
    Nothing,
    "0.5",
    204,
    audit=Audit(keeps=Recording.REFUSALS),
)
PORT_CONFLICTS: Final = TypedRoute(
    "GET", "/swarmlet/port-conflicts", Permission.VIEW, Nothing, list[ListedPortConflict], "0.2"
)
