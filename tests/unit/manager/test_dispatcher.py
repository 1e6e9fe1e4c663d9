"""The leader's end of agent sessions."""

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.forwarding import peer_record
from swarmlet.manager import fanout
from swarmlet.manager.core.agent_input import MAX_TEXT
from swarmlet.manager.fanout import Fanout
from swarmlet.model.objects import (
    ContainerStatus,
    Credentials,
    NodeState,
    NodeStatus,
    TaskState,
    TaskStatus,
)
from swarmlet.model.specs import DispatcherConfig, Role
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.frames import RemoteProtocolError, encode_frame
from swarmlet.rpc.core.messages import (
    Assignments,
    DescriptionUpdate,
    Goodbye,
    GoodbyeReason,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    ManagerMessage,
    ProbeRequest,
    SessionRefused,
    SessionSettings,
    StatusReport,
    Welcome,
)
from swarmlet.state.commands import (
    FORMAT,
    ChangeNodes,
    ChangeTasks,
    DeleteNode,
    DeleteTasks,
    NodeChange,
    PutCluster,
    PutNode,
    ReportTasks,
    TaskChange,
    TaskReport,
)

from tests.unit.manager.rig import DESCRIPTION, NOW, Rig
from tests.unit.net.clusters import keys


@pytest.fixture
async def rig():
    """A leader, and a node ``w1`` that has not connected yet."""
    rig = Rig()
    await rig.init_cluster()
    await rig.node("w1")
    return rig


async def stream_with_hello(port: int = 2377) -> trio.abc.Stream:
    """The manager's end of a connection on which an agent has sent Hello."""
    ours, theirs = trio.testing.memory_stream_pair()
    channel: Channel[ManagerMessage] = Channel(theirs, ManagerMessage, peer="manager")
    await channel.send(Hello(description=DESCRIPTION, listen_port=port, swarmlet_version="0"))
    return ours


