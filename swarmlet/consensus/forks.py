"""Two clusters of one: a manager went on alone, and a majority of the others came back without it.

Who goes on alone does so in a term far from any that the others know, and notes the last term that
both share: its fork (docs/design/consensus.md). Whatever has a later term and is not of its own log
was written by the others since, and may have been acknowledged to somebody.
"""

from collections.abc import Sequence
from typing import Final

from swarmlet.consensus.entries import REGULAR
from swarmlet.consensus.wal import Wal

#: Terms between the last one that a member knows and the one in which it goes on alone: entries
#: are told apart by index and term, and the others may have written some that it never heard of.
FORSAKEN_TERMS: Final = 1 << 20


def fork_term(forks: Sequence[int], term: int) -> int | None:
    """The last term that one who is in ``term`` shares with a cluster; None if it is of it."""
    return next((fork for fork in forks if term < fork + FORSAKEN_TERMS), None)


def has_own_writes(wal: Wal, fork: int) -> bool:
    """Whether a log holds commands of later terms than ``fork``, or held some: a snapshot may."""
    for position in reversed(range(len(wal))):
        command, _, term = wal[position]
        if term <= fork:
            return False
        if command[0] == REGULAR:
            return True
    return True
