"""The API route that reads the audit logs of all nodes (docs/audit.md)."""

from typing import Final

from msgspec import UNSET, UnsetType

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Lines, TypedRoute


class AuditSelection(ApiQuery, frozen=True):
    #: As Docker encodes filters. Their names are client, stack, object, action, result and node.
    filters: str = ""
    since: str = ""
    until: str = ""
    #: Only so many of the newest entries; "0" for all.
    last: str = "0"


class UnreadNode(ApiBody, frozen=True):
    """A node whose audit log could not be read completely, with the reason."""

    node: str
    node_id: str
    reason: str


class AuditEnd(ApiBody, frozen=True, kw_only=True):
    """The last line of the audit log's stream. A stream without it has broken off."""

    missing: tuple[UnreadNode, ...] | UnsetType = UNSET


class AuditLine(AuditEnd, frozen=True, kw_only=True):
    """One line of the audit log's stream: an entry, and the node that recorded it.

    The last line is not an entry: its only field is ``Missing``.
    """

    time: str = ""
    client: str = ""
    role: str = ""
    address: str = ""
    user: str = ""
    login: str = ""
    process: int = 0
    action: str = ""
    object: str = ""
    stack: str = ""
    fields: tuple[str, ...] = ()
    details: tuple[str, ...] = ()
    result: str = ""
    status: int = 0
    error: str = ""
    node: str = ""
    node_id: str = ""


READ_AUDIT: Final = TypedRoute(
    "GET", "/swarmlet/audit", Permission.ADMIN, AuditSelection, Lines[AuditLine], "0.3"
)
