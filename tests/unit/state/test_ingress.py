"""Ingress networks: more are created when published services need more addresses."""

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
    assert len({attachment.address for task in tasks for attachment in task.attachments}) == 900
    first, *others = [network.spec.name for network in world.store.ingress_networks()]
    assert first == "ingress"
    assert set(others) == {"ingress-2", "ingress-3", "ingress-4", "ingress-5"}
    assert len({network.subnet for network in world.store.networks()}) == 6


def test_full_ingress_network_of_format_5_grows_once_the_format_is_raised():
    """In format 5, about 127 published services with one task each use up all addresses."""
    world = a_world()
    apply(world.store, decode(encode((), world.now, FIRST)), world.store.index + 1)
    commands = [PutService(service=a_service(f"s{i}", ports=PORT), expect=0) for i in range(260)]
    old = apply(world.store, decode(encode(tuple(commands), world.now, FIRST)), 10)
    assert (
        old[252:]
        == [None]
        + [Refusal("precondition", "network ingress has no free address in 10.0.0.0/24")] * 7
    )
    world.ok(commands[-1])
    world.run()
    assert len(world.running("s0")) == 3


def test_service_keeps_its_ingress_network_and_its_tasks_through_an_update():
    """All ingress networks are equivalent, so no task is replaced for being in another one."""
    world = a_world()
    publish(world, 200)
    world.run()
    service = world.found("s199")
    (attachment,) = service.attachments
    running = world.running("s199")
    assert {a.network_id for task in running for a in task.attachments} != {attachment.network_id}
    world.service(service, updating=True)
    world.finish("s199")
    assert world.running("s199") == running
    assert world.found("s199").attachments == (attachment,)


def test_full_ingress_network_with_a_chosen_subnet_refuses_services_with_advice():
    world = a_world(subnet="10.9.0.0/28")
    publish(world, 13)
    (refused,) = world.do(PutService(service=a_service("web", ports=PORT), expect=0))
    assert isinstance(refused, Refusal)
    assert refused.message.startswith("network ingress has no free address in 10.9.0.0/28: move")
    assert [network.subnet for network in world.store.ingress_networks()] == ["10.9.0.0/28"]
    world.service(a_service("s0", ports=PORT, networks=("other",)))
    world.pass_time(11)
    world.ok(PutService(service=a_service("web", ports=PORT), expect=0))


def test_removing_the_first_ingress_network_removes_all_of_them():
    """A user can then create one with other settings."""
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
def test_additional_ingress_network_avoids_subnets_that_nodes_route(level, subnet):
    """A route that covers the whole pool is ignored, because it would leave no subnet."""
    world = a_world()
    (node,) = world.store.nodes()
    assert node.description is not None
    routed = ("10.0.2.0/23", "10.76.5.0/24", "10.0.0.0/8", "rubbish")
    world.nodes(replace(node, description=replace(node.description, subnets=routed)))
    commands = [PutService(service=a_service(f"s{i}", ports=PORT), expect=0) for i in range(254)]
    apply(world.store, decode(encode(tuple(commands), world.now, level)), world.store.index + 1)
    assert world.store.ingress_networks()[1].subnet == subnet
    again = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert again.ingress_networks() == world.store.ingress_networks()
