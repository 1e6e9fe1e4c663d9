"""A point to return to: a stack's data as it was before a deployment that can change it.

docs/design/updates.md has the rules.
"""

import enum
from typing import Final

import msgspec

from swarmlet.model.labels import Label, LabelGroup
from swarmlet.model.quantities import parse_bool
from swarmlet.runtime.clock import SECOND, Instant

#: For so long, a rollback can return to a point.
KEPT_FOR: Final = 24 * 3600 * SECOND

#: The pattern of :attr:`ReturnPoint.folder`.
POINT_FOLDER: Final = r"[a-z0-9-]+\.[a-z0-9]+"

RETURN_POINT: Final = Label(
    "swarmlet.return-point",
    parse_bool,
    help="Whether its volumes are copied before a deployment that can change data. Default: only "
    "if that is quick.",
    since="0.7",
)

GROUP: Final = LabelGroup((RETURN_POINT,))


class _Record(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    pass


class PointState(enum.StrEnum):
    #: Its plan waits, and has written no service yet.
    TAKING = "taking"
    READY = "ready"
    #: Nothing returns to it any more. The record stays until the nodes have removed their copies.
    DROPPED = "dropped"


class PointVolume(_Record, frozen=True, kw_only=True):
    """A volume that a point has: as a copy on its node, or as a moment in its database's log."""

    name: str
    node_id: str
    #: For a database: that moment, by the clock that has dated its commits.
    log_at: Instant = Instant(0)
    is_log: bool = False


class ReturnPoint(_Record, frozen=True, kw_only=True):
    #: See :attr:`.Deployment.point_id`.
    id: str
    stack: str
    #: The index of the log entry that has last written it.
    version: int = 0
    state: PointState = PointState.TAKING
    at: Instant = Instant(0)
    #: While it is being taken: those that it is to have.
    volumes: tuple[PointVolume, ...] = ()
    #: Why it lacks each of the stack's other volumes.
    missing: dict[str, str] = {}
    #: The volumes without which the deployment must not go on.
    required: tuple[str, ...] = ()
    #: The nodes that may have copies for it, and the folder with those that count.
    nodes: tuple[str, ...] = ()
    folder: str = ""

    @property
    def until(self) -> Instant:
        return Instant(self.at + KEPT_FOR)

    @property
    def lacking(self) -> set[str]:
        """The volumes that it must have, and does not."""
        return self.missing.keys() & self.required

    @property
    def is_enough(self) -> bool:
        """Whether it is stored, and its deployment may go on."""
        return bool(self.version) and self.state is not PointState.TAKING and not self.lacking


class ReturnPhase(enum.StrEnum):
    ASKED = "asked"
    #: The nodes build the earlier data beside the present. Nothing is replaced yet.
    FETCHING = "fetching"
    #: From here on, there is no way back: no task starts on a volume until that is replaced.
    INSTALLING = "installing"
    RETURNED = "returned"


class DataReturn(_Record, frozen=True, kw_only=True):
    """The part of a rollback that brings volumes back to a point, and its progress."""

    point: str
    volumes: tuple[str, ...]
    phase: ReturnPhase = ReturnPhase.ASKED
    #: The index of the log after which the volumes are replaced.
    installs_since: int = 0
    #: What each restore has reported, such as where the replaced data is.
    results: tuple[str, ...] = ()

    @property
    def has_replaced_data(self) -> bool:
        return self.phase in {ReturnPhase.INSTALLING, ReturnPhase.RETURNED}
