"""Published ports need addresses for their tasks: there are as many as it takes."""

import pytest
from msgspec.structs import replace
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import PortConfig
from swarmlet.state import snapshot
from swarmlet.state.commands import (
    DeleteNetwork,
    DeleteService,
    PutNetwork,
    PutService,
    Refusal,
    decode,
    encode,
)
from swarmlet.state.formats import FIRST
from swarmlet.state.fsm import apply

from tests.fakes.world import World, a_network, a_node, a_service

PORT = (PortConfig(target_port=80),)


def a_world(*, subnet: str = "", nodes: int = 1) -> World:
    world = World()
    world.nodes(*(a_node(f"n{i}", cpus=4000) for i in range(nodes)))
    world.networks(a_network("ingress", subnet=subnet), a_network("other"))
    return world


def publish(world: World, count: int, *, replicas: int = 1, first: int = 0) -> None:
    for number in range(first, first + count):
        world.service(a_service(f"s{number}", replicas=replicas, ports=PORT))


def test_hundreds_of_published_services_run_with_several_replicas():
    world = a_world(nodes=3)
    publish(world, 300, replicas=3)
    world.run()
    tasks = [task for task in world.store.tasks() if task.status.state is TaskState.RUNNING]
    assert len(tasks) == 900
    assert len({place.address for task in tasks for place in task.attachments}) == 900
    first, *others = [network.spec.name for network in world.store.ingress_networks()]
    assert first == "ingress"
    assert set(others) == {"ingress-2", "ingress-3", "ingress-4", "ingress-5"}
    assert len({network.subnet for network in world.store.networks()}) == 6


def test_a_cluster_of_the_first_release_grows_as_soon_as_its_format_does():
    """At its 127th service it had no address left, and none for the tasks of some."""
    world = a_world()
    apply(world.store, decode(encode((), world.now, FIRST)), world.store.index + 1)
    wishes = [PutService(service=a_service(f"s{i}", ports=PORT), expect=0) for i in range(260)]
    old = apply(world.store, decode(encode(tuple(wishes), world.now, FIRST)), 10)
    assert (
        old[252:]
        == [None]
        + [Refusal("precondition", "network ingress has no free address in 10.0.0.0/24")] * 7
    )
    world.ok(wishes[-1])
    world.run()
    assert len(world.running("s0")) == 3


def test_a_service_stays_where_it_is():
    """Any of these networks is as good as another: nothing is replaced for that."""
    world = a_world()
    publish(world, 200)
    world.run()
    service = world.found("s199")
    (place,) = service.attachments
    running = world.running("s199")
    assert {a.network_id for task in running for a in task.attachments} != {place.network_id}
    world.service(service, updating=True)
    world.finish("s199")
    assert world.running("s199") == running
    assert world.found("s199").attachments == (place,)


def test_a_subnet_that_somebody_chose_is_kept_and_when_it_is_full_there_is_a_way_out():
    world = a_world(subnet="10.9.0.0/28")
    publish(world, 13)
    (refused,) = world.do(PutService(service=a_service("web", ports=PORT), expect=0))
    assert isinstance(refused, Refusal)
    assert refused.message.startswith("network ingress has no free address in 10.9.0.0/28: move")
    assert [network.subnet for network in world.store.ingress_networks()] == ["10.9.0.0/28"]
    world.service(a_service("s0", ports=PORT, networks=("other",)))
    world.pass_time(11)
    world.ok(PutService(service=a_service("web", ports=PORT), expect=0))


def test_with_the_first_network_of_published_ports_all_are_removed():
    """Then somebody can make one as he wants it."""
    world = a_world()
    publish(world, 254)
    world.run()
    (in_use,) = world.do(DeleteNetwork(id="id-ingress"))
    assert isinstance(in_use, Refusal)
    world.ok(*(DeleteService(id=f"s{i}") for i in range(254)))
    world.run()
    world.ok(DeleteNetwork(id="id-ingress"))
    assert world.store.ingress_networks() == []
    world.ok(PutNetwork(network=a_network("ingress", subnet="10.9.0.0/20")))


@pytest.mark.parametrize(("level", "subnet"), [(6, "10.0.4.0/24"), (7, "10.77.0.0/24")])
def test_a_further_one_keeps_clear_of_what_nodes_route(level, subnet):
    """But for a route as wide as the pool, which leaves no other choice."""
    world = a_world()
    (node,) = world.store.nodes()
    assert node.description is not None
    routed = ("10.0.2.0/23", "10.76.5.0/24", "10.0.0.0/8", "rubbish")
    world.nodes(replace(node, description=replace(node.description, subnets=routed)))
    wishes = [PutService(service=a_service(f"s{i}", ports=PORT), expect=0) for i in range(254)]
    apply(world.store, decode(encode(tuple(wishes), world.now, level)), world.store.index + 1)
    assert world.store.ingress_networks()[1].subnet == subnet
    again = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert again.ingress_networks() == world.store.ingress_networks()
