"""The routes that show a node's forwarding plan, check it, and count the connections of tasks."""

from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Audit, Nothing, TypedRoute
from swarmlet.model.json_types import JsonObject


class PlannedNetwork(ApiBody, frozen=True, kw_only=True):
    node_id: str = ""
    #: Why the kernel does not match the plan yet; "" if it does.
    failure: str
    text: str
    plan: JsonObject = msgspec.field(default_factory=dict)


class NetworkCheckQuery(ApiQuery, frozen=True):
    #: The name or ID of the node to check; "" for the one that answers.
    node: str = ""


class RefusedTraffic(ApiBody, frozen=True):
    """A firewall chain of another program, and the kind of traffic that it blocks."""

    chain: str
    traffic: str


class PeerReport(ApiBody, frozen=True, kw_only=True):
    """A node's probes of one peer. :class:`..diagnostics.PeerCheck` explains the fields."""

    node_id: str
    hostname: str
    addr: str
    control: str
    overlay: str
    encrypted: str
    heard: str
    tunnelled: bool = False
    obstacle: str = ""
    obstacle_kind: str | None = None


class NetworkReport(ApiBody, frozen=True, kw_only=True):
    """A node's check of its networks. :class:`..diagnostics.NodeCheck` explains the fields."""

    node_id: str = ""
    #: The seconds by which its clock is ahead of that of the node that answers.
    clock_offset: float
    differences: tuple[str, ...]
    more_differences: int
    repaired: tuple[str, ...]
    failure: str
    unmade: tuple[str, ...]
    problems: tuple[str, ...]
    resolver: str
    refusals: tuple[RefusedTraffic, ...]
    suspects: tuple[str, ...]
    engine: str
    unsaved: str | UnsetType = UNSET
    mtu: int = msgspec.field(name="MTU")
    data_path_port: int
    control_port: int
    encrypted_ports: tuple[int, ...]
    peers: tuple[PeerReport, ...]


class ServiceConnections(ApiBody, frozen=True, omit_defaults=True):
    #: The number of TCP connections by the ID of a task.
    connections: dict[str, int]
    #: The IDs of the nodes that have not answered.
    silent: tuple[str, ...]
    #: The IDs of the tasks that are canaries of a release.
    canaries: tuple[str, ...] = ()


_ADMIN: Final = Permission.ADMIN
_CHECK: Final = "/swarmlet/network/check"

NETWORK_PLAN: Final = TypedRoute(
    "GET", "/swarmlet/network/plan", _ADMIN, Nothing, PlannedNetwork, "0.1"
)
CHECK_NETWORK: Final = TypedRoute("GET", _CHECK, _ADMIN, NetworkCheckQuery, NetworkReport, "0.1")
REPAIR_NETWORK: Final = TypedRoute(
    "POST", _CHECK, _ADMIN, NetworkCheckQuery, NetworkReport, "0.1", audit=Audit("network.repair")
)
COUNT_CONNECTIONS: Final = TypedRoute(
    "GET",
    "/swarmlet/services/{id}/connections",
    Permission.VIEW,
    Nothing,
    ServiceConnections,
    "0.1",
)
