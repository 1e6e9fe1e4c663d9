"""The routes that ask the nodes for their peaks of usage, and for what fills their disks."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiQuery, TypedRoute
from swarmlet.model.disks import DiskReport
from swarmlet.model.peaks import PeakHistory


class NodeQuery(ApiQuery, frozen=True):
    #: The name or ID of one node; "" for all.
    node: str = ""


class PeaksQuery(NodeQuery, frozen=True):
    #: In Unix seconds.
    since: str = ""
    until: str = ""
    #: The names of services or stacks, with commas between them.
    services: str = ""


class DiskOwnersQuery(NodeQuery, frozen=True):
    #: Also read the folders that are not the cluster's.
    others: bool = False


PEAKS: Final = TypedRoute("GET", "/swarmlet/peaks", Permission.VIEW, PeaksQuery, PeakHistory, "0.5")
DISKS: Final = TypedRoute("GET", "/swarmlet/disks", Permission.VIEW, NodeQuery, DiskReport, "0.5")
DISK_OWNERS: Final = TypedRoute(
    "GET", "/swarmlet/disks/owners", Permission.ADMIN, DiskOwnersQuery, DiskReport, "0.5"
)
