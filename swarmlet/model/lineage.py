"""Whether a cluster's state descends from the state that a node has obeyed.

Terms and indexes cannot tell: a manager that starts from an old copy of its disk uses the same ones
again, and overtakes them in time. So each leadership writes a random name into the state, its
epoch, and each node remembers the last epoch and index that it was told.
"""

import enum
from collections.abc import Collection, Sequence
from typing import Final

import msgspec

#: The format of commands that has epochs.
EPOCH_FORMAT: Final = 7

#: Epochs in the state. A node that was away for more leaderships is checked by its index alone.
EPOCHS_KEPT: Final = 256


class Epoch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One leadership. ``after`` is the index of the last command of the leaderships before it."""

    id: str
    after: int


class LeaderPosition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How far the state of a leader was when it spoke to a node.

    ``generation`` grows with each ``init --force-new-cluster``. ``epoch`` is "" while the managers
    write an older format. ``signature`` proves to managers that no worker made it up.
    """

    generation: int = 0
    epoch: str = ""
    index: int
    voters: tuple[str, ...] = ()
    signature: bytes = b""


class Descent(enum.Enum):
    """What a position says of the managers that are shown it."""

    #: Their state continues that of the position, or an operator has chosen it instead.
    CONTINUES = enum.auto()
    #: They had that state themselves, and have lost it.
    ROLLED_BACK = enum.auto()
    #: Other managers had it: the node has obeyed a second cluster.
    OTHER_CLUSTER = enum.auto()


def contains(epochs: Sequence[Epoch], index: int, position: LeaderPosition) -> bool:
    """Whether a state with these epochs, at this index, has all that a position stands for."""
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
    """Compare a position with a state that a quorum of ``voters`` has confirmed.

    ``known_voters`` are those of the position that are nodes in this state. To remove all of them
    gives up a cluster that was forced to continue without this one.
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
