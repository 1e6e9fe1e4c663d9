"""The agent's session, with a manager at the other end of a stream in memory."""

import math
import random
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec
import pytest
import trio
import trio.testing
from swarmlet.agent.session import AgentSession, NodeRemoved, StatusReporter
from swarmlet.errors import EngineUnavailable, IdentityInUse
from swarmlet.model.defaults import HEARTBEAT, failure_timeouts, heartbeat_period
from swarmlet.model.objects import NodeDescription, TaskState, TaskStatus
from swarmlet.model.specs import ClusterSpec, Platform, Resources, Role
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.messages import (
    AgentMessage,
    Assignments,
    DescriptionUpdate,
    ForwardingAck,
    ForwardingUpdate,
    Goodbye,
    GoodbyeReason,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    Payloads,
    Peer,
    SessionRefused,
    SessionSettings,
    StatusReport,
    Welcome,
)

from tests.logs import capture_logs

MANAGER = Peer("m", "manager:2377")


class FakeNode:
    """A fake node whose connections to managers all arrive in the channel ``calls``."""

    listen_port = 2377
    instance = "a"

    def advertised_ip(self) -> str:
        return ""

    def __init__(self) -> None:
        self.dead: set[str] = set()
        self.engine_answers = True
        self.hostname = "h"
        self.tunnel: TunnelKeys | None = None
        self.engine_gone = trio.Event()
        self.forwarding: list[ForwardingUpdate] = []
        self.kernel = trio.Event()
        self.send, self.calls = trio.open_memory_channel[Channel[AgentMessage]](100)

    async def dial(self, addr: str) -> trio.abc.Stream:
        if addr in self.dead:
            await trio.sleep(30)  # a host without power: nothing refuses, nothing answers
        near, far = trio.testing.memory_stream_pair()
        await self.send.send(Channel(far, AgentMessage, peer=addr))
        return near

    async def probe_readiness(self, node_id: str, addr: str) -> bool:
        return bool(node_id and addr)

    async def describe(self, *, within: float) -> NodeDescription:
        if not self.engine_answers:
            raise EngineUnavailable("no engine")
        return NodeDescription(
            hostname=self.hostname, platform=Platform(), resources=Resources(), tunnel=self.tunnel
        )

    async def wait_engine_lost(self) -> None:
        await self.engine_gone.wait()

    def statuses(self) -> dict[str, TaskStatus]:
        return {}

    async def running(self) -> tuple[str, ...]:
        return ()

    def on_assignments(self, work: Payloads | Assignments) -> None:
        pass

    def on_forwarding(self, forwarding: ForwardingUpdate) -> None:
        self.forwarding.append(forwarding)

    async def wait_forwarding_applied(self) -> None:
        await self.kernel.wait()

    def on_settings(self, settings: SessionSettings) -> None:
        pass


async def next_message(channel: Channel[AgentMessage]) -> AgentMessage:
    """The agent's next message, skipping heartbeats and status reports."""
    while True:
        message = await channel.receive()
        if not isinstance(message, Heartbeat | StatusReport):
            return message


