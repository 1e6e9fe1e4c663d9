"""The routes of the daemons' optional ports: remote access, metrics and the web page."""

from typing import Annotated, Final, Literal

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, ApiQuery, Audit, TypedRoute


class PortQuery(ApiQuery, frozen=True):
    #: The name of one port; None for all.
    port: str | None = None


class PortLabels(ApiBody, frozen=True, kw_only=True):
    """New values for the cluster labels that configure optional ports. "" removes a label."""

    labels: dict[str, str] = msgspec.field(default_factory=dict)


class PortOnNode(ApiBody, frozen=True, kw_only=True):
    node_id: str = ""
    hostname: str
    #: It is unknown if the node does not answer.
    state: Annotated[str, documented_as(Literal["on", "off", "failed", "unknown"])]
    address: str
    #: The daemon's own setting decides, and not the cluster's.
    own_setting: bool
    error: str


class PortReport(ApiBody, frozen=True, kw_only=True):
    setting: str
    nodes: tuple[PortOnNode, ...]


_PATH: Final = "/swarmlet/daemon-ports"

#: Both reply with a report for each port's name.
SHOW: Final = TypedRoute("GET", _PATH, Permission.ADMIN, PortQuery, dict[str, PortReport], "0.3")
CHANGE: Final = TypedRoute(
    "POST",
    _PATH,
    Permission.ADMIN,
    PortLabels,
    dict[str, PortReport],
    "0.3",
    audit=Audit("swarm.ports"),
)
