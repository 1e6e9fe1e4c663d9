"""Decides within tenths of a second which nodes have stopped answering pings.

Silence is counted in rounds of pings, not in seconds, and each round first reads the replies. So a
daemon that is slow, or was frozen, blames no other node. Nodes are named by their numbers.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

#: Seconds between two rounds.
ROUND: Final = 0.1

#: Rounds without a reply after which a near node is stalled. A distant one gets more.
MISSES: Final = 3

#: The rounds that a reply is expected to take before the first one has come, and at most.
FIRST_LAG: Final = 2
MAX_LAG: Final = 5

#: Rounds with a reply, in a row, after which a stalled node gets connections again.
ANSWERS: Final = 5

#: Seconds for which a node is pinged after a report of a connection. It covers the connections
#: that follow before the kernel sends the next report.
WATCH_FOR: Final = 0.7

#: Seconds after its last connection for which a node is also pinged when another one is overdue.
RECENT: Final = 300.0

#: Seconds after which a stalled node is left to the leader and to the regular probes.
LONGEST_STALL: Final = 60.0

#: Seconds for which a node is not watched after it has proved to ignore pings.
EXEMPT_FOR: Final = 60.0

#: The most nodes that are pinged at a time, so that the cost has a limit in large clusters.
MAX_WATCHED: Final = 64

#: Pings carry the number of their round in 16 bits.
_ROUND_NUMBERS: Final = 1 << 16


@dataclass
class _Watch:
    """The counts of one node's missed and answered pings, and until when it is pinged."""

    until: float
    misses: int = 0
    answers: int = 0
    is_stalled: bool = False
    #: Whether its unanswered pings have another cause than a stall.
    is_excused: bool = False


class StallDetector:
    """Chooses the nodes to ping in each round, and judges their replies."""

    def __init__(self) -> None:
        #: The number for the pings of this round.
        self.round = 0
        self._watches: dict[int, _Watch] = {}
        #: For each node, the whole rounds that its replies take.
        self._lags: dict[int, int] = {}
        self._connected_at: dict[int, float] = {}
        self._exempt_until: dict[int, float] = {}

    @property
    def watched(self) -> list[int]:
        return list(self._watches)

    @property
    def stalled(self) -> frozenset[int]:
        return frozenset(node for node, watch in self._watches.items() if watch.is_stalled)

    def on_connection(self, node: int, now: float) -> None:
        self._connected_at[node] = now
        self._watch(node, now)

    def excuse(self, node: int) -> None:
        """Record that a node is alive although it misses pings, as when it answers by TCP."""
        watch = self._watches.get(node)
        if watch is not None and not watch.is_excused:
            watch.is_excused = True
            watch.misses = 0  # it may just have come back, and answer the next ping too

    def begin_round(self, now: float, is_eligible: Callable[[int], bool]) -> None:
        """Choose the nodes to ping."""
        self.round = (self.round + 1) % _ROUND_NUMBERS
        # Nodes often fail together, and a request that left one for the next would fail.
        if any(map(self.is_in_doubt, self._watches)):
            for node, connected_at in self._connected_at.items():
                if now < connected_at + RECENT:
                    self._watch(node, now)
        self._watches = {
            node: watch
            for node, watch in self._watches.items()
            if is_eligible(node) and not _is_over(watch, now)
        }

    def is_in_doubt(self, node: int) -> bool:
        """Whether a node's reply is overdue, but it does not count as stalled yet."""
        watch = self._watches[node]
        return not watch.is_stalled and watch.misses > self._lag(node)

    def needs_other_probe(self, node: int) -> bool:
        """Whether to try a node by TCP too. A stalled one is tried once a second."""
        watch = self._watches[node]
        if watch.is_stalled:
            return watch.misses > 0 and watch.misses % round(1 / ROUND) == 0
        return self.is_in_doubt(node) and not watch.is_excused

    def end_round(self, replies: Mapping[int, int], now: float) -> None:
        """Judge the pinged nodes. ``replies`` has, by node, the round of the ping it answered."""
        silent: list[int] = []
        is_any_undecided = False
        for node, watch in list(self._watches.items()):
            if node in replies:
                self._on_reply(node, replies[node], now)
                continue
            watch.misses += 1
            watch.answers = 0
            # A doubt begins after one round trip, and the probes that follow need another.
            if watch.misses < 2 * self._lag(node) + MISSES:
                is_any_undecided |= watch.misses > 1 and not watch.is_stalled
            elif watch.is_excused:
                del self._watches[node]
                self._exempt_until[node] = now + EXEMPT_FOR
            elif not watch.is_stalled:
                silent.append(node)
        if is_any_undecided:
            return  # nodes that have failed together are avoided together
        for node in silent:
            self._watches[node].is_stalled = True
            self._watches[node].until = now + LONGEST_STALL

    def _on_reply(self, node: int, answered_round: int, now: float) -> None:
        lag = (self.round - answered_round) % _ROUND_NUMBERS
        # It falls slowly, since the long rounds of a busy daemon make every node seem near.
        self._lags[node] = min(max(lag, self._lag(node) - 1), MAX_LAG)
        watch = self._watches[node]
        watch.misses = 0
        watch.answers += 1
        watch.is_excused = False
        if watch.is_stalled and watch.answers >= ANSWERS:
            watch.is_stalled = False
            watch.until = now + WATCH_FOR

    def _lag(self, node: int) -> int:
        return self._lags.get(node, FIRST_LAG)

    def _watch(self, node: int, now: float) -> None:
        if watch := self._watches.get(node):
            watch.until = max(watch.until, now + WATCH_FOR)
        elif now >= self._exempt_until.get(node, now) and len(self._watches) < MAX_WATCHED:
            self._watches[node] = _Watch(until=now + WATCH_FOR)


def _is_over(watch: _Watch, now: float) -> bool:
    awaits_verdict = watch.misses > 0 and not watch.is_stalled
    return now >= watch.until and not awaits_verdict
