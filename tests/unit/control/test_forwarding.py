"""The forwarding records that nodes receive."""

from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.model.objects import Node, NodeDescription, NodeStatus, TaskState
from swarmlet.model.specs import Availability, NodeSpec, Platform, Resources, Role

from tests.fakes import world as fakes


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


def test_only_the_record_of_a_task_with_a_host_name_says_whether_it_has_a_process():
    """Otherwise the records of all other tasks would change needlessly at each start."""
    world = fakes.World()
    world.nodes(fakes.a_node("a"))
    world.networks(fakes.a_network("net"))
    world.service(fakes.a_service(replicas=1, networks=("id-net",)))
    world.settle()
    (task,) = world.wanted()

    def no_process(hostname, **status):
        spec = replace(task.spec, container_spec=replace(task.spec.container, hostname=hostname))
        changed = replace(task, spec=spec, status=replace(task.status, **status))
        return forwarding.task_record(world.store, changed).no_process

    assert no_process("n1", state=TaskState.READY)
    assert no_process("n1", state=TaskState.RUNNING, halted=True)
    assert not no_process("n1", state=TaskState.STARTING)
    assert not no_process("", state=TaskState.READY)


def test_the_slot_template_in_a_network_alias_is_filled_in_for_each_task():
    world = fakes.World()
    world.nodes(fakes.a_node("a"))
    world.networks(fakes.a_network("net"))
    world.service(fakes.a_service(replicas=2, networks=("id-net",)))
    world.settle()
    task = max(world.wanted(), key=lambda task: task.slot)
    attachment = replace(task.attachments[0], aliases=("web", "web-{{.Task.Slot}}"))
    record = forwarding.task_record(world.store, replace(task, attachments=(attachment,)))
    assert record.attachments[0].aliases == ("web", "web-2")
