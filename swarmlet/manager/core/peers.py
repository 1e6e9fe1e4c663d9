"""The addresses at which the daemons of a cluster reach each other."""

from swarmlet.model.networks import node_address
from swarmlet.model.objects import Node
from swarmlet.rpc.core.messages import Peer
from swarmlet.state.store import StoreView


def daemon_host(node: Node) -> str:
    """The address of a node's daemon for other nodes; behind NAT, its overlay address."""
    return node_address(node.number) if node.behind_nat else node.status.addr


def manager_peers(view: StoreView) -> tuple[Peer, ...]:
    """The managers to which agents may connect."""
    return tuple(Peer(*entry) for entry in sorted(view.manager_addrs().items()))
