"""What nodes are told to forward by, and that a task stops only when nobody sends it clients."""

from random import Random

import pytest
import trio
from swarmlet.manager.core import forwarding_sync
from swarmlet.manager.core.forwarding_sync import ChangeLog, ForwardingSync, RecordTable
from swarmlet.model.forwarding import TaskRecord
from swarmlet.model.networks import Ipam, IpamConfig, NetworkSpec
from swarmlet.model.objects import (
    ContainerStatus,
    Network,
    NodeState,
    NodeStatus,
    Service,
    TaskState,
    TaskStatus,
)
from swarmlet.model.specs import (
    ContainerSpec,
    EndpointSpec,
    NetworkAttachment,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmlet.rpc.core.messages import Assignments, ForwardingAck, ForwardingUpdate
from swarmlet.state.commands import (
    ChangeNodes,
    ChangeTasks,
    NodeChange,
    PutNetwork,
    PutService,
    ReportTasks,
    TaskChange,
    TaskReport,
)

from tests.unit.manager.rig import NOW, Agent, Rig


@pytest.fixture
async def rig():
    """A manager that leads, workers ``w1`` and ``w2``, and service ``s1`` in network ``net``."""
    rig = Rig()
    await rig.found()
    for node_id in ("w1", "w2"):
        await rig.node(node_id)
        status = NodeStatus(state=NodeState.READY, addr=f"10.99.0.{node_id[1:]}")
        await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id=node_id, status=status),)))
    spec = NetworkSpec(name="net", ipam=Ipam(config=(IpamConfig(subnet="10.9.0.0/24"),)))
    await rig.proposer.propose(PutNetwork(network=Network(id="net", spec=spec)))
    await put_service(rig, "net")
    return rig


async def put_service(rig: Rig, *networks: str) -> None:
    spec = ServiceSpec(
        name="web",
        task_template=TaskSpec(
            container_spec=ContainerSpec(image="busybox"),
            networks=tuple(NetworkAttachment(target=network) for network in networks),
        ),
    )
    known = rig.replica.view.service("s1")
    expect = known.version if known else 0
    await rig.proposer.propose(PutService(service=Service(id="s1", spec=spec), expect=expect))


async def runs(rig: Rig, task_id: str, node_id: str, *, halted: bool = False) -> None:
    """The node says that a task runs."""
    status = TaskStatus(state=TaskState.RUNNING, at=NOW, halted=halted)
    report = TaskReport(task_id, status)
    await rig.proposer.propose(ReportTasks(node_id=node_id, reports=(report,)))


async def shut_down(rig: Rig, task_id: str) -> None:
    change = TaskChange(id=task_id, desired=TaskState.SHUTDOWN)
    await rig.proposer.propose(ChangeTasks(changes=(change,)))


async def news(agent: Agent) -> ForwardingUpdate:
    """The next message that says what to forward by."""
    message = await agent.channel.receive()
    assert isinstance(message, ForwardingUpdate)
    return message


def task_ids(message: ForwardingUpdate) -> set[str]:
    return {record.id for record in message.tasks}


async def told_to_stop(agent: Agent) -> list[tuple[str, TaskState]]:
    """The tasks of the next order, and what is wanted of them."""
    order = await agent.hear()
    assert isinstance(order, Assignments)
    return [(t.task_id, t.desired) for t in order.tasks]


async def test_a_node_in_a_network_is_told_all_of_it(rig, autojump_clock):
    """And one that is in none only of nodes and networks."""
    await rig.task("t1", "w1", slot=1)
    async with rig.running() as nursery:
        near, far = await rig.agent(nursery, "w1"), await rig.agent(nursery, "w2")
        await near.welcomed()
        await far.welcomed()
    (told,) = near.forwarding
    assert told.full
    assert told.me == 2
    assert {peer.id: peer.addr for peer in told.peers} == {"w1": "10.0.0.9", "w2": "10.0.0.9"}
    assert [network.subnet for network in told.networks] == ["10.9.0.0/24"]
    assert [a.address for service in told.services for a in service.attachments] == ["10.9.0.2"]
    assert [(r.node, r.serving, r.attachments[0].address) for r in told.tasks] == [
        (2, False, "10.9.0.3")
    ]
    (little,) = far.forwarding
    assert (little.services, little.tasks) == ((), ())
    assert len(little.networks) == 1


