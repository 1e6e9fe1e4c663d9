"""A whole manager: which peers it serves, certificate renewal, and failure detection."""

from random import Random
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.errors import LeaderTimeout, NotAllowed, Unavailable
from swarmlet.manager.manager import Manager
from swarmlet.manager.proposer import ManagerConnectionPool
from swarmlet.manager.reachability import ReadinessProbe
from swarmlet.manager.replica import Replica
from swarmlet.model.defaults import DOWN_AFTER, LONGEST_STALL
from swarmlet.model.objects import NodeState, NodeStatus, TaskState, TaskStatus
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import (
    AddressesRequest,
    AddressesResponse,
    CallRefused,
    ContainersRequest,
    EmptyResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RenewRequest,
    RenewResponse,
    RpcClient,
    call_once,
)
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.messages import GoodbyeReason, Hello, ManagerMessage
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime.clock import SECOND, Instant, WallClock
from swarmlet.security import ca
from swarmlet.state.commands import (
    FORMAT,
    ChangeNodes,
    ChangeTasks,
    DeleteNode,
    NodeChange,
    TaskChange,
)
from swarmlet.state.formats import FIRST

from tests.fakes.consensus import MemoryConsensus
from tests.logs import capture_logs
from tests.unit.manager.rig import DESCRIPTION, Agent, Rig, now


class Member(MemoryConsensus):
    """A Raft member that serves its peers until they are cancelled."""

    def __init__(self, replica: Replica) -> None:
        super().__init__("m1", replica)
        self.served: list[str] = []
        self.regressed: list[str] = []
        self.others: list[str] = []
        self.forced_new_cluster = self.removed = False

    def regressed_members(self) -> list[str]:
        return list(self.regressed)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep_forever()

    async def serve_peer(self, peer_id: str, stream: trio.abc.Stream) -> None:
        self.served.append(peer_id)
        try:
            await trio.sleep_forever()
        finally:
            self.served.remove(peer_id)

    async def notify_removed(self, peer_id: str, stream: trio.abc.Stream) -> None:
        await stream.send_all(f"farewell {peer_id}".encode())

    def split_peers(self) -> list[str]:
        return list(self.others)


async def _no_link(member: str) -> trio.abc.Stream:
    raise AssertionError(member)


async def _silent(node_id: str, addr: str) -> bool:
    return False


async def _alive(node_id: str, addr: str) -> bool:
    return True


class ManagerRig(Rig):
    """A whole manager whose replica and Raft member the test controls."""

    def __init__(self, *, probe_health: ReadinessProbe = _silent, now: WallClock = now) -> None:
        super().__init__()
        self.member = Member(self.replica)
        self.named_managers: set[str] = set()
        self.read_position = mock.AsyncMock(return_value=None)
        self.manager = Manager(
            "m1",
            replica=self.replica,
            member=self.member,
            dial=_no_link,
            probe=_silent,
            probe_health=probe_health,
            has_link=lambda: True,
            feature_tasks=lambda _: (),
            answer_node_call=mock.AsyncMock(),
            read_position=self.read_position,
            is_named_manager=lambda node_id: node_id in self.named_managers,
            now=now,
            rng=Random(5),
        )

    async def talk(self, node_id: str, role: Role = Role.MANAGER) -> None:
        """Serve a peer with a certificate for ``role``."""
        stream, _ = trio.testing.memory_stream_pair()
        await self.manager.serve_raft(stream, RemoteNode(node_id, role, "c1", "10.0.0.9"))


async def test_new_member_with_an_empty_replica_listens_to_any_manager():
    """Without a state, the certificate must suffice."""
    rig = ManagerRig()
    with trio.move_on_after(0.01):
        await rig.talk("m2")
        raise AssertionError("the stream should have been served")


