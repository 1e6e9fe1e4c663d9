"""The chains of table ``bridge swarmlet``, which stop frames between the ports of our bridges.

The bridge answers ARP for every neighbour, so all packets go through the rules of the IP layer.
"""

from collections.abc import Sequence
from typing import Final

from swarmlet.net.plan.constants import REDIRECTED
from swarmlet.net.plan.ruleset import NftChain

#: The kernel treats a frame of VLAN 0 as untagged, but rules cannot see its payload.
_TAGGED: Final = "ether type { 8021q, 8021ad }"

#: A port with a known owner may send only from the addresses that its engine assigned.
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
    """The bridge chains of a node whose bridges have these subnets.

    They apply to all bridges of the host, so they match no other subnet.
    """
    local = f"{{ {', '.join(subnets)} }}"
    unclaimed = (
        f"ether type ip ip saddr {local} ip saddr != @unclaimed drop",
        f"ether type arp arp saddr ip {local} arp saddr ip != @unclaimed drop",
    )
    fields = ("arp saddr ip", "arp daddr ip", "ip saddr", "ip daddr")
    return {
        # Before bridge-nf's connection tracking (-200) and before MAC learning, so a forged packet
        # creates no flow and diverts no traffic.
        "ports": NftChain(
            ("iifname @owned goto owned", "goto strange"),
            "type filter hook prerouting priority -300",
        ),
        "owned": _OWNED,
        # Unidentified ports and other programs' bridges may not use a known port's addresses.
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
