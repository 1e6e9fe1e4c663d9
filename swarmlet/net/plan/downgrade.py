"""Connection marks that let a node return to version 0.2 without losing open connections.

That version stores the node that a client connected to in bits 16 to 27 of the mark. Tailscale uses
some of these bits, so they are set only while the cluster has a node of an older version.
"""

from typing import Final

from msgspec.structs import replace

from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE
from swarmlet.net.plan.ruleset import IP_TABLE, NftChain, NftSet, NftTable, NftType
from swarmlet.net.plan.topology import Topology

_ENTRY_SHIFT: Final = 16

_MARK: Final = NftChain(
    (
        (
            f'ct state new iifname {{ "{DEVICE}", "{ENCRYPTED_DEVICE}" }} '
            "ct mark set ct original zone map @old_entries"
        ),
    ),
    "type filter hook prerouting priority mangle - 5",
)


def entry_marks(topology: Topology) -> NftTable:
    """The map and the chain that set the marks of version 0.2; empty once all nodes are upgraded.

    A node that is still joining has no hostname, and has not reported its version yet.
    """
    if all(peer.network_version or not peer.hostname for peer in topology.peers.values()):
        return IP_TABLE
    marks = {n: n << _ENTRY_SHIFT for n in topology.peers if n != topology.me}
    entries = NftSet((NftType.ZONE,), marks, NftType.CONNECTION_MARK)
    return replace(IP_TABLE, sets={"old_entries": entries}, chains={"old_entry": _MARK})
