"""The forwarding records that nodes receive."""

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


def test_a_peer_record_uses_the_data_address_of_its_node():
    """Without a data address, packets go to the address of the node's daemon."""
    peers = [
        forwarding.peer_record(a_node()),
        forwarding.peer_record(a_node(data_addr="192.168.7.1")),
    ]
    assert [peer and peer.addr for peer in peers] == ["10.0.0.1", "192.168.7.1"]