@pytest.mark.parametrize("stored", ["unknown", "worker"])
async def test_a_demoted_or_removed_manager_is_refused_and_notified(stored, autojump_clock):
    """A demotion or removal applies at once, although the certificate is still valid."""
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("worker")
    ours, theirs = trio.testing.memory_stream_pair()
    await rig.manager.serve_raft(ours, RemoteNode(stored, Role.MANAGER, "c1", "10.0.0.9"))
    assert await theirs.receive_some() == f"farewell {stored}".encode()
    assert rig.member.served == []


async def test_raft_messages_with_a_worker_certificate_are_refused():
    """Both the certificate and the state must show a manager."""
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("m2", role=Role.MANAGER)
    with pytest.raises(NotAllowed):
        await rig.talk("m2", Role.WORKER)


async def test_open_stream_of_a_removed_manager_is_cut(autojump_clock):
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("m2", role=Role.MANAGER)
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        nursery.start_soon(rig.talk, "m2")
        await trio.testing.wait_all_tasks_blocked()
        assert rig.member.served == ["m2"]
        demoted = NodeChange(id="m2", role=Role.WORKER)
        await rig.proposer.propose(ChangeNodes(changes=(demoted,)))
        node = rig.the_node("m2")
        await rig.proposer.propose(DeleteNode(id="m2", expect=node.version))
        await trio.testing.wait_all_tasks_blocked()
        assert rig.member.served == []
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("named", "leader", "accepted"),
    [(True, None, True), (True, "w1", True), (False, None, False), (True, "m2", False)],
)
async def test_a_follower_accepts_a_leader_that_was_promoted_while_it_was_away(
    named, leader, accepted, autojump_clock
):
    """The replica still shows a worker, so the agent's list of managers decides."""
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("w1")
    rig.member.lose_leadership(leader)
    rig.named_managers = {"w1"} if named else set()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.talk, "w1")
        await trio.testing.wait_all_tasks_blocked()
        assert rig.member.served == (["w1"] if accepted else [])
        nursery.cancel_scope.cancel()


async def test_an_empty_member_takes_no_raft_message_while_it_may_still_be_a_voter(autojump_clock):
    rig = ManagerRig()
    rig.manager.takes_part = False
    with pytest.raises(NotAllowed, match="has not joined yet"), trio.fail_after(60):
        await rig.talk("m2")


async def test_a_lost_leader_is_marked_down_without_the_doubled_timeout(autojump_clock):
    """Other nodes get a longer timeout, to find the new leader.

    A member reports itself as leader just before it leads, which must not count as a lost leader.
    """
    rig = ManagerRig()
    await rig.init_cluster()
    for other in ("m2", "w1"):
        await rig.node(other, role=Role.MANAGER if other == "m2" else Role.WORKER)
    rig.member.lose_leadership("m2")
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        for leader in (None, "m1"):
            await trio.testing.wait_all_tasks_blocked()
            rig.member.lose_leadership(leader)
        await trio.testing.wait_all_tasks_blocked()
        rig.member.gain_leadership()
        await trio.sleep(DOWN_AFTER / SECOND * 1.5)
        states = {node.id: node.status.state for node in rig.manager.replica.view.nodes()}
        assert states["m2"] is NodeState.DOWN
        assert states["w1"] is not NodeState.DOWN
        nursery.cancel_scope.cancel()


async def test_a_down_node_is_treated_as_merely_stalled_only_for_a_limited_time(autojump_clock):
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("w1")
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        await trio.sleep(LONGEST_STALL / SECOND - 5)
        awaited = rig.manager.replica.view.node("w1")
        assert (awaited.status.state, awaited.status.awaited) == (NodeState.DOWN, True)
        await trio.sleep(10)
        given_up = rig.manager.replica.view.node("w1")
        assert given_up.status == replace(awaited.status, awaited=False)
        await trio.sleep(10)
        assert rig.manager.replica.view.node("w1").version == given_up.version
        nursery.cancel_scope.cancel()