async def test_a_task_is_known_by_the_host_name_that_its_container_has(rig, autojump_clock):
    """The beginning of its identifier, unless the service names one."""
    await rig.task("t1", "w1", slot=1)
    container = ContainerStatus(container_id="0123456789abcdef")
    status = TaskStatus(state=TaskState.STARTING, at=NOW, container=container)
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        await near.welcomed()
        report = TaskReport("t1", status)
        await rig.proposer.propose(ReportTasks(node_id="w1", reports=(report,)))
        (told,) = (await news(near)).tasks
    assert told.hostname == "0123456789ab"


async def test_the_first_task_in_a_network_brings_the_rest_of_it(rig, autojump_clock):
    await rig.task("t1", "w1", slot=1)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        await rig.task("t2", "w2", slot=2)
        told = await news(far)
        assert not told.full
        assert task_ids(told) == {"t1", "t2"}
        assert [service.id for service in told.services] == ["s1"]


async def test_every_node_is_told_what_is_published(rig, autojump_clock):
    service = rig.replica.view.service("s1")
    assert service is not None
    ports = EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),))
    spec = ServiceSpec(name="web", task_template=service.spec.task_template, endpoint_spec=ports)
    await rig.proposer.propose(
        PutService(service=Service(id="s1", spec=spec), expect=service.version)
    )
    await rig.task("t1", "w1", slot=1)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        (told,) = far.forwarding
        assert [(p.protocol, p.published, p.target) for p in told.services[0].ports] == [
            ("tcp", 8080, 80)
        ]
        assert task_ids(told) == {"t1"}
        await runs(rig, "t1", "w1")
        (record,) = (await news(far)).tasks
        assert isinstance(record, TaskRecord)
        assert record.serving


async def test_a_task_is_stopped_when_no_node_sends_it_clients_any_more(rig, autojump_clock):
    """Its own node hears of it only when every other has confirmed."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    async with rig.running() as nursery:
        near, far = await rig.agent(nursery, "w1"), await rig.agent(nursery, "w2")
        await near.welcomed()
        await far.welcomed()
        await runs(rig, "t1", "w1")
        await news(near)
        await news(far)
        await shut_down(rig, "t1")
        told = [await news(agent) for agent in (near, far)]
        assert [(r.id, r.serving) for t in told for r in t.tasks] == [("t1", False)] * 2
        await near.say(ForwardingAck(seq=told[0].seq))
        await trio.testing.wait_all_tasks_blocked()
        before = trio.current_time()
        await far.say(ForwardingAck(seq=told[1].seq))
        assert await told_to_stop(near) == [("t1", TaskState.SHUTDOWN)]
        assert trio.current_time() - before < 1  # of the mock clock: nothing had to expire


async def test_a_node_that_does_not_confirm_keeps_no_task_alive(rig, autojump_clock):
    await rig.task("t1", "w1", slot=1)
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        await near.welcomed()
        await runs(rig, "t1", "w1")
        await news(near)
        await shut_down(rig, "t1")
        assert await told_to_stop(near) == [("t1", TaskState.SHUTDOWN)]


async def test_a_node_that_is_not_connected_is_waited_for_too(rig, autojump_clock):
    """As when a leader begins: a kernel forwards by what it was told before."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    await runs(rig, "t1", "w1")
    await shut_down(rig, "t1")
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        everything = await near.welcomed()
        assert (everything.tasks, everything.others) == ((), ("t1",))
        await near.say(ForwardingAck(seq=1))
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        before = trio.current_time()
        await far.say(ForwardingAck(seq=1))
        assert await told_to_stop(near) == [("t1", TaskState.SHUTDOWN)]
        assert trio.current_time() - before < 1


async def test_a_node_that_is_lost_is_not_waited_for(rig, autojump_clock):
    await rig.task("t1", "w1", slot=1)
    await runs(rig, "t1", "w1")
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        await near.welcomed()
        await near.say(ForwardingAck(seq=1))
        await shut_down(rig, "t1")
        await near.say(ForwardingAck(seq=(await news(near)).seq))
        await trio.testing.wait_all_tasks_blocked()
        before = trio.current_time()
        lost = NodeStatus(state=NodeState.DOWN, addr="10.99.0.2")
        await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id="w2", status=lost),)))
        assert await told_to_stop(near) == [("t1", TaskState.SHUTDOWN)]
        assert trio.current_time() - before < 1


