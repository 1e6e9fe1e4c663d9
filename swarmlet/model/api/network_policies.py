"""The route that explains whether a client may connect to a server."""

from typing import Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, TypedRoute


class ConnectionQuery(ApiQuery, frozen=True):
    """A connection to check against the network policies.

    Each end is a service, a node, an address, ``nodes`` or ``metadata``.
    """

    client: str = msgspec.field(default="", name="from")
    server: str = msgspec.field(default="", name="to")
    #: Such as 5432 or 53/udp; "" for any.
    port: str = ""


class ConnectionVerdict(ApiBody, frozen=True, kw_only=True):
    allowed: bool
    summary: str
    reasons: tuple[str, ...]


WHY: Final = TypedRoute(
    "GET", "/swarmlet/network/why", Permission.VIEW, ConnectionQuery, ConnectionVerdict, "0.3"
)
