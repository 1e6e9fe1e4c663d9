"""Probes the other nodes while no manager is reachable.

Managers detect failed nodes (docs/design/manager.md). Without them, a node would keep forwarding to
peers that have failed since. So it probes its peers over the data path. A peer that stops answering
gets no new connections. Its existing connections end only when a manager declares it down.
"""

from collections.abc import Awaitable, Callable, Mapping
from collections.abc import Set as AbstractSet
from typing import Final, NoReturn

import trio
from msgspec.structs import replace

from swarmlet.clock import Rng, Seconds, next_tick
from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.forwarding import ForwardingTables, Reachability
from swarmlet.model.networks import node_address
from swarmlet.net.kernel.ping import SMALL, ping_peers

# --- which nodes are silent ---------------------------------------------------------------------

#: Seconds without a manager before a node trusts its own eyes: elections and restarts are shorter.
ALONE_AFTER: Final = Seconds(5.0)

#: Seconds between two rounds of questions while alone.
ROUND: Final = Seconds(1.0)

#: Seconds between two rounds with a manager, to learn who answers at all: soon after the start
#: first, then seldom.
FIRST_IDLE_ROUND: Final = Seconds(2.0)
IDLE_ROUND: Final = Seconds(30.0)

#: With more peers than this, those pauses grow in proportion: every node asks every other one.
PEERS_PER_IDLE_ROUND: Final = 60

#: Rounds in a row without an answer. Each is a few questions already.
MISSES: Final = 2


class PeerProbeHistory:
    """Who answered, round after round. Pure."""

    def __init__(self) -> None:
        self._miss_counts: dict[int, int] = {}

    def record_round(self, replies: Mapping[int, bool]) -> frozenset[int]:
        """Take in a round: returns who was heard before and is silent now.

        Who was never heard may have a firewall that lets other packets pass.
        """
        missed: dict[int, int] = {}
        for number, reachable in replies.items():
            if reachable:
                missed[number] = 0
            elif number in self._miss_counts:
                missed[number] = self._miss_counts[number] + 1
        self._miss_counts = missed
        return frozenset(number for number, times in missed.items() if times >= MISSES)


class PeerMonitor:
    """Asks.

    ``disconnected_for`` is for how long no manager was there, ``ask`` has all nodes asked, by their
    numbers, ``on_change`` takes those that are silent.
    """

    def __init__(
        self,
        disconnected_for: Callable[[], Seconds],
        ask: Callable[[], Awaitable[Mapping[int, bool]]],
        on_change: Callable[[frozenset[int]], None],
    ) -> None:
        self._disconnected_for = disconnected_for
        self._probe_peers = ask
        self._on_change = on_change

    async def run(self) -> NoReturn:
        """Look out until cancelled."""
        answers, next_round, pause = PeerProbeHistory(), trio.current_time(), FIRST_IDLE_ROUND
        while True:
            is_disconnected = self._disconnected_for() >= ALONE_AFTER
            if not is_disconnected:
                self._on_change(frozenset())
            if is_disconnected or trio.current_time() >= next_round:
                replies = await self._probe_peers()
                silent = answers.record_round(replies)
                next_round = trio.current_time() + pause * max(
                    1, len(replies) / PEERS_PER_IDLE_ROUND
                )
                pause = Seconds(min(2 * pause, IDLE_ROUND))
                if is_disconnected:
                    self._on_change(silent)
            # Nothing is due before the next round, or before the node can count as alone.
            now = trio.current_time()
            due = min(next_round, now + ALONE_AFTER - self._disconnected_for()) - ROUND
            await trio.sleep_until(next_tick(now if is_disconnected else max(now, due), ROUND))


# --- probes -------------------------------------------------------------------------------------


async def probe_peers(tables: ForwardingTables, rng: Rng) -> dict[int, bool]:
    """Whether each node that managers call ready answers by the way that tasks' packets take.

    One that could not be asked is left out.
    """
    numbers = {
        node_address(peer.number): peer.number
        for peer in tables.peers.values()
        if peer.number != tables.me and peer.reach is Reachability.READY
    }
    reachable = (await ping_peers(list(numbers), mtu=SMALL, rng=rng)).round_trip
    return {
        numbers[address]: passage is Connectivity.WELL
        for address, passage in reachable.items()
        if passage is not Connectivity.UNTRIED
    }


def mark_suspects(tables: ForwardingTables, silent: AbstractSet[int]) -> ForwardingTables:
    """The tables with silent nodes as suspects."""
    peers = {
        ident: replace(peer, reach=Reachability.SUSPECT)
        if peer.number in silent and peer.reach is Reachability.READY
        else peer
        for ident, peer in tables.peers.items()
    }
    return replace(tables, peers=peers)
