"""The other nodes as this one sees them, without managers (:mod:`swarmlet.agent.lookout`)."""

from collections.abc import Set as AbstractSet

from msgspec.structs import replace

from swarmlet.clock import Rng
from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.forwarding import ForwardingTables, Reachability
from swarmlet.model.networks import node_address
from swarmlet.net.kernel.ping import SMALL, ping_peers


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
