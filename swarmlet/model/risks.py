"""A risk: protection that nobody has asked for yet. Unlike a problem, it raises no alarm."""

import enum
from typing import Final

import msgspec

from swarmlet.model.labels import Label, LabelGroup, Place, never

#: More lines would be skipped by their readers.
MAX_SHOWN: Final = 3


class RiskKind(enum.StrEnum):
    """The kinds of risks, in the order in which lists show them."""

    ANONYMOUS_DATA = "anonymous-data"
    NO_BACKUP = "no-backup"
    LONG_PAUSE = "long-pause"
    NO_RECEIVER = "no-receiver"
    NO_HEARTBEAT = "no-heartbeat"
    EMPTY_VOLUME = "empty-volume"
    ONE_DISK = "one-disk"
    UNMANAGED_DATA = "unmanaged-data"


class Risk(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What one failure would cost, and the command that prevents it."""

    #: A :class:`RiskKind`, or a kind of a later release.
    kind: str
    title: str
    advice: str
    is_accepted: bool = msgspec.field(default=False, name="Accepted")
    #: The command that accepts the risk; "" for a caller who may not.
    acceptance: str = ""


def _parse_kinds(text: str) -> frozenset[str]:
    # Any word passes. A kind of a later release would otherwise block all changes of the cluster.
    return frozenset(text.replace(",", " ").split())


ACCEPTED: Final = Label(
    "swarmlet.accepted-risks",
    _parse_kinds,
    help="The risks that `status --accept` has accepted, with commas.",
    places=(Place.CLUSTER,),
    since="0.5",
    needs_upgrade=never,
)
GROUP: Final = LabelGroup((ACCEPTED,))
