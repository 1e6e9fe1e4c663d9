"""A node's requests to attach plain containers, and the records that other nodes receive."""

import pytest
from msgspec.structs import replace
from swarmlet.errors import FailedPrecondition, InvalidInput, NotAllowed
from swarmlet.manager.attachments import AttachmentHandler
from swarmlet.model.forwarding import Attachment, TaskRecord
from swarmlet.model.networks import Ipam, IpamConfig, NetworkSpec
from swarmlet.model.objects import AttachedContainer, ContainerReport, Network
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import (
    AttachRequest,
    ContainersRequest,
    ContainersResponse,
    DetachRequest,
    NetworkRequest,
    NetworkResponse,
    ReportContainersRequest,
)
from swarmlet.rpc.core.messages import ForwardingUpdate
from swarmlet.rpc.listener import RemoteNode
from swarmlet.state.commands import DeleteNode, PutNetwork

from tests.fakes.world import address_owners
from tests.unit.manager.rig import Agent, Rig

IDENT = "c" * 25


def caller(node_id: str) -> RemoteNode:
    return RemoteNode(node_id, Role.WORKER, "", "10.0.0.9")


@pytest.fixture
async def rig():
    """A manager that leads, workers ``w1`` and ``w2``, and an attachable network ``net``."""
    rig = Rig()
    await rig.init_cluster()
    for node_id in ("w1", "w2"):
        await rig.node(node_id, addr="10.0.0.9")
    ipam = Ipam(config=(IpamConfig(subnet="10.9.0.0/24"),))
    spec = NetworkSpec(name="net", ipam=ipam, attachable=True)
    await rig.proposer.propose(PutNetwork(network=Network(id="net", spec=spec)))
    return rig


@pytest.fixture
def handler(rig):
    return AttachmentHandler(rig.replica, rig.proposer)


def a_container(**fields: object) -> AttachedContainer:
    container = AttachedContainer(
        id=IDENT, node_id="w1", name="box", attachments=(Attachment("net", "", ("alias",)),)
    )
    return replace(container, **fields)


async def attach(handler: AttachmentHandler, by: str = "w1", **fields: object) -> str:
    """Attach a container and return its address."""
    request = AttachRequest(container=a_container(**fields))
    answer = await handler.handle(request, caller(by))
    assert isinstance(answer, ContainersResponse)
    return answer.containers[0].attachments[0].address


async def test_attach_returns_a_committed_address(rig, handler, autojump_clock):
    assert await attach(handler) == "10.9.0.2"
    assert address_owners(rig.replica.view, "net") == {"10.9.0.2": IDENT}
    own = await handler.handle(ContainersRequest(), caller("w1"))
    assert isinstance(own, ContainersResponse)
    assert [c.name for c in own.containers] == ["box"]
    others = await handler.handle(ContainersRequest(), caller("w2"))
    assert others == ContainersResponse(containers=())


async def test_a_node_can_attach_and_change_only_its_own_containers(rig, handler, autojump_clock):
    """Nor can the request set the container's running flag or version."""
    await attach(handler, "w2", node_id="w1", running=True, version=99)
    stored = rig.replica.view.container(IDENT)
    assert stored is not None
    assert (stored.node_id, stored.running) == ("w2", False)
    with pytest.raises(NotAllowed):
        await attach(handler, "w1")
    report = ContainerReport(IDENT, "abc", "mine", running=True)
    await handler.handle(ReportContainersRequest(reports=(report,)), caller("w1"))
    await handler.handle(DetachRequest(ids=(IDENT,)), caller("w1"))
    assert rig.replica.view.container(IDENT) is stored


async def test_requests_of_a_removed_node_are_refused(rig, handler, autojump_clock):
    await rig.proposer.propose(DeleteNode(id="w1", expect=rig.the_node("w1").version))
    for request in (AttachRequest(container=a_container()), ContainersRequest()):
        with pytest.raises(NotAllowed, match="removed"):
            await handler.handle(request, caller("w1"))