async def test_a_restarting_leader_is_not_marked_down_during_its_grace_period(autojump_clock):
    """Also if the new leader receives the Goodbye immediately."""
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("m2", role=Role.MANAGER)
    rig.member.lose_leadership("m2")
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        await trio.testing.wait_all_tasks_blocked()
        rig.member.gain_leadership()
        await trio.testing.wait_all_tasks_blocked()
        assert rig.manager.leader
        rig.manager.leader.on_heartbeat("m2")
        rig.manager.leader.on_session_end("m2", GoodbyeReason.RESTART)
        await trio.sleep(DOWN_AFTER / SECOND * 1.5)
        node = rig.manager.replica.view.node("m2")
        assert node
        assert node.status.state is not NodeState.DOWN
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("others", [["w1"], ["m2", "w1", "w2"]])
async def test_an_unreachable_leader_marks_no_node_down(others, autojump_clock):
    """The nodes answer its probes, so it logs that it is unreachable and steps down."""
    rig = ManagerRig(probe_health=_alive)
    await rig.init_cluster()
    for other in others:
        await rig.node(other, role=Role.MANAGER if other == "m2" else Role.WORKER)
    if "m2" in others:
        await rig.member.add_member("m2")
    async with trio.open_nursery() as nursery:
        with capture_logs() as logs:
            await nursery.start(rig.manager.run)
            await trio.sleep(30)
        nursery.cancel_scope.cancel()
    states = {node.status.state for node in rig.manager.replica.view.nodes()}
    assert NodeState.DOWN not in states
    assert [log["event"] for log in logs].count("manager-unreachable") == 1
    assert rig.member.leadership.leader == ("m2" if "m2" in others else "m1")


@pytest.mark.parametrize("jumps_at", [0, 100], ids=["new-leader", "running-leader"])
@pytest.mark.parametrize("days", [-365, 365])
async def test_a_lost_task_is_given_up_after_five_real_minutes(days, jumps_at, autojump_clock):
    """Its replacement runs, and the leader's wall clock jumps by a year."""

    def clock() -> Instant:
        seconds = trio.current_time()
        return Instant(now() + int((seconds + (seconds >= jumps_at) * days * 86_400) * SECOND))

    rig = ManagerRig(now=clock)
    await rig.init_cluster()
    await rig.node("w1")
    running = TaskStatus(state=TaskState.RUNNING, at=now())
    for task_id, node_id in (("first", "w1"), ("second", "m1")):
        await rig.task(task_id, node_id)
        await rig.proposer.propose(ChangeTasks(changes=(TaskChange(id=task_id, status=running),)))
    down = NodeChange(id="w1", status=NodeStatus(state=NodeState.DOWN, since=now()))
    await rig.proposer.propose(ChangeNodes(changes=(down,)))
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        await trio.testing.wait_all_tasks_blocked()
        for seconds, is_active in ((290, True), (jumps_at + 320, False)):
            while trio.current_time() < seconds:
                rig.manager.leader.on_heartbeat("m1")
                await trio.sleep(1)
            assert rig.replica.view.task("first").is_active is is_active
        nursery.cancel_scope.cancel()


async def test_each_loss_of_a_managers_log_is_logged_once(autojump_clock):
    """A second loss after a repair is logged again."""
    rig = ManagerRig()
    await rig.init_cluster()
    counts = []
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            await nursery.start(rig.manager.run)
            for regressed in (["m2"], ["m2"], [], ["m2"]):
                rig.member.regressed = regressed
                await trio.sleep(10)
                counts.append(sum(line["event"] == "manager-lost-its-log" for line in logs))
            nursery.cancel_scope.cancel()
    assert counts == [1, 1, 1, 2]