async def test_an_agent_first_receives_all_tasks_of_its_own_node_only(rig, autojump_clock):
    """The first assignment set is full, and holds only tasks of that node."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "m1", slot=2)
    async with rig.running() as nursery:
        agent = await rig.agent(nursery)
        full = await agent.welcomed()
        assert [task.task_id for task in full.tasks] == ["t1"]


async def test_task_changes_are_sent_incrementally(rig, autojump_clock):
    """A new task, a changed desired state and a deleted task each arrive once."""
    async with rig.welcomed() as agent:
        await rig.task("t1", "w1")
        first = await agent.receive()
        assert isinstance(first, Assignments)
        assert [(t.task_id, t.desired) for t in first.tasks] == [("t1", TaskState.RUNNING)]
        stop = TaskChange(id="t1", desired=TaskState.SHUTDOWN)
        await rig.proposer.propose(ChangeTasks(changes=(stop,)))
        second = await agent.receive()
        assert isinstance(second, Assignments)
        assert [t.desired for t in second.tasks] == [TaskState.SHUTDOWN]
        await rig.proposer.propose(DeleteTasks(ids=("t1",)))
        third = await agent.receive()
        assert isinstance(third, Assignments)
        assert third.gone == ("t1",)


async def test_report_is_acknowledged_only_when_it_is_committed(rig, autojump_clock):
    """At the acknowledgement, the store already has the status."""
    await rig.task("t1", "w1")
    async with rig.welcomed() as agent:
        running = TaskStatus(state=TaskState.RUNNING, at=NOW)
        await agent.send(StatusReport(seq=4, statuses=(("t1", running),)))
        await agent.acknowledged(4)
        assert rig.status_of("t1").state is TaskState.RUNNING


async def test_agent_cannot_report_the_task_of_another_node(rig, autojump_clock):
    """A worker that lies about others changes nothing."""
    await rig.task("t1", "m1")
    async with rig.welcomed() as agent:
        failed = TaskStatus(state=TaskState.FAILED, at=NOW)
        await agent.send(StatusReport(seq=1, statuses=(("t1", failed),)))
        await agent.acknowledged(1)
        assert rig.status_of("t1").state is TaskState.ASSIGNED


async def test_a_worker_cannot_claim_the_container_of_another_task(rig, autojump_clock):
    """Otherwise user requests for that container would be routed to the worker."""
    await rig.task("t1", "w1", slot=1)
    await rig.task("t2", "m1", slot=2)
    theirs = TaskStatus(
        state=TaskState.RUNNING, at=NOW, container=ContainerStatus(container_id="b" * 64)
    )
    report = ReportTasks(node_id="m1", reports=(TaskReport("t2", theirs),))
    await rig.proposer.propose(report)
    own = ContainerStatus(container_id="a" * 64)
    async with rig.welcomed() as agent:
        for seq, claimed in enumerate(("b" * 64, "../" * 20, "a" * 64, "b" * 64), start=1):
            container = ContainerStatus(container_id=claimed)
            status = TaskStatus(state=TaskState.RUNNING, at=NOW, container=container)
            await agent.send(StatusReport(seq=seq, statuses=(("t1", status),)))
            await agent.acknowledged(seq)
            assert rig.status_of("t1").container == (own if seq >= 3 else None)
        owner = rig.replica.view.task_by_container("b" * 12)
        assert owner is not None
        assert owner.id == "t2"


async def test_hello_makes_a_node_ready_at_the_address_it_calls_from(rig, autojump_clock):
    """State, address and description of a node come from its session."""
    async with rig.running() as nursery:
        await (await rig.agent(nursery)).welcomed()
        node = rig.the_node("w1")
        assert (node.status.state, node.status.addr, node.hostname) == (
            NodeState.READY,
            "10.0.0.9",
            "w1",
        )


@pytest.mark.parametrize("runs", [True, False])
async def test_a_returning_node_does_not_restart_a_task_that_was_replaced(
    rig, *, runs, autojump_clock
):
    """A task that a reboot ended is shut down; one that kept running continues."""
    up = TaskStatus(state=TaskState.RUNNING, at=NOW)
    for task_id, node_id in (("t1", "w1"), ("t2", "m1")):
        await rig.task(task_id, node_id)
        report = ReportTasks(node_id=node_id, reports=(TaskReport(task_id, up),))
        await rig.proposer.propose(report)
    down = NodeChange(id="w1", status=NodeStatus(state=NodeState.DOWN))
    await rig.proposer.propose(ChangeNodes(changes=(down,)))
    async with rig.running() as nursery:
        agent = await rig.agent(nursery, runs=("t1",) if runs else ())
        (task,) = (await agent.welcomed()).tasks
        assert task.desired is (TaskState.RUNNING if runs else TaskState.SHUTDOWN)


async def test_a_node_can_update_its_description(rig, autojump_clock):
    """The new tunnel keys reach the node's record, and its status is unchanged."""
    tunnel = TunnelKeys(lanes=("key", ""))
    async with rig.welcomed() as agent:
        before = rig.the_node("w1").status
        await agent.send(DescriptionUpdate(description=replace(DESCRIPTION, tunnel=tunnel)))
        await trio.sleep(1)
        description = rig.the_node("w1").description
        assert description == replace(DESCRIPTION, tunnel=tunnel)
        assert rig.the_node("w1").status == before
        record = peer_record(rig.the_node("w1"))
        assert record is not None
        assert record.tunnel == tunnel


async def test_a_node_cannot_announce_the_tunnel_key_of_another_node(rig, autojump_clock):
    """It would receive the other node's packets. A key that was given up may be reused."""
    first, second = TunnelKeys(lanes=("key1", "key2")), TunnelKeys(lanes=("key3", "key1"))
    own = TunnelKeys(lanes=("key2", "key4"), lane=1)
    await rig.node("w2")
    async with rig.running() as nursery:
        agents = {name: await rig.agent(nursery, name) for name in ("w1", "w2")}
        for agent in agents.values():
            await agent.welcomed()
        for name, announced, kept in (
            ("w1", first, first),
            ("w2", second, None),
            ("w1", own, own),
            ("w2", second, second),
        ):
            await agents[name].send(
                DescriptionUpdate(description=replace(DESCRIPTION, tunnel=announced))
            )
            await trio.sleep(2)
            description = rig.the_node(name).description
            assert description is not None
            assert description.tunnel == kept, name


async def test_only_the_last_of_many_rapid_descriptions_is_kept(rig, autojump_clock):
    """Only a few of them are written to the log."""
    async with rig.welcomed() as agent:
        before = rig.replica.view.index
        for number in range(100):
            tunnel = TunnelKeys(lanes=(f"key{number}", ""))
            await agent.send(DescriptionUpdate(description=replace(DESCRIPTION, tunnel=tunnel)))
        await trio.sleep(1)
        description = rig.the_node("w1").description
        assert description is not None
        assert description.tunnel == TunnelKeys(lanes=("key99", ""))
        assert rig.replica.view.index - before < 10


