"""Risks are missing protections, such as backups. Unlike problems, they raise no alarm."""

import enum
from typing import Final

import msgspec

from swarmlet.model.access import stack_patterns
from swarmlet.model.labels import Label, LabelGroup, Place, never


class RiskKind(enum.StrEnum):
    """The kinds of risks, in the order in which lists show them."""

    ANONYMOUS_DATA = "anonymous-data"
    LOOSE_JOURNAL = "loose-journal"
    NO_BACKUP = "no-backup"
    LONG_PAUSE = "long-pause"
    UNLOGGED_TABLES = "unlogged-tables"
    NO_RECEIVER = "no-receiver"
    NO_HEARTBEAT = "no-heartbeat"
    EMPTY_VOLUME = "empty-volume"
    ONE_DISK = "one-disk"
    UNMANAGED_DATA = "unmanaged-data"
    LOCKED_OUT = "locked-out"
    NO_ROOM = "no-room"

    @property
    def concerns_stacks(self) -> bool:
        """Whether a stack can have this risk. The others belong to the cluster as a whole."""
        return self not in {self.NO_RECEIVER, self.NO_HEARTBEAT, self.NO_ROOM}


class Risk(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A missing protection: what a single failure would cost, and the command to prevent it."""

    #: A :class:`RiskKind`, or a kind of a later release.
    kind: str
    title: str
    advice: str
    is_accepted: bool = msgspec.field(default=False, name="Accepted")
    #: The command that accepts the risk; "" for a caller who may not.
    acceptance: str = ""
    #: "" for the cluster itself and for services outside stacks, and from swarmlet 0.5.
    stack: str = ""


def acceptance_entry(kind: str, selector: str) -> str:
    """The entry in :data:`ACCEPTED` for a stack or a pattern of stacks, or with "" for all."""
    return f"{kind}:{selector}" if selector else kind


def accepting_selectors(entries: frozenset[str], kind: str, selector: str) -> list[str]:
    """The stacks and patterns whose entries accept a risk for ``selector``; "" stands for all."""
    candidates = ("", *stack_patterns.wider_patterns(selector), selector)
    return [each for each in candidates if acceptance_entry(kind, each) in entries]


def _parse_kinds(text: str) -> frozenset[str]:
    # Any word passes. A kind of a later release would otherwise block all changes of the cluster.
    return frozenset(text.replace(",", " ").split())


ACCEPTED: Final = Label(
    "swarmlet.accepted-risks",
    _parse_kinds,
    help="The risks that `status --accept` has accepted, with commas: `RISK` or `RISK:STACK`.",
    places=(Place.CLUSTER,),
    since="0.5",
    needs_upgrade=never,
)
GROUP: Final = LabelGroup((ACCEPTED,))
