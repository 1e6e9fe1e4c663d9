"""Attaching plain containers to networks: their addresses, and the reasons for refusals."""

import pytest
from swarmlet.model.forwarding import Attachment
from swarmlet.model.objects import AttachedContainer, ContainerReport
from swarmlet.state import attachments
from swarmlet.state.commands import (
    AttachContainer,
    DeleteNetwork,
    DeleteNode,
    DetachContainers,
    Outcome,
    Refusal,
    ReportContainers,
)

from tests.fakes.world import World, a_network, a_node, a_service, address_owners


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("n1"), a_node("n2"))
    world.networks(
        a_network("open", subnet="10.9.0.0/29", attachable=True),
        a_network("part", subnet="10.9.1.0/24", ip_range="10.9.1.128/25", attachable=True),
        a_network("closed"),
    )
    return world


def a_container(
    *attached: Attachment, ident: str = "c1", name: str = "box", node_id: str = "n1"
) -> AttachContainer:
    container = AttachedContainer(id=ident, node_id=node_id, name=name, attachments=attached)
    return AttachContainer(container=container)


def at(network: str, address: str = "") -> Attachment:
    return Attachment(f"id-{network}", address)


def addresses(world: World, ident: str = "c1") -> list[str]:
    container = world.store.container(ident)
    return [] if container is None else [a.address for a in container.attachments]


def refusal_message(outcomes: list[Outcome]) -> str:
    (outcome,) = outcomes
    assert isinstance(outcome, Refusal)
    return outcome.message


def test_a_container_gets_an_address_in_each_network(world):
    world.ok(a_container(at("open"), at("part")))
    assert addresses(world) == ["10.9.0.2", "10.9.1.128"]
    assert address_owners(world.store, "id-open") == {"10.9.0.2": "c1"}


def test_repeated_attach_changes_nothing_and_a_new_network_is_added(world):
    world.ok(a_container(at("open")))
    before = world.store.container("c1")
    world.ok(a_container(at("open", "10.9.0.2")))
    assert world.store.container("c1") is before
    world.ok(a_container(at("part")))
    assert addresses(world) == ["10.9.0.2", "10.9.1.128"]


def test_container_may_request_a_subnet_address_outside_the_pool(world):
    free = world.store.free_addresses("id-part", world.now)
    world.ok(a_container(at("part", "10.9.1.7")))
    assert addresses(world) == ["10.9.1.7"]
    assert world.store.free_addresses("id-part", world.now) == free


def test_requested_address_is_granted_during_its_quarantine(world):
    world.ok(a_container(at("open", "10.9.0.5")))
    world.ok(DetachContainers(node_id="n1", ids=("c1",)))
    world.ok(a_container(at("open"), ident="c2"))
    assert addresses(world, "c2") == ["10.9.0.2"]
    world.ok(a_container(at("open", "10.9.0.5"), ident="c3"))
    assert addresses(world, "c3") == ["10.9.0.5"]


@pytest.mark.parametrize(
    ("attachment", "text"),
    [
        (at("closed"), "network closed not manually attachable"),
        (at("none"), "network id-none not found"),
        (at("open", "10.9.0.2"), "address 10.9.0.2 of network open is in use by service name-web"),
        (at("open", "10.9.0.3"), "10.9.0.3 of network open is in use by container old on node ho"),
        (at("open", "10.9.0.1"), "10.9.0.1 is no address for a container in network open: its sub"),
        (at("open", "10.9.0.7"), "its subnet is 10.9.0.0/29, its gateway 10.9.0.1"),
        (at("open", "10.9.1.3"), "10.9.1.3 is no address for a container in network open"),
        (at("open", "::1"), "::1 is no address for a container in network open"),
    ],
)
def test_invalid_attachment_is_refused_with_its_reason(world, attachment, text):
    world.service(a_service(networks=("open",), replicas=0))
    world.ok(a_container(at("open"), ident="c9", name="old"))
    assert text in refusal_message(world.do(a_container(at("part"), attachment)))
    assert world.store.container("c1") is None
    assert address_owners(world.store, "id-part") == {}