async def test_a_node_cannot_fill_the_log_with_its_description(rig, autojump_clock):
    async with rig.welcomed() as agent:
        await agent.send(
            DescriptionUpdate(description=replace(DESCRIPTION, subnets=("x" * 70_000,)))
        )
        with pytest.raises(ConnectionLost):
            await agent.receive()
        assert rig.the_node("w1").description == DESCRIPTION


async def test_a_heartbeat_is_recorded_and_answered(rig, autojump_clock):
    async with rig.welcomed() as agent:
        before = len(rig.liveness.nodes)
        await agent.send(Heartbeat())
        assert isinstance(await agent.receive(), HeartbeatResponse)
        assert len(rig.liveness.nodes) == before + 1


async def test_unknown_node_is_refused(rig, autojump_clock):
    """A removed node receives a refusal with the reason."""
    async with rig.running() as nursery:
        agent = await rig.agent(nursery, "gone")
        answer = await agent.receive()
        assert isinstance(answer, SessionRefused)
        assert answer.code == "node-removed"


async def test_session_of_a_removed_node_ends(rig, autojump_clock):
    """Removing a node ends its session at once."""
    async with rig.welcomed() as agent:
        node = rig.the_node("w1")
        await rig.proposer.propose(DeleteNode(id="w1", expect=node.version))
        with pytest.raises(ConnectionLost):
            await agent.receive()


async def test_newer_session_of_a_node_replaces_the_older(rig, autojump_clock):
    """A half-open connection does not lock its node out."""
    async with rig.running() as nursery:
        old = await rig.agent(nursery)
        await old.welcomed()
        new = await rig.agent(nursery)
        await new.welcomed()
        assert isinstance(await old.receive(), ProbeRequest)  # the leader's ping
        with pytest.raises(ConnectionLost):
            await old.receive()
        await new.send(Heartbeat())
        assert isinstance(await new.receive(), HeartbeatResponse)


@pytest.mark.parametrize(
    ("instance", "resumed", "wins"), [("b", False, False), ("b", True, True), ("a", True, False)]
)
async def test_of_two_machines_with_one_identity_the_first_keeps_its_session(
    instance, resumed, wins, rig, autojump_clock
):
    """The clone is refused with advice, and its host is recorded in the node's status.

    Exception: after a leader change, the machine that resumes a session wins even if it is second.
    """
    async with rig.running() as nursery:
        first = await rig.agent(nursery, host="10.0.0.1", instance="a")
        await first.welcomed()
        second = await rig.agent(nursery, host="10.0.0.2", instance=instance, resumed=resumed)
        await first.live()
        node, copy, host = (second, first, "10.0.0.1") if wins else (first, second, "10.0.0.2")
        answer = await copy.receive()
        assert isinstance(answer, SessionRefused)
        assert answer.code == "identity-in-use"
        assert "swarmlet leave --force" in answer.message
        if wins:
            await node.welcomed()
        await node.send(Heartbeat())
        while await node.receive() != HeartbeatResponse():
            pass
        with pytest.raises(ConnectionLost):
            await copy.receive()
        status = rig.the_node("w1").status
        assert (status.state, status.message.endswith(f"at {host}")) == (NodeState.READY, True)


@pytest.mark.parametrize("reason", GoodbyeReason)
async def test_only_a_node_that_leaves_has_its_credentials_cleared(reason, rig, autojump_clock):
    """A CA rotation still waits for nodes that only restart or shut down."""
    credentials = Credentials("root")
    async with rig.welcomed() as agent:
        await agent.send(
            DescriptionUpdate(description=replace(DESCRIPTION, credentials=credentials))
        )
        await trio.testing.wait_all_tasks_blocked()
        await agent.send(Goodbye(reason=reason))
        await trio.testing.wait_all_tasks_blocked()
        description = rig.the_node("w1").description
        assert description is not None
        left = reason is GoodbyeReason.LEAVE
        assert description.credentials == (Credentials() if left else credentials)


