"""Checks that a leader's state continues the state of the last leader that a node followed.

Terms and indexes cannot show this: a manager that starts from an old copy of its disk reuses them,
and overtakes them in time. So each leadership writes a random name into the state, its epoch, and
each node stores the last epoch and index that it received.
"""

import enum
from collections.abc import Collection, Sequence
from typing import Final

import msgspec

#: Number of epochs that the state keeps. A node that was away for more leaderships is checked by
#: its index alone.
EPOCHS_KEPT: Final = 256


class Epoch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One leader's term, with a random ID. ``after`` is the last log index before the term."""

    id: str
    after: int


class LeaderPosition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The epoch and index of a leader's state, as last sent to a node.

    ``generation`` grows with each ``init --force-new-cluster``. ``epoch`` is "" while the managers
    write an older format. ``signature`` proves to managers that no worker forged it.
    """

    generation: int = 0
    epoch: str = ""
    index: int
    voters: tuple[str, ...] = ()
    signature: bytes = b""


class Descent(enum.Enum):
    """Whether the managers' state continues, or diverges from, the state that a node last saw."""

    #: The managers' state continues the position, or an operator has chosen it instead.
    CONTINUES = enum.auto()
    #: These managers had the state of the position, and have lost it.
    ROLLED_BACK = enum.auto()
    #: Other managers had that state: the node has followed a second cluster.
    OTHER_CLUSTER = enum.auto()


def contains(epochs: Sequence[Epoch], index: int, position: LeaderPosition) -> bool:
    """Whether the managers' state includes all log entries that a node saw up to ``position``."""
    if not position.epoch:
        return position.index <= index
    ends = [*(epoch.after for epoch in epochs[1:]), index]
    for epoch, end in zip(epochs, ends, strict=False):
        if epoch.id == position.epoch:
            return position.index <= end
    return len(epochs) == EPOCHS_KEPT and position.index <= epochs[0].after


def judge_descent(
    position: LeaderPosition,
    *,
    generation: int,
    epochs: Sequence[Epoch],
    index: int,
    voters: Collection[str],
    known_voters: Collection[str],
) -> Descent:
    """Check whether the managers' state continues the one that a node last saw (``position``).

    A quorum of ``voters`` has confirmed the state. ``known_voters`` are the position's voters that
    are still nodes in it: removing them all abandons a cluster that was forced to split off.
    """
    if position.generation < generation:
        return Descent.CONTINUES
    if position.generation == generation and contains(epochs, index, position):
        return Descent.CONTINUES
    if len(voters) == 1 or 2 * len(set(voters) & set(position.voters)) > len(voters):
        return Descent.ROLLED_BACK
    if position.generation > generation and not known_voters:
        return Descent.CONTINUES
    return Descent.OTHER_CLUSTER