async def test_a_task_that_a_reboot_ended_is_stopped_at_once(rig, autojump_clock):
    """While others may send clients to it: else its node starts it again, beside its successor."""
    for task_id, node_id in (("t1", "w1"), ("t2", "w2")):
        await rig.task(task_id, node_id, slot=1)
        await runs(rig, task_id, node_id)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        lost = NodeStatus(state=NodeState.DOWN, addr="10.99.0.1")
        await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id="w1", status=lost),)))
        everything = await (await rig.agent(nursery, "w1")).welcomed()
        assert [(t.task_id, t.desired) for t in everything.tasks] == [("t1", TaskState.SHUTDOWN)]
        assert everything.others == ()


async def test_a_node_is_not_known_to_have_stopped_before_it_says_so(rig, autojump_clock):
    """Whatever the reason was to tell it: here, that it leaves the task's network."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    table = RecordTable()
    table.refresh(rig.replica.view, "t1")
    table.refresh(rig.replica.view, "t2")
    feed = ForwardingSync("w2", table)
    feed.next_messages(rig.replica.view)
    feed.confirm(1)
    assert table.unconfirmed(["net"]) == {}
    report = TaskReport("t2", TaskStatus(state=TaskState.FAILED, at=NOW))
    await rig.proposer.propose(ReportTasks(node_id="w2", reports=(report,)))
    table.refresh(rig.replica.view, "t2")
    table.publish()
    assert [message.gone for message in feed.next_messages(rig.replica.view)] == [("t2", "t1")]
    feed.confirm(1)
    assert table.unconfirmed(["net"]) == {"w2": 2}
    assert table.unconfirmed(["another"]) == {}
    feed.confirm(2)
    assert table.unconfirmed(["net"]) == {}
    feed.close()
    assert (table.subscribers, table.lagging) == ({}, {})


async def test_an_ended_task_is_gone(rig, autojump_clock):
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        report = TaskReport("t1", TaskStatus(state=TaskState.FAILED, at=NOW))
        await rig.proposer.propose(ReportTasks(node_id="w1", reports=(report,)))
        assert (await news(far)).gone == ("t1",)


async def test_no_node_sends_clients_to_a_task_whose_engine_went_down(rig, autojump_clock):
    """It is to be started again in place: its record stays."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        for halted in (False, True, False):
            await runs(rig, "t1", "w1", halted=halted)
            (record,) = (await news(far)).tasks
            assert (record.id, record.serving) == ("t1", not halted)


def test_a_log_gives_each_feed_the_latest_rows_since_its_last_read():
    rng, log = Random(1), ChangeLog("tasks")
    unread = {ForwardingSync(f"w{n}", RecordTable()): dict[str, str | None]() for n in range(4)}
    for number in range(2000):
        ident, row = f"t{rng.randrange(12)}", rng.choice((None, f"row {number}"))
        for feed, rows in unread.items():
            log.cursors.setdefault(feed, log.end)
            rows[ident] = row
        log.put(ident, row)
        reader = rng.choice(list(unread))
        pages, rows = log.take(reader)
        assert (pages, sorted(rows)) == ([], sorted(filter(None, unread[reader].values())))
        unread[reader].clear()
    assert len(log._rows) < 50


def test_feeds_that_are_far_behind_share_pages_wherever_they_stand(monkeypatch):
    monkeypatch.setattr(forwarding_sync, "MAX_RECORDS", 2)
    log, (early, late) = ChangeLog("tasks"), (ForwardingSync(n, RecordTable()) for n in "ab")
    log.cursors = {early: 0, late: 1}
    for number in range(8):
        log.put(f"t{number}", f"first {number}")
    pages, rows = log.take(early)
    assert (len(pages), rows) == (4, [])
    log.put("t3", "second 3")
    assert log.take(late) == (pages[1:], ["first 1", "second 3"])
    assert (log._rows, log._pages) == ([], {})