@pytest.mark.parametrize("reason", GoodbyeReason)
async def test_the_failure_detector_receives_the_reason_of_a_goodbye(reason, rig, autojump_clock):
    async with rig.welcomed() as agent:
        await agent.send(Goodbye(reason=reason))
        await trio.testing.wait_all_tasks_blocked()
        assert rig.liveness.goodbyes == [("w1", reason)]


@pytest.mark.parametrize(
    ("state", "goodbye"),
    [(NodeState.READY, GoodbyeReason.RESTART), (NodeState.DISCONNECTED, None)],
)
async def test_a_forced_reconnect_counts_as_a_restart_only_for_ready_nodes(
    state, goodbye, rig, autojump_clock
):
    async with rig.running() as nursery:
        agent = await rig.agent(nursery, description=replace(DESCRIPTION, network_version=1))
        await agent.welcomed()
        await trio.sleep(1)
        status = replace(rig.the_node("w1").status, state=state)
        await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id="w1", status=status),)))
        rig.dispatcher.renew_sessions()
        await trio.testing.wait_all_tasks_blocked()
        assert rig.liveness.goodbyes == [("w1", goodbye)]


async def test_an_unknown_task_state_does_not_block_the_rest_of_a_report(rig, autojump_clock):
    """The unknown status is skipped and acknowledged, or the agent would resend it forever."""
    for task_id, slot in (("t1", 1), ("t2", 2)):
        await rig.task(task_id, "w1", slot=slot)
    async with rig.welcomed() as agent:
        running = msgspec.to_builtins(TaskStatus(state=TaskState.RUNNING, at=NOW))
        statuses = [["t1", running | {"state": 9999}], ["t2", running]]
        report = {"type": "Report", "seq": 1, "statuses": statuses}
        await agent.channel.stream.send_all(encode_frame(msgspec.msgpack.encode(report)))
        await agent.acknowledged(1)
        assert rig.status_of("t1").state is TaskState.ASSIGNED
        assert rig.status_of("t2").state is TaskState.RUNNING


async def test_a_goodbye_is_read_even_after_a_send_has_failed(rig, monkeypatch, autojump_clock):
    """A restarting leader sends Goodbye while its successor is still sending assignments."""
    hung_up = trio.Event()

    async def serve(*_: object) -> None:
        await hung_up.wait()
        raise ConnectionLost("broken pipe")

    monkeypatch.setattr(Fanout, "serve", serve)
    async with rig.running() as nursery:
        agent = await rig.agent(nursery)
        assert isinstance(await agent.receive(), Welcome)
        await agent.send(Goodbye(reason=GoodbyeReason.RESTART))
        hung_up.set()
        await trio.sleep(1)
        assert rig.liveness.goodbyes == [("w1", GoodbyeReason.RESTART)]


async def test_agents_receive_the_address_of_a_new_manager(rig, autojump_clock):
    async with rig.welcomed() as agent:
        manager = rig.the_node("m1")
        changed = type(manager)(
            id="m2", spec=manager.spec, role=manager.role, manager_addr="10.0.0.2:2377"
        )
        await rig.proposer.propose(PutNode(node=changed, expect=0))
        settings = await agent.receive()
        assert isinstance(settings, SessionSettings)
        assert [peer.addr for peer in settings.managers] == ["10.0.0.1:2377", "10.0.0.2:2377"]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (TaskState.SHUTDOWN, TaskState.FAILED),
        (TaskState.COMPLETE, TaskState.FAILED),
        (TaskState.COMPLETE, TaskState.SHUTDOWN),
    ],
)
async def test_a_task_keeps_the_end_that_was_reported_first(first, second, rig, autojump_clock):
    await rig.task("t1", "w1")
    async with rig.welcomed() as agent:
        for seq, state in enumerate((first, second), start=1):
            status = TaskStatus(state=state, at=NOW)
            await agent.send(StatusReport(seq=seq, statuses=(("t1", status),)))
            await agent.acknowledged(seq)
        assert rig.status_of("t1").state is first


async def test_an_oversized_status_message_is_truncated(rig, autojump_clock):
    """A status of megabytes is cut before it is replicated, and still acknowledged."""
    await rig.task("t1", "w1")
    async with rig.welcomed() as agent:
        failed = TaskStatus(state=TaskState.FAILED, at=NOW, err="x" * 3_000_000)
        await agent.send(StatusReport(seq=1, statuses=(("t1", failed),)))
        await agent.acknowledged(1)
        assert rig.status_of("t1").state is TaskState.FAILED
        assert len(rig.status_of("t1").err) <= MAX_TEXT


