"""The chains of table ``bridge swarmlet``: nothing passes from port to port of our bridges.

All goes up to the IP layer, where rules are: the bridge answers ARP for every neighbour.
"""

from collections.abc import Sequence
from typing import Final

from swarmlet.net.plan.constants import REDIRECTED
from swarmlet.net.plan.ruleset import NftChain

#: A frame of VLAN 0 has a priority only: the kernel takes what it carries as if there were no tag.
#: Rules do not see what that is.
_TAGGED: Final = "ether type { 8021q, 8021ad }"

#: From a container that is known: with what its engine gave it, and nothing else.
_OWNED: Final = NftChain(
    (
        f"{_TAGGED} drop",
        "iifname . ether saddr != @macs drop",
        "ether type ip iifname . ip saddr != @pins drop",
        "ether type arp iifname . arp saddr ether != @macs drop",
        "ether type arp iifname . arp saddr ip != @pins drop",
    )
)


def bridge_chains(subnets: Sequence[str]) -> dict[str, NftChain]:
    """The chains of a node whose bridges have these subnets.

    Frames of all bridges of the host pass them, so they name no other network's subnet.
    """
    local = f"{{ {', '.join(subnets)} }}"
    unclaimed = (
        f"ether type ip ip saddr {local} ip saddr != @unclaimed drop",
        f"ether type arp arp saddr ip {local} arp saddr ip != @unclaimed drop",
    )
    fields = ("arp saddr ip", "arp daddr ip", "ip saddr", "ip daddr")
    return {
        # Before connection tracking of bridge-nf (-200 in its own way), and before the bridge
        # learns who is where: a forged packet is no flow, and draws nobody else's packets.
        "ports": NftChain(
            ("iifname @owned goto owned", "goto strange"),
            "type filter hook prerouting priority -300",
        ),
        "owned": _OWNED,
        # From one that is not known yet (or from a bridge of others): nothing of a known one's.
        "strange": NftChain(
            (
                f"ether daddr @gateways {_TAGGED} drop",
                "ether saddr @taken drop",
                "ether type arp arp saddr ether @taken drop",
                *(unclaimed if subnets else ()),
            )
        ),
        "across": NftChain(
            (
                f"meta mark and {REDIRECTED:#x} != 0 accept",
                *(f"{field} {local} drop" for field in fields if subnets),
            ),
            "type filter hook forward priority -10",
        ),
    }