@pytest.mark.parametrize(
    "fields",
    [
        {"id": "short"},
        {"id": "C" * 25},
        {"attachments": ()},
        {"name": "n" * 256},
        {"attachments": (Attachment("net", "", ("a" * 256,)),)},
        {"attachments": (Attachment("net", "", ("alias",) * 4000),)},
        {"hostname": "h" * 256},
    ],
)
async def test_a_malformed_or_oversized_container_is_refused(handler, fields):
    request = AttachRequest(container=a_container(**fields))
    with pytest.raises(InvalidInput):
        await handler.handle(request, caller("w1"))


async def test_a_container_report_with_an_oversized_name_is_refused(handler):
    report = ContainerReport(IDENT, "abc", "n" * 256, running=True)
    with pytest.raises(InvalidInput):
        await handler.handle(ReportContainersRequest(reports=(report,)), caller("w1"))


async def test_attach_to_an_address_in_use_names_its_owner(handler):
    await attach(handler)
    requested = (Attachment("net", "10.9.0.2"),)
    with pytest.raises(FailedPrecondition, match="in use by container box on node w1"):
        await attach(handler, "w2", id="d" * 25, attachments=requested)


async def next_update(agent: Agent) -> ForwardingUpdate:
    message = await agent.channel.receive()
    assert isinstance(message, ForwardingUpdate)
    return message


async def next_task_records(agent: Agent) -> tuple[TaskRecord, ...]:
    """The next records of tasks and containers, skipping updates about nodes."""
    while not (message := await next_update(agent)).tasks:
        pass
    return message.tasks


async def test_nodes_in_a_network_receive_the_record_of_an_attached_container(
    rig, handler, autojump_clock
):
    """The container's own node receives it too; a node outside the network does not."""
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        await near.welcomed()
        await attach(handler)
        (record,) = await next_task_records(near)
        assert record == TaskRecord(
            id=IDENT,
            service_id="",
            name="box",
            node=2,
            attachments=(Attachment("net", "10.9.0.2", ("alias",)),),
        )
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        assert far.forwarding[0].tasks == ()
        report = ContainerReport(IDENT, "abc", "new", running=True)
        await handler.handle(ReportContainersRequest(reports=(report,)), caller("w1"))
        (record,) = await next_task_records(near)
        assert (record.name, record.container_id, record.serving) == ("new", "abc", True)
        await attach(handler, "w2", id="d" * 25)
        assert {task.id for task in await next_task_records(far)} == {IDENT, "d" * 25}
        await handler.handle(DetachRequest(ids=(IDENT,)), caller("w1"))
        while IDENT not in (await next_update(far)).gone:
            pass


async def test_a_network_is_found_by_name_or_id_prefix(handler):
    async def requested(wanted: str) -> str | None:
        answer = await handler.handle(NetworkRequest(wanted=wanted), caller("w1"))
        assert isinstance(answer, NetworkResponse)
        return answer.network.id if answer.network else None

    assert [await requested(name) for name in ("net", "ne")] == ["net"] * 2
    assert [await requested(name) for name in ("fron", "")] == [None] * 2


async def test_an_ambiguous_network_id_prefix_is_an_error(handler):
    """An exact ID or name still wins."""
    for ident, name in (("nest1", "first"), ("nest2", "nest")):
        spec = NetworkSpec(name=name, attachable=True)
        await handler._proposer.propose(PutNetwork(network=Network(id=ident, spec=spec)))
    for wanted, ident in (("nest1", "nest1"), ("nest", "nest2")):
        answer = await handler.handle(NetworkRequest(wanted=wanted), caller("w1"))
        assert isinstance(answer, NetworkResponse)
        assert answer.network is not None
        assert answer.network.id == ident
    with pytest.raises(InvalidInput, match="network nes is ambiguous") as refused:
        await handler.handle(NetworkRequest(wanted="nes"), caller("w1"))
    assert refused.value.advice == "use the identifier: nest1, nest2"