async def test_report_of_thousands_of_tasks_is_committed_in_pieces(rig, autojump_clock):
    """However much an agent reports at once, each Raft entry stays small."""
    await rig.task("t1", "w1")
    async with rig.welcomed() as agent:
        running = TaskStatus(state=TaskState.RUNNING, at=NOW, message="y" * MAX_TEXT)
        statuses = tuple((f"unknown{n}", running) for n in range(3_000))
        await agent.send(StatusReport(seq=1, statuses=(*statuses, ("t1", running))))
        await agent.acknowledged(1)
        assert rig.status_of("t1").state is TaskState.RUNNING


async def test_a_report_on_unknown_tasks_is_not_written_to_the_log(rig, autojump_clock):
    """A task ID of megabytes in the log would crash the leader."""
    async with rig.welcomed() as agent:
        before = rig.consensus.applied
        running = TaskStatus(state=TaskState.RUNNING, at=NOW)
        await agent.send(StatusReport(seq=1, statuses=(("x" * 2_000_000, running),)))
        await agent.acknowledged(1)
        assert rig.consensus.applied == before


@pytest.mark.parametrize("port", [0, -1, 65_536, 2**63 - 1])
async def test_a_hello_with_an_invalid_port_is_refused(port, rig, autojump_clock):
    """Other nodes will probe that port, so it must be valid."""
    async with rig.running():
        stream = await stream_with_hello(port)
        with pytest.raises(RemoteProtocolError):
            await rig.dispatcher.serve(stream, "w1", "10.0.0.9")


async def test_a_hello_after_the_end_of_the_leadership_is_refused(rig, autojump_clock):
    """A dispatcher whose leadership ended must not keep an agent from the real leader."""
    async with rig.running():
        pass
    stream = await stream_with_hello()
    with pytest.raises(ConnectionLost):
        await rig.dispatcher.serve(stream, "w1", "10.0.0.9")


async def test_an_unknown_node_is_not_refused_as_removed_without_a_quorum(rig, autojump_clock):
    """A leader that was deposed without noticing lacks the nodes that joined since."""
    async with rig.running():
        rig.consensus.lose_leadership()
        stream = await stream_with_hello()
        with pytest.raises(ConnectionLost):
            await rig.dispatcher.serve(stream, "w9", "10.0.0.9")


async def test_a_promotion_during_the_welcome_is_sent_afterwards(rig, autojump_clock):
    async with rig.running() as nursery:
        agent = await rig.agent(nursery)
        await trio.testing.wait_all_tasks_blocked()  # Welcome waits to be read
        node = rig.the_node("w1")
        await rig.members.update_node("w1", node.version, replace(node.spec, role=Role.MANAGER))
        await agent.welcomed()
        settings = await agent.receive()
        assert isinstance(settings, SessionSettings)
        assert settings.role is Role.MANAGER


async def test_large_assignment_set_comes_in_pieces_that_fit(rig, monkeypatch, autojump_clock):
    """However much is assigned to a node, each message fits in a frame, and the first names all."""
    monkeypatch.setattr("swarmlet.manager.core.assignments.MAX_ASSIGNMENTS", 300)
    for number in range(1, 6):
        await rig.task(f"t{number}", "w1", slot=number)
    async with rig.running() as nursery:
        agent = await rig.agent(nursery)
        full = await agent.welcomed()
        named = [task.task_id for task in full.tasks] + list(full.others)
        assert sorted(named) == ["t1", "t2", "t3", "t4", "t5"]
        arrived = [task.task_id for task in full.tasks]
        while len(arrived) < 5:
            more = await agent.receive()
            assert isinstance(more, Assignments)
            assert not more.full
            arrived += [task.task_id for task in more.tasks]
        assert arrived == named


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_packets_for_a_node_go_to_the_address_that_it_advertises(
    rig, monkeypatch, *, is_reachable, autojump_clock
):
    """The connection's source address is used only if the advertised one is unreachable."""

    async def reaches(node_id: str, addr: str) -> bool:
        await trio.lowlevel.checkpoint()
        assert (node_id, addr) == ("w1", "192.168.50.7:7946")
        return is_reachable

    monkeypatch.setattr(rig.dispatcher, "_is_reachable", reaches)
    ours, theirs = trio.testing.memory_stream_pair()
    channel: Channel[ManagerMessage] = Channel(theirs, ManagerMessage, peer="manager")
    hello = Hello(
        description=DESCRIPTION, listen_port=7946, addr="192.168.50.7", swarmlet_version="0"
    )
    async with rig.running() as nursery:
        nursery.start_soon(rig.dispatcher.serve, ours, "w1", "10.0.0.9")
        await channel.send(hello)
        await channel.receive()
    record = peer_record(rig.the_node("w1"))
    assert record is not None
    assert record.addr == ("192.168.50.7" if is_reachable else "10.0.0.9")


