"""The routes that save a manager's replicated state, and make a new cluster of it."""

from typing import Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, Audit, Nothing, Recording, TypedRoute


class ReplicatedState(ApiBody, frozen=True):
    """The replicated state with all its secrets and keys. It is not encrypted."""

    state: bytes


class RestoreRequest(ApiBody, frozen=True, kw_only=True):
    """A request to restore a cluster's state; ``force`` ignores a still running old cluster.

    A ``rehearsal`` runs beside the old cluster, and reaches nothing outside.
    """

    state: bytes
    listen_addr: str = ""
    advertise_addr: str = ""
    data_addr: str = msgspec.field(default="", name="DataPathAddr")
    force: bool = False
    rehearsal: bool = False


class FormerNode(ApiBody, frozen=True):
    """A node that was in the cluster when a backup was made."""

    hostname: str
    role: str
    labels: dict[str, str]


class RestoreResult(ApiBody, frozen=True):
    """The result of a restore: the new cluster's only node, and the nodes in the backup.

    ``volumes`` are those that the machine had in the backup, if it has survived from that cluster.
    """

    node_id: str
    former: tuple[FormerNode, ...]
    volumes: tuple[str, ...] = ()


SAVE_STATE: Final = TypedRoute(
    "GET",
    "/swarmlet/backup",
    Permission.ADMIN,
    Nothing,
    ReplicatedState,
    "0.1",
    audit=Audit("swarm.backup", keeps=Recording.ALWAYS),
)
RESTORE_STATE: Final = TypedRoute(
    "POST",
    "/swarmlet/restore",
    Permission.ADMIN,
    RestoreRequest,
    RestoreResult,
    "0.1",
    audit=Audit("swarm.restore"),
    takes_state=True,
)
