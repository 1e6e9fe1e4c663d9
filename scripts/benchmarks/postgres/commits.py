"""What follows from the commits that clients have seen acknowledged. Pure."""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple


class Server(NamedTuple):
    """One run of PostgreSQL. All hosts of a playground have the same clock."""

    started_at: float
    address: str


class Commit(NamedTuple):
    """A row, the host at which its client came in, and when it was sent and acknowledged."""

    number: int
    entry: str
    server: Server
    sent_at: float
    acknowledged_at: float


def longest_wait(commits: Iterable[Commit], since: float, until: float) -> float:
    """The longest time within a span in which none of the commits was acknowledged."""
    times = sorted(c.acknowledged_at for c in commits if since < c.acknowledged_at < until)
    return max(later - earlier for earlier, later in pairwise((since, *times, until)))


def by_replaced_servers(commits: Sequence[Commit]) -> list[Commit]:
    """The commits that a server took after a newer server had acknowledged one.

    An earlier commit does not count, however late its answer arrives: the successor may have it.
    """
    first: dict[Server, float] = {}
    for commit in sorted(commits, key=lambda commit: commit.acknowledged_at):
        first.setdefault(commit.server, commit.acknowledged_at)
    replaced_at = {
        server: min((at for other, at in first.items() if other > server), default=float("inf"))
        for server in first
    }
    return [commit for commit in commits if commit.sent_at > replaced_at[commit.server]]