async def test_an_unchanged_status_adds_no_log_entry(rig):
    await rig.task("t1", "w1")
    statuses = (("t1", TaskStatus(state=TaskState.RUNNING, at=NOW)),)
    async with rig.welcomed() as agent:
        await agent.send(StatusReport(seq=1, statuses=statuses))
        await agent.acknowledged(1)
        index = rig.replica.view.index
        await agent.send(StatusReport(seq=2, statuses=statuses))
        await agent.acknowledged(2)
        assert rig.replica.view.index == index


async def test_an_old_agent_is_pinged_after_the_heartbeat_period_is_shortened(rig, autojump_clock):
    async def set_heartbeat(seconds: float) -> None:
        cluster = rig.replica.view.cluster
        spec = replace(
            cluster.spec, dispatcher=DispatcherConfig(heartbeat_period=int(seconds * 1e9))
        )
        changed = replace(cluster, spec=spec)
        await rig.proposer.propose(PutCluster(cluster=changed, expect=cluster.version))

    await set_heartbeat(4.5)
    async with rig.welcomed() as agent:
        await set_heartbeat(1)
        start, polls = trio.current_time(), []
        with trio.move_on_after(10):
            while True:
                await agent.live()
                polls.append(round(trio.current_time() - start))
        assert polls == [1, 2, 3, 4]


@pytest.mark.parametrize("other_change", [False, True])
async def test_many_joins_are_announced_together(other_change, rig, monkeypatch, autojump_clock):
    """The first joins are announced at once, and any other change flushes the batch."""
    monkeypatch.setattr(fanout, "RECORD_RATE", 0.1)
    joiners = [f"new{number}" for number in range(20)]
    async with rig.running() as nursery:
        agent = await rig.agent(nursery)
        await agent.welcomed()
        nursery.start_soon(agent.receive)

        def announced() -> list[int]:
            return [sum(p.id in joiners for p in update.peers) for update in agent.forwarding[1:]]

        await trio.sleep(100)
        for node_id in joiners:
            node = replace(rig.the_node("w1"), id=node_id, description=None)
            await rig.proposer.propose(PutNode(node=node, expect=0))
            await trio.sleep(0.1)
        assert announced() == [1] * fanout.JOIN_BURST
        if other_change:
            await agent.send(
                DescriptionUpdate(description=replace(DESCRIPTION, hostname="renamed"))
            )
        await trio.sleep(0.1 if other_change else 10)
        assert announced()[fanout.JOIN_BURST :] == [len(joiners) - fanout.JOIN_BURST]


async def test_an_agent_gets_no_probe_request_before_its_welcome_message(rig):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.dispatcher.run)
        agent = await rig.agent(nursery)
        await trio.testing.wait_all_tasks_blocked()
        assert "w1" in rig.dispatcher.sessions
        await rig.dispatcher.request_probe("w1", 1, "m1")
        nursery.start_soon(rig.committer.run)
        assert isinstance(await agent.receive(), Welcome)
        nursery.cancel_scope.cancel()


async def test_heartbeats_of_a_small_cluster_are_aligned_in_small_steps(rig, autojump_clock):
    async with rig.welcomed() as agent:
        for arrival, shift in ((1.4, -0.1), (2.6, 0.1), (3.97, 0.03)):
            await trio.sleep_until(arrival)
            await agent.send(Heartbeat())
            assert (await agent.receive()).shift == pytest.approx(shift)


