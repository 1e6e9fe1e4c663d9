"""The routes that plan, start, follow and cancel a rebalance."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, Audit, Nothing, TypedRoute


class RebalanceRequest(ApiBody, frozen=True, kw_only=True):
    #: Empty for all services.
    services: tuple[str, ...] = ()
    dry_run: bool = False


class TaskMove(ApiBody, frozen=True, kw_only=True):
    """A task that a rebalance moves, with the names of its current node and its target."""

    id: str
    name: str
    from_: str
    to: str
    #: start-first or stop-first.
    order: str


class PlannedMoves(ApiBody, frozen=True, kw_only=True):
    moves: tuple[TaskMove, ...]
    #: By the name of a service: why it stays.
    skipped: dict[str, str]
    #: A further rebalance will find more moves.
    partial: bool


class RebalanceProgress(ApiBody, frozen=True, kw_only=True):
    #: The IDs of the tasks that are yet to move.
    open: tuple[str, ...]
    #: By the ID of a task: why its move was cancelled.
    cancelled: dict[str, str]


class CancelledMoves(ApiBody, frozen=True, kw_only=True):
    cancelled: int


_PATH: Final = "/swarmlet/rebalance"

START: Final = TypedRoute(
    "POST",
    _PATH,
    Permission.ADMIN,
    RebalanceRequest,
    PlannedMoves,
    "0.2",
    audit=Audit("rebalance.start"),
)
SHOW: Final = TypedRoute("GET", _PATH, Permission.VIEW_ALL, Nothing, RebalanceProgress, "0.2")
CANCEL: Final = TypedRoute(
    "DELETE",
    _PATH,
    Permission.ADMIN,
    Nothing,
    CancelledMoves,
    "0.2",
    audit=Audit("rebalance.cancel"),
)
