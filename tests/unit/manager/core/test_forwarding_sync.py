"""The forwarding records that nodes receive, and the withdrawal of tasks before they stop."""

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
    await rig.init_cluster()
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


async def report_running(rig: Rig, task_id: str, node_id: str, *, halted: bool = False) -> None:
    """Report a task as running."""
    status = TaskStatus(state=TaskState.RUNNING, at=NOW, halted=halted)
    report = TaskReport(task_id, status)
    await rig.proposer.propose(ReportTasks(node_id=node_id, reports=(report,)))


async def shut_down(rig: Rig, task_id: str) -> None:
    change = TaskChange(id=task_id, desired=TaskState.SHUTDOWN)
    await rig.proposer.propose(ChangeTasks(changes=(change,)))


async def next_update(agent: Agent) -> ForwardingUpdate:
    """The next message, which must be a forwarding update."""
    message = await agent.channel.receive()
    assert isinstance(message, ForwardingUpdate)
    return message


def task_ids(message: ForwardingUpdate) -> set[str]:
    return {record.id for record in message.tasks}


async def next_orders(agent: Agent) -> list[tuple[str, TaskState]]:
    """The task IDs and desired states of the next assignments."""
    order = await agent.receive()
    assert isinstance(order, Assignments)
    return [(t.task_id, t.desired) for t in order.tasks]


async def test_a_node_receives_all_records_of_its_networks(rig, autojump_clock):
    """A node in no network receives only the records of nodes and networks."""
    await rig.task("t1", "w1", slot=1)
    async with rig.running() as nursery:
        near, far = await rig.agent(nursery, "w1"), await rig.agent(nursery, "w2")
        await near.welcomed()
        await far.welcomed()
    (update,) = near.forwarding
    assert update.full
    assert update.me == 2
    assert {peer.id: peer.addr for peer in update.peers} == {"w1": "10.0.0.9", "w2": "10.0.0.9"}
    assert [network.subnet for network in update.networks] == ["10.9.0.0/24"]
    assert [a.address for service in update.services for a in service.attachments] == ["10.9.0.2"]
    assert [(r.node, r.serving, r.attachments[0].address) for r in update.tasks] == [
        (2, False, "10.9.0.3")
    ]
    (minimal,) = far.forwarding
    assert (minimal.services, minimal.tasks) == ((), ())
    assert len(minimal.networks) == 1


async def test_a_task_record_has_the_host_name_of_its_container(rig, autojump_clock):
    """That is the start of the container's ID, unless the service sets a host name."""
    await rig.task("t1", "w1", slot=1)
    container = ContainerStatus(container_id="0123456789abcdef")
    status = TaskStatus(state=TaskState.STARTING, at=NOW, container=container)
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        await near.welcomed()
        report = TaskReport("t1", status)
        await rig.proposer.propose(ReportTasks(node_id="w1", reports=(report,)))
        (update,) = (await next_update(near)).tasks
    assert update.hostname == "0123456789ab"


async def test_a_nodes_first_task_in_a_network_brings_it_all_records_of_that_network(
    rig, autojump_clock
):
    await rig.task("t1", "w1", slot=1)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        await rig.task("t2", "w2", slot=2)
        update = await next_update(far)
        assert not update.full
        assert task_ids(update) == {"t1", "t2"}
        assert [service.id for service in update.services] == ["s1"]


async def test_every_node_receives_the_records_of_a_published_service(rig, autojump_clock):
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
        (update,) = far.forwarding
        assert [(p.protocol, p.published, p.target) for p in update.services[0].ports] == [
            ("tcp", 8080, 80)
        ]
        assert task_ids(update) == {"t1"}
        await report_running(rig, "t1", "w1")
        (record,) = (await next_update(far)).tasks
        assert isinstance(record, TaskRecord)
        assert record.serving


async def test_a_task_is_stopped_when_no_node_sends_it_clients_any_more(rig, autojump_clock):
    """The stop order is sent only after all nodes have confirmed the withdrawal."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    async with rig.running() as nursery:
        near, far = await rig.agent(nursery, "w1"), await rig.agent(nursery, "w2")
        await near.welcomed()
        await far.welcomed()
        await report_running(rig, "t1", "w1")
        await next_update(near)
        await next_update(far)
        await shut_down(rig, "t1")
        update = [await next_update(agent) for agent in (near, far)]
        assert [(r.id, r.serving) for t in update for r in t.tasks] == [("t1", False)] * 2
        await near.send(ForwardingAck(seq=update[0].seq))
        await trio.testing.wait_all_tasks_blocked()
        before = trio.current_time()
        await far.send(ForwardingAck(seq=update[1].seq))
        assert await next_orders(near) == [("t1", TaskState.SHUTDOWN)]
        assert trio.current_time() - before < 1  # of the mock clock: nothing had to expire


async def test_a_task_is_stopped_even_if_a_node_never_confirms_its_withdrawal(rig, autojump_clock):
    await rig.task("t1", "w1", slot=1)
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        await near.welcomed()
        await report_running(rig, "t1", "w1")
        await next_update(near)
        await shut_down(rig, "t1")
        assert await next_orders(near) == [("t1", TaskState.SHUTDOWN)]


async def test_a_stop_also_waits_for_a_ready_node_without_a_session(rig, autojump_clock):
    """As after a leader change: its kernel still forwards by its last records."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    await report_running(rig, "t1", "w1")
    await shut_down(rig, "t1")
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        everything = await near.welcomed()
        assert (everything.tasks, everything.others) == ((), ("t1",))
        await near.send(ForwardingAck(seq=1))
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        before = trio.current_time()
        await far.send(ForwardingAck(seq=1))
        assert await next_orders(near) == [("t1", TaskState.SHUTDOWN)]
        assert trio.current_time() - before < 1