async def test_heartbeats_of_a_large_cluster_are_grouped(rig, autojump_clock):
    for number in range(200):
        await rig.node(f"n{number}")
    async with rig.welcomed() as agent:
        for arrival, shift in ((1.02, -0.02), (2.47, 0.03)):
            await trio.sleep_until(arrival)
            await agent.send(Heartbeat())
            assert (await agent.receive()).shift == pytest.approx(shift)


async def test_cluster_growth_is_sent_with_the_next_heartbeat_and_shrinkage_at_once(
    rig, autojump_clock
):
    for number in range(297):
        await rig.node(f"n{number}")
    async with rig.welcomed() as agent:
        await trio.sleep(1)
        await rig.node("last")
        await trio.sleep(0.9)
        await agent.send(Heartbeat())
        assert isinstance(await agent.receive(), HeartbeatResponse)
        assert (await agent.receive()).cluster_size == 300
        await rig.proposer.propose(DeleteNode(id="last", expect=rig.the_node("last").version))
        assert (await agent.receive()).cluster_size == 200


async def test_new_tasks_are_batched_in_a_large_cluster_but_stops_are_not(rig, autojump_clock):
    async def received() -> tuple[float, list[str]]:
        tasks = (await agent.receive()).tasks
        return round(trio.current_time(), 1), sorted(task.task_id for task in tasks)

    for number in range(200):
        await rig.node(f"n{number}")
    async with rig.welcomed() as agent:
        await rig.task("t1", "w1", slot=1)
        assert await received() == (0, ["t1"])
        for slot in (2, 3):
            await rig.task(f"t{slot}", "w1", slot=slot)
            await trio.sleep(0.1)
        assert await received() == (0.6, ["t2", "t3"])
        stop = TaskChange(id="t1", desired=TaskState.SHUTDOWN)
        await rig.proposer.propose(ChangeTasks(changes=(stop,)))
        assert await received() == (0.6, ["t1"])


TRANSLATED = Hello(
    description=replace(DESCRIPTION, network_version=1, tunnel=keys(2)),
    listen_port=2377,
    source="192.168.1.7",
    swarmlet_version="0",
)
OLD_HELLO = replace(TRANSLATED, description=DESCRIPTION, source="")


def describing(**fields: object) -> Hello:
    return replace(TRANSLATED, description=replace(TRANSLATED.description, **fields))


@pytest.mark.parametrize(
    ("sessions", "answers", "behind_nat"),
    [
        pytest.param([(TRANSLATED, 9)] * 2, [False] * 3, True, id="masqueraded"),
        pytest.param([(TRANSLATED, 9)] * 2, [False, True], False, id="forwarded"),
        pytest.param([(TRANSLATED, 9)] * 2, [False, False, True], False, id="answers-later"),
        pytest.param([(replace(TRANSLATED, source="10.0.0.9"), 9)], [], False, id="not-translated"),
        pytest.param([(OLD_HELLO, 9), (TRANSLATED, 9)], [], False, id="upgraded"),
        pytest.param([(OLD_HELLO, 8), (TRANSLATED, 9)], [False] * 2, True, id="moved"),
        pytest.param([(OLD_HELLO, 8), (describing(tunnel=None), 9)], [], False, id="no-wireguard"),
        pytest.param(
            [(describing(data_addr="100.100.0.7", behind_nat=True), 9)], [], False, id="data-in-vpn"
        ),
    ],
)
async def test_nat_is_detected_only_for_a_new_worker_or_a_changed_address(
    rig, monkeypatch, *, sessions, answers, behind_nat, autojump_clock
):
    """Each session is a Hello and the last byte of its source address."""
    await rig.proposer.adopt_format(FORMAT)
    remaining = list(answers)

    async def reaches(_node_id: str, _addr: str) -> bool:
        await trio.lowlevel.checkpoint()
        return remaining.pop(0)

    monkeypatch.setattr(rig.dispatcher, "_is_reachable", reaches)
    async with rig.running() as nursery:
        for hello, host in sessions:
            ours, theirs = trio.testing.memory_stream_pair()
            channel: Channel[ManagerMessage] = Channel(theirs, ManagerMessage, peer="manager")
            nursery.start_soon(rig.dispatcher.serve, ours, "w1", f"10.0.0.{host}")
            await channel.send(hello)
            await channel.receive()
    assert (rig.the_node("w1").behind_nat, remaining) == (behind_nat, [])
    assert rig.dispatcher.probe_addr("w1").startswith("100.64." if behind_nat else "10.0.0.9")