@pytest.mark.parametrize("refused", ["", "the node had a newer one", "another machine is node w1"])
async def test_an_expired_certificate_allows_only_its_renewal(refused, autojump_clock):
    """Renewal is refused if the node was seen since, or answers now: the caller is an old clone."""
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("w1")
    ended = Instant(now() - SECOND)
    remote = RemoteNode("w1", Role.WORKER, "c1", "10.0.0.9", ended)
    renewal = RenewRequest(csr=ca.signing_request(ca.new_key()), instance="a")
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        await trio.testing.wait_all_tasks_blocked()
        if refused:
            ours, theirs = trio.testing.memory_stream_pair()
            nursery.start_soon(rig.manager.serve_agent, ours, replace(remote, expired=None))
            hello = Hello(
                description=DESCRIPTION, listen_port=1, swarmlet_version="0", instance="b"
            )
            agent = Agent(Channel(theirs, ManagerMessage, peer="m1"))
            await agent.send(hello)
            if "another machine" in refused:
                nursery.start_soon(agent.live)
            await trio.testing.wait_all_tasks_blocked()
        ours, theirs = trio.testing.memory_stream_pair()
        nursery.start_soon(rig.manager.serve_manager, ours, remote)
        caller = RpcClient(theirs, peer="m1")
        nursery.start_soon(caller.run)
        with pytest.raises(CallRefused, match="expired"):
            await caller.call(ContainersRequest())
        if refused:
            with pytest.raises(CallRefused, match=refused):
                await caller.call(renewal)
            renewal = replace(renewal, instance="b")  # the daemon that holds the session
        assert isinstance(await caller.call(renewal), RenewResponse)
        nursery.cancel_scope.cancel()


async def test_a_node_with_an_expired_certificate_learns_only_where_the_leader_is(autojump_clock):
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("w1")

    async def ask(node_id: str) -> object:
        ours, theirs = trio.testing.memory_stream_pair()
        remote = RemoteNode(node_id, Role.WORKER, "c1", "10.0.0.9", Instant(now() - SECOND))
        nursery.start_soon(rig.manager.serve_manager, ours, remote)
        caller = RpcClient(theirs, peer="m1")
        nursery.start_soon(caller.run)
        return await caller.call(AddressesRequest())

    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        answer = await ask("w1")
        assert isinstance(answer, AddressesResponse)
        assert [peer.id for peer in answer.peers] == ["m1"]
        with pytest.raises(CallRefused, match="removed"):
            await ask("w9")
        nursery.cancel_scope.cancel()


async def test_a_clone_of_the_leader_is_reported_with_its_source_address(autojump_clock):
    """The clone's source address is recorded, not the leader's own address."""
    rig = ManagerRig()
    await rig.init_cluster()
    remote = RemoteNode("m1", Role.MANAGER, "c1", "10.0.0.9")
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        await trio.testing.wait_all_tasks_blocked()
        for copy, host in ((False, "127.0.0.1"), (True, "10.0.0.9")):
            ours, theirs = trio.testing.memory_stream_pair()
            nursery.start_soon(rig.manager.serve_agent, ours, replace(remote, host=host))
            agent = Agent(Channel(theirs, ManagerMessage, peer="m1"))
            await agent.send(
                Hello(description=DESCRIPTION, listen_port=1, swarmlet_version="0", copy=copy)
            )
            await agent.receive()
            await trio.testing.wait_all_tasks_blocked()
        status = rig.the_node("m1").status
        assert (status.addr, status.message.endswith("at 10.0.0.9")) == ("10.0.0.1", True)
        nursery.cancel_scope.cancel()


async def test_managers_of_the_other_side_of_a_split_are_reported_and_refused(autojump_clock):
    """As workers of this cluster they would lose their own state. The split is logged once."""
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("m2")
    remote = RemoteNode("m2", Role.MANAGER, "c1", "10.0.0.9")
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        await trio.testing.wait_all_tasks_blocked()
        assert rig.manager.split_detector.describe() == ""
        with capture_logs() as logs:
            rig.member.others = ["m2"]
            await trio.sleep(5)
        assert [entry["event"] for entry in logs].count("split-cluster-detected") == 1
        ours, theirs = trio.testing.memory_stream_pair()
        with pytest.raises(NotAllowed, match="another cluster"):
            await rig.manager.serve_agent(ours, remote)
        nursery.start_soon(rig.manager.serve_manager, ours, remote)
        with pytest.raises(CallRefused, match="another cluster"):
            await call_once(theirs, RenewRequest(csr=b""), peer="m1")
        rig.member.forced_new_cluster = True
        description = rig.manager.split_detector.describe()
        assert "two clusters" in description
        assert (
            "this manager continued alone (init --force-new-cluster), and m2 continued without it"
            in description
        )
        assert "swarmlet leave --force" in description
        nursery.cancel_scope.cancel()


