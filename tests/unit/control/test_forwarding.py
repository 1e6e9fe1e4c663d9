"""What nodes are told to forward by."""

from swarmlet.control import forwarding
from swarmlet.model.objects import Node, NodeDescription, NodeStatus
from swarmlet.model.specs import Availability, NodeSpec, Platform, Resources, Role


def a_node(data_addr: str = "") -> Node:
    description = NodeDescription(
        hostname="n", platform=Platform(), resources=Resources(), data_addr=data_addr
    )
    return Node(
        id="n",
        spec=NodeSpec(role=Role.WORKER, availability=Availability.ACTIVE),
        role=Role.WORKER,
        number=1,
        status=NodeStatus(addr="10.0.0.1"),
        description=description,
    )


def test_packets_reach_a_node_at_the_address_that_it_has_for_them():
    """Where the others find its daemon is where they send packets, unless it says otherwise."""
    reached = [
        forwarding.peer_record(a_node()),
        forwarding.peer_record(a_node(data_addr="192.168.7.1")),
    ]
    assert [peer and peer.addr for peer in reached] == ["10.0.0.1", "192.168.7.1"]