def test_second_address_in_the_same_network_is_refused(world):
    world.ok(a_container(at("open")))
    text = refusal_message(world.do(a_container(at("open", "10.9.0.4"))))
    assert text == "it is in network open already, as 10.9.0.2"


def test_a_full_network_names_the_node_that_fills_it(world):
    for number in range(4):
        world.ok(a_container(at("open"), ident=f"c{number}", node_id="n1"))
    world.ok(a_container(at("open"), ident="c8", node_id="n2"))
    assert refusal_message(world.do(a_container(at("open"), ident="c9"))) == (
        "network open has no free address in 10.9.0.0/29; "
        "containers on node host-n1 have 4 of its addresses"
    )


def test_attached_containers_of_a_node_are_limited(world, monkeypatch):
    monkeypatch.setattr(attachments, "MAX_CONTAINERS", 1)
    world.ok(a_container(at("open")), a_container(at("open"), ident="c2", node_id="n2"))
    world.ok(a_container(at("part")))
    refused = refusal_message(world.do(a_container(at("part"), ident="c3")))
    assert refused == "node host-n1 has 1 attached containers, and that is the most"


def test_node_cannot_change_another_nodes_containers(world):
    world.ok(a_container(at("open")))
    assert "is not of node n2" in refusal_message(world.do(a_container(at("part"), node_id="n2")))
    assert "is not of node n9" in refusal_message(
        world.do(a_container(at("part"), node_id="n9", ident="c"))
    )
    report = ContainerReport("c1", "abc", "stolen", running=True)
    world.ok(ReportContainers(node_id="n2", reports=(report,)))
    world.ok(DetachContainers(node_id="n2", ids=("c1",)))
    container = world.store.container("c1")
    assert container is not None
    assert (container.name, container.running) == ("box", False)


def test_container_cannot_take_the_identifier_of_a_service(world):
    """The owners of addresses are distinguished by their identifiers."""
    world.service(a_service())
    refused = refusal_message(world.do(a_container(at("open"), ident="web")))
    assert refused == "web is the identifier of something else"


def test_a_container_leaves_one_network_or_all(world):
    world.ok(a_container(at("open"), at("part")))
    world.ok(DetachContainers(node_id="n1", ids=("c1",), network_id="id-closed"))
    assert len(addresses(world)) == 2
    world.ok(DetachContainers(node_id="n1", ids=("c1", "none"), network_id="id-open"))
    assert addresses(world) == ["10.9.1.128"]
    world.ok(DetachContainers(node_id="n1", ids=("c1",)))
    assert world.store.container("c1") is None
    assert address_owners(world.store, "id-part") == {}


def test_container_report_updates_its_status_and_keeps_its_addresses(world):
    world.ok(a_container(at("open")))
    report = ContainerReport("c1", "abc", "new", running=True)
    world.ok(ReportContainers(node_id="n1", reports=(report,)))
    container = world.store.container("c1")
    assert container is not None
    assert (container.container_id, container.name, container.running) == ("abc", "new", True)
    assert addresses(world) == ["10.9.0.2"]
    world.ok(ReportContainers(node_id="n1", reports=(report,)))
    assert world.store.container("c1") is container


def test_attached_containers_block_network_removal_until_their_node_is_removed(world):
    world.ok(a_container(at("open")), a_container(at("open"), ident="c2", name="two"))
    assert "network open is in use by container box on node host-n1 and 1 more" in refusal_message(
        world.do(DeleteNetwork(id="id-open"))
    )
    node = world.store.node("n1")
    assert node is not None
    world.ok(DeleteNode(id="n1", expect=node.version), DeleteNetwork(id="id-open"))
    assert world.store.attached_containers() == []