async def test_a_node_that_is_lost_is_not_waited_for(rig, autojump_clock):
    await rig.task("t1", "w1", slot=1)
    await report_running(rig, "t1", "w1")
    async with rig.running() as nursery:
        near = await rig.agent(nursery, "w1")
        await near.welcomed()
        await near.send(ForwardingAck(seq=1))
        await shut_down(rig, "t1")
        await near.send(ForwardingAck(seq=(await next_update(near)).seq))
        await trio.testing.wait_all_tasks_blocked()
        before = trio.current_time()
        lost = NodeStatus(state=NodeState.DOWN, addr="10.99.0.2")
        await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id="w2", status=lost),)))
        assert await next_orders(near) == [("t1", TaskState.SHUTDOWN)]
        assert trio.current_time() - before < 1


async def test_a_task_that_a_reboot_ended_is_stopped_at_once(rig, autojump_clock):
    """Without waiting for confirmations, or the node would restart it beside its replacement."""
    for task_id, node_id in (("t1", "w1"), ("t2", "w2")):
        await rig.task(task_id, node_id, slot=1)
        await report_running(rig, task_id, node_id)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        lost = NodeStatus(state=NodeState.DOWN, addr="10.99.0.1")
        await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id="w1", status=lost),)))
        everything = await (await rig.agent(nursery, "w1")).welcomed()
        assert [(t.task_id, t.desired) for t in everything.tasks] == [("t1", TaskState.SHUTDOWN)]
        assert everything.others == ()


async def test_a_node_counts_as_unconfirmed_until_it_acknowledges_the_latest_update(
    rig, autojump_clock
):
    """Here the update is that the node leaves the task's network."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    table = RecordTable()
    table.refresh(rig.replica.view, "t1")
    table.refresh(rig.replica.view, "t2")
    sync = ForwardingSync("w2", table)
    sync.next_messages(rig.replica.view)
    sync.confirm(1)
    assert table.unconfirmed(["net"]) == {}
    report = TaskReport("t2", TaskStatus(state=TaskState.FAILED, at=NOW))
    await rig.proposer.propose(ReportTasks(node_id="w2", reports=(report,)))
    table.refresh(rig.replica.view, "t2")
    table.publish()
    assert [message.gone for message in sync.next_messages(rig.replica.view)] == [("t2", "t1")]
    sync.confirm(1)
    assert table.unconfirmed(["net"]) == {"w2": 2}
    assert table.unconfirmed(["another"]) == {}
    sync.confirm(2)
    assert table.unconfirmed(["net"]) == {}
    sync.close()
    assert (table.subscribers, table.lagging) == ({}, {})


async def test_the_record_of_an_ended_task_is_removed(rig, autojump_clock):
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        report = TaskReport("t1", TaskStatus(state=TaskState.FAILED, at=NOW))
        await rig.proposer.propose(ReportTasks(node_id="w1", reports=(report,)))
        assert (await next_update(far)).gone == ("t1",)


async def test_no_node_sends_clients_to_a_task_whose_engine_went_down(rig, autojump_clock):
    """The task will restart in place, so its record stays."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "w2", slot=2)
    async with rig.running() as nursery:
        far = await rig.agent(nursery, "w2")
        await far.welcomed()
        for halted in (False, True, False):
            await report_running(rig, "t1", "w1", halted=halted)
            (record,) = (await next_update(far)).tasks
            assert (record.id, record.serving) == ("t1", not halted)


def test_a_change_log_gives_each_subscriber_the_latest_rows_since_its_last_read():
    rng, log = Random(1), ChangeLog("tasks")
    unread = {ForwardingSync(f"w{n}", RecordTable()): dict[str, str | None]() for n in range(4)}
    for number in range(2000):
        ident, row = f"t{rng.randrange(12)}", rng.choice((None, f"row {number}"))
        for sync, rows in unread.items():
            log.cursors.setdefault(sync, log.end)
            rows[ident] = row
        log.put(ident, row)
        reader = rng.choice(list(unread))
        pages, rows = log.take(reader)
        assert (pages, sorted(rows)) == ([], sorted(filter(None, unread[reader].values())))
        unread[reader].clear()
    assert len(log._rows) < 50


def test_nodes_that_are_far_behind_share_cached_batches_of_changes(monkeypatch):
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