async def welcome(manager: Channel[AgentMessage]) -> None:
    """Receive the agent's Hello and reply with Welcome."""
    assert isinstance(await next_message(manager), Hello)
    await manager.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
    await trio.testing.wait_all_tasks_blocked()


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[FakeNode, AgentSession, Channel[AgentMessage]]]:
    """Yield a fake node, its running session, and the manager's end of the first connection."""
    node = FakeNode()
    session = AgentSession(node, managers=[MANAGER], rng=random.Random(1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        yield node, session, await node.calls.receive()
        nursery.cancel_scope.cancel()


async def test_agent_does_not_reconnect_after_a_goodbye(autojump_clock):
    """A new session would cancel the goodbye."""
    async with connected() as (node, session, manager):
        await welcome(manager)

        await session.send_goodbye(GoodbyeReason.RESTART)

        assert await next_message(manager) == Goodbye(reason=GoodbyeReason.RESTART)
        await manager.aclose()
        with trio.move_on_after(60) as timeout:
            await node.calls.receive()
        assert timeout.cancelled_caught


async def test_goodbye_waits_until_the_leader_closes_the_connection(autojump_clock):
    """If the daemon exits first, the kernel may drop the goodbye, and the node counts as lost."""
    async with connected() as (_, session, manager), trio.open_nursery() as nursery:
        await welcome(manager)
        done = trio.Event()

        async def leave() -> None:
            await session.send_goodbye(GoodbyeReason.RESTART)
            done.set()

        nursery.start_soon(leave)
        assert await next_message(manager) == Goodbye(reason=GoodbyeReason.RESTART)
        await trio.testing.wait_all_tasks_blocked()
        assert not done.is_set()
        await manager.aclose()
        with trio.fail_after(0.1):
            await done.wait()


async def test_repeated_session_error_is_logged_once(autojump_clock):
    node = FakeNode()
    node.engine_answers = False
    session = AgentSession(node, managers=[MANAGER], rng=random.Random(1))
    with capture_logs() as logs, trio.move_on_after(60):
        await session.run()
    assert [entry["reason"] for entry in logs] == ["no engine"]


async def test_changed_description_is_sent_in_the_current_session(autojump_clock):
    """The next session has it in its Hello, and sends no further update."""
    async with connected() as (node, session, manager):
        await welcome(manager)
        node.tunnel = TunnelKeys(lanes=("key", ""))
        session.refresh_description()
        described = await next_message(manager)
        assert isinstance(described, DescriptionUpdate)
        assert described.description.tunnel == node.tunnel
        await manager.aclose()
        again = await node.calls.receive()
        hello = await next_message(again)
        assert isinstance(hello, Hello)
        assert hello.description == described.description
        await again.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
        await session.send_goodbye(GoodbyeReason.RESTART)
        assert await next_message(again) == Goodbye(reason=GoodbyeReason.RESTART)


async def test_description_is_polled_and_sent_only_when_it_changes(autojump_clock):
    """That covers an upgraded engine or a renamed host."""

    async def lead(manager: Channel[AgentMessage]) -> None:
        while True:
            await manager.send(HeartbeatResponse())
            await trio.sleep(1)

    async with connected() as (node, _, manager), trio.open_nursery() as nursery:
        await welcome(manager)
        nursery.start_soon(lead, manager)
        with trio.move_on_after(300) as quiet:
            await next_message(manager)
        assert quiet.cancelled_caught
        node.hostname = "renamed"
        with trio.fail_after(60):
            described = await next_message(manager)
        assert isinstance(described, DescriptionUpdate)
        assert described.description.hostname == "renamed"
        nursery.cancel_scope.cancel()


async def test_goodbye_waits_for_a_session_that_is_being_established(autojump_clock):
    """A leader that has transferred its leadership sends its goodbye to the next leader."""
    async with connected() as (_, session, manager), trio.open_nursery() as nursery:
        nursery.start_soon(session.send_goodbye, GoodbyeReason.LEAVE)
        await trio.testing.wait_all_tasks_blocked()
        await manager.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
        assert isinstance(await next_message(manager), Hello)
        assert await next_message(manager) == Goodbye(reason=GoodbyeReason.LEAVE)


async def test_disconnected_time_counts_from_the_end_of_the_last_session(autojump_clock):
    """Failed attempts do not reset it, and before the first session it is infinite."""
    async with connected() as (_, session, manager):
        assert math.isinf(session.disconnected_for())
        await welcome(manager)
        await trio.sleep(1)
        assert not session.disconnected_for()
        await manager.aclose()
        await trio.sleep(10)
        assert 9 < session.disconnected_for() <= 10


async def test_session_ends_when_the_engine_is_lost_and_resumes_when_it_returns(autojump_clock):
    """The daemon keeps running: a manager must survive its engine."""
    async with connected() as (node, _, manager):
        await welcome(manager)

        node.engine_answers = False
        node.engine_gone.set()

        with pytest.raises(ConnectionLost):
            await next_message(manager)
        await trio.sleep(3)
        node.engine_answers, node.engine_gone = True, trio.Event()
        for _ in range(50):
            with suppress(ConnectionLost):
                assert isinstance(await next_message(await node.calls.receive()), Hello)
                break
        else:
            pytest.fail("it did not return")


async def test_silent_managers_do_not_delay_reaching_a_live_one(autojump_clock):
    """With two of three silent, the third is reached before it would declare this node down."""
    for seed in range(6):
        node = FakeNode()
        node.dead = {"a:2377", "b:2377"}
        peers = [Peer(name, f"{name}:2377") for name in "abc"]
        session = AgentSession(node, managers=peers, rng=random.Random(seed))
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.run)
            manager = await node.calls.receive()
            assert manager.peer == "c:2377"
            assert trio.current_time() - started < 2.5
            nursery.cancel_scope.cancel()


async def test_agent_redials_if_a_manager_does_not_answer_hello(autojump_clock):
    async with connected() as (node, _, _):
        with trio.fail_after(10):
            await node.calls.receive()


async def test_forwarding_update_is_acknowledged_after_the_kernel_applies_it(autojump_clock):
    """Only the last part of an update is acknowledged, and only if the leader asks for it."""
    async with connected() as (node, _, manager):
        await welcome(manager)
        await manager.send(ForwardingUpdate(seq=1, full=True, last=False))
        await manager.send(ForwardingUpdate(seq=1))
        await trio.testing.wait_all_tasks_blocked()
        assert [(m.full, m.last) for m in node.forwarding] == [(True, False), (False, True)]
        node.kernel.set()
        assert await next_message(manager) == ForwardingAck(seq=1)
        await manager.send(ForwardingUpdate(seq=2, confirm=False))
        await trio.testing.wait_all_tasks_blocked()
        await manager.send(ForwardingUpdate(seq=3))
        assert await next_message(manager) == ForwardingAck(seq=3)


@pytest.mark.parametrize(
    ("following", "digests"),
    [
        (ForwardingUpdate(seq=2, digests=(("net", b"2"),)), (("net", b"2"),)),
        (ForwardingUpdate(seq=2, digests=(("net", b"2"),), compressed=b"?"), (("net", b"1"),)),
        (ForwardingUpdate(seq=2, last=False), ()),
    ],
)
async def test_next_hello_has_the_digests_of_the_last_forwarding_update(
    following, digests, autojump_clock
):
    content = zlib.compress(msgspec.msgpack.encode(ForwardingUpdate(seq=0, gone=("t1",))))
    async with connected() as (node, _, manager):
        await welcome(manager)
        first = ForwardingUpdate(seq=1, digests=(("net", b"1"),), compressed=content)
        await manager.send(first, following)
        hello = await next_message(await node.calls.receive())
        assert isinstance(hello, Hello)
        assert (node.forwarding[0].gone, hello.digests) == (("t1",), digests)


async def test_agent_dials_a_manager_that_announces_a_new_address(autojump_clock):
    async with connected() as (node, session, manager):
        node.dead.add(MANAGER.addr)
        await manager.aclose()
        moved = Peer(MANAGER.id, "10.0.0.13:2377")
        await trio.testing.wait_all_tasks_blocked()
        assert session.record_manager_address(moved) == (moved,)
        await welcome(await node.calls.receive())
        assert session.manager == moved.addr


async def test_agent_starts_a_new_session_when_its_address_changes(autojump_clock):
    async with connected() as (node, session, manager):
        await welcome(manager)
        session.reregister()
        assert isinstance(await next_message(await node.calls.receive()), Hello)


async def test_hello_is_marked_as_resumed_after_the_first_session():
    """A new leader uses the flag to tell a node from a clone that connected first."""
    async with connected() as (node, _, manager):
        hello = await next_message(manager)
        assert isinstance(hello, Hello)
        assert (hello.instance, hello.resumed) == ("a", False)
        await manager.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
        await trio.testing.wait_all_tasks_blocked()
        await manager.aclose()
        hello = await next_message(await node.calls.receive())
        assert isinstance(hello, Hello)
        assert (hello.instance, hello.resumed) == ("a", True)


async def test_cloned_node_stops_reconnecting_when_refused():
    node = FakeNode()
    session = AgentSession(node, managers=[MANAGER], rng=random.Random(1))

    async def refuse() -> None:
        manager = await node.calls.receive()
        await next_message(manager)
        await manager.send(SessionRefused(code=IdentityInUse.code, message="another machine is it"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(refuse)
        with pytest.raises(NodeRemoved, match="another machine is it"):
            await session.run()


async def test_shorter_heartbeat_period_applies_at_once(autojump_clock):
    async with connected() as (_, _, manager):
        await manager.receive()
        await manager.send(Welcome(heartbeat=60 * HEARTBEAT, managers=(), role=Role.WORKER))
        assert await manager.receive() == Heartbeat()
        await manager.send(SessionSettings(heartbeat=HEARTBEAT, managers=(), role=Role.WORKER))
        with trio.fail_after(1):
            assert await manager.receive() == Heartbeat()


async def reconnection(seed: int, size: int, role: Role, *, leader_lives: bool = False) -> float:
    """Seconds from the end of a session until the agent dials a live manager."""
    node, peers = FakeNode(), (MANAGER, Peer("n", "next:2377"))
    session = AgentSession(node, managers=peers, rng=random.Random(seed))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        leader = await node.calls.receive()
        period = heartbeat_period(ClusterSpec(), size)
        await leader.send(Welcome(heartbeat=period, managers=peers, role=role, cluster_size=size))
        await trio.sleep(1)
        await leader.aclose()
        lost_at = trio.current_time()
        while (call := await node.calls.receive()).peer == leader.peer and not leader_lives:
            await call.aclose()
        assert (call.peer == leader.peer) is leader_lives
        nursery.cancel_scope.cancel()
    return trio.current_time() - lost_at


async def test_workers_of_a_large_cluster_reach_a_new_leader_one_after_the_other(autojump_clock):
    delays = [await reconnection(seed, 1000, Role.WORKER) for seed in range(30)]
    assert {int(delay) for delay in delays} == set(range(2, 10))


async def test_a_broken_connection_is_replaced_before_the_node_is_suspect(autojump_clock):
    margin = failure_timeouts(ClusterSpec(), 1000)[0] - heartbeat_period(ClusterSpec(), 1000)
    for seed in range(10):
        assert await reconnection(seed, 1000, Role.WORKER, leader_lives=True) < margin / 1e9


@pytest.mark.parametrize(("size", "role"), [(0, Role.WORKER), (1000, Role.MANAGER)])
async def test_managers_and_nodes_of_small_clusters_reconnect_at_once(size, role, autojump_clock):
    assert await reconnection(1, size, role) == 0


@pytest.mark.parametrize(
    ("state", "sent_after"),
    [(TaskState.STARTING, 0.5), (TaskState.RUNNING, 0.1), (TaskState.FAILED, 0.1)],
)
async def test_only_transient_statuses_are_delayed_for_batching(state, sent_after, autojump_clock):
    reporter, status = StatusReporter(), TaskStatus(state=state, at=0)
    reporter.delay = 0.5

    async def progress() -> None:
        reporter.put("t", TaskStatus(state=TaskState.PREPARING, at=0))
        await trio.sleep(0.1)
        reporter.put("t", status)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(progress)
        assert (await reporter.next()).statuses == (("t", status),)
        assert trio.current_time() == pytest.approx(sent_after)


async def test_heartbeat_response_shifts_the_next_heartbeat(autojump_clock):
    async with connected() as (_, _, manager):
        await welcome(manager)
        beats = []
        for shift in (0.04, 0, -0.03, 0):
            assert await manager.receive() == Heartbeat()
            beats.append(trio.current_time())
            await manager.send(HeartbeatResponse(shift=shift))
        assert beats == pytest.approx([0, 1.04, 2.04, 3.01])


@pytest.mark.parametrize(
    ("size", "applied", "expected"),
    [(100, True, [0, 2.3, 3, 4]), (100, False, [0, 1, 2, 3]), (0, True, [0, 1, 2, 3])],
)
async def test_forwarding_acks_replace_heartbeats_in_a_large_cluster(
    size, applied, expected, autojump_clock
):
    async def broadcast():
        for seq, at in enumerate((0.5, 1.3), start=1):
            await trio.sleep_until(at)
            await manager.send(ForwardingUpdate(seq=seq))

    async with connected() as (node, _, manager), trio.open_nursery() as nursery:
        if applied:
            node.kernel.set()
        await manager.send(
            Welcome(heartbeat=HEARTBEAT, managers=(), role=Role.WORKER, cluster_size=size)
        )
        nursery.start_soon(broadcast)
        beats = []
        while len(beats) < len(expected):
            if await manager.receive() == Heartbeat():
                beats.append(trio.current_time())
                await manager.send(HeartbeatResponse())
        assert beats == pytest.approx(expected)
