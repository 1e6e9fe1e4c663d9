"""Looks whether the firewalls of other programs on this host refuse what this node needs."""

from collections.abc import Collection

from swarmlet.errors import ForwardingFailed
from swarmlet.model.diagnostics import FirewallBlock, TrafficKind
from swarmlet.net.firewall import FirewallRuleset, Packet
from swarmlet.net.nft import Nft


async def find_firewall_blocks(
    nft: Nft, samples: Collection[Packet]
) -> tuple[tuple[FirewallBlock, ...], tuple[str, ...]]:
    """Chains of other programs that refuse ``samples``; who may refuse other nodes' packets.

    Raises ForwardingFailed.
    """
    listing = await nft.list_json("ruleset")
    try:
        ruleset = FirewallRuleset(listing or b'{"nftables": []}')
    except (ValueError, KeyError, TypeError) as exc:
        raise ForwardingFailed("nft", f"unexpected output: {exc!r}") from exc
    from_nodes = [p for p in samples if p.hook == "input" and p.traffic is not TrafficKind.NAMES]
    return ruleset.blocking_chains(samples), ruleset.suspect_chains(from_nodes)