async def test_a_disconnected_leadership_transfer_hints_at_a_leader_of_an_older_version(
    monkeypatch, autojump_clock
):
    """An older leader closes the connection on the unknown call."""

    async def broken(*_: object) -> None:
        raise ConnectionLost("m2: broke before the answer")

    rig = ManagerRig()
    await rig.member.add_member("m2")
    await rig.member.transfer_leadership("m2")
    monkeypatch.setattr(ManagerConnectionPool, "call", broken)
    with pytest.raises(Unavailable, match="did not answer this request") as caught:
        await rig.manager.transfer_leadership("m3")
    assert "older version" in caught.value.advice


async def test_a_leadership_transfer_to_the_current_leader_changes_nothing():
    rig = ManagerRig()
    before = rig.member.leadership
    await rig.manager.transfer_leadership("m1")
    assert rig.member.leadership == before


def following(monkeypatch, *, then: str, answer=None) -> ManagerRig:
    """A follower of m2. A request for a transfer gets ``answer``, and ``then`` leads afterwards."""

    async def call(_pool, _leader, request):
        if isinstance(request, ReadIndexRequest):
            return ReadIndexResponse(index=rig.member.applied)
        rig.member.lose_leadership(then)
        if answer:
            raise answer
        return EmptyResponse()

    rig = ManagerRig()
    rig.member.lose_leadership("m2")
    monkeypatch.setattr(ManagerConnectionPool, "call", call)
    return rig


async def test_a_transfer_succeeds_if_an_earlier_request_made_that_manager_the_leader(monkeypatch):
    rig = following(monkeypatch, then="m3", answer=ConnectionLost("m2: closed"))
    await rig.manager.transfer_leadership("m3")
    assert rig.member.leadership.leader == "m3"


async def test_a_transfer_fails_if_another_manager_wins_the_election(monkeypatch):
    rig = following(monkeypatch, then="m4")
    with pytest.raises(Unavailable, match="another manager than m3 was elected"):
        await rig.manager.transfer_leadership("m3")


async def test_a_leadership_transfer_to_a_leader_that_does_not_answer_times_out(
    monkeypatch, autojump_clock
):
    rig = ManagerRig()
    rig.member.lose_leadership("m2")
    monkeypatch.setattr(
        ManagerConnectionPool, "call", mock.AsyncMock(side_effect=ConnectionLost("m2: closed"))
    )
    with pytest.raises(LeaderTimeout):
        await rig.manager.transfer_leadership("m2")


async def test_the_format_is_raised_once_all_managers_read_it(autojump_clock):
    """Each manager's Hello names the newest format that it reads."""
    rig = ManagerRig()
    await rig.init_cluster()
    await rig.node("m2", role=Role.MANAGER)
    await rig.node("w1")

    async def connect(node_id: str, reads: int) -> None:
        ours, theirs = trio.testing.memory_stream_pair()
        remote = RemoteNode(node_id, Role.MANAGER, "c1", "10.0.0.9")
        nursery.start_soon(rig.manager.serve_agent, ours, remote)
        channel: Channel[ManagerMessage] = Channel(theirs, ManagerMessage, peer="manager")
        await channel.send(
            Hello(description=DESCRIPTION, listen_port=1, swarmlet_version="0", reads=reads)
        )
        await trio.sleep(5)

    async with trio.open_nursery() as nursery:
        await nursery.start(rig.manager.run)
        await trio.testing.wait_all_tasks_blocked()
        written = []
        for node_id, reads in (("m1", FORMAT), ("m2", FIRST), ("m2", FORMAT), ("m2", FIRST)):
            await connect(node_id, reads)
            written.append(rig.replica.view.format)
        assert written == [FIRST, FIRST, FORMAT, FORMAT]
        nursery.cancel_scope.cancel()
