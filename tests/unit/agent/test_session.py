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
from structlog.testing import capture_logs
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

MANAGER = Peer("m", "manager:2377")


class Side:
    """A node whose calls to managers all arrive at one place."""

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

    async def describe(self) -> NodeDescription:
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


async def said(channel: Channel[AgentMessage]) -> AgentMessage:
    """The next message that is not routine."""
    while True:
        message = await channel.receive()
        if not isinstance(message, Heartbeat | StatusReport):
            return message


async def welcome(manager: Channel[AgentMessage]) -> None:
    """Greet the agent, as a leader does."""
    assert isinstance(await said(manager), Hello)
    await manager.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
    await trio.testing.wait_all_tasks_blocked()


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[Side, AgentSession, Channel[AgentMessage]]]:
    """A session that runs, and the manager's end of its first connection."""
    side = Side()
    session = AgentSession(side, managers=[MANAGER], rng=random.Random(1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        yield side, session, await side.calls.receive()
        nursery.cancel_scope.cancel()


async def test_after_goodbye_no_session_follows(autojump_clock):
    """A daemon that stops or leaves must not come back a moment later and take its word back."""
    async with connected() as (side, session, manager):
        await welcome(manager)

        await session.send_goodbye(GoodbyeReason.RESTART)

        assert await said(manager) == Goodbye(reason=GoodbyeReason.RESTART)
        await manager.aclose()
        with trio.move_on_after(60) as patience:
            await side.calls.receive()
        assert patience.cancelled_caught


async def test_a_goodbye_is_over_when_the_leader_hangs_up(autojump_clock):
    """A daemon that ends before has its words thrown away by the kernel, and counts as lost."""
    async with connected() as (_, session, manager), trio.open_nursery() as nursery:
        await welcome(manager)
        done = trio.Event()

        async def leave() -> None:
            await session.send_goodbye(GoodbyeReason.RESTART)
            done.set()

        nursery.start_soon(leave)
        assert await said(manager) == Goodbye(reason=GoodbyeReason.RESTART)
        await trio.testing.wait_all_tasks_blocked()
        assert not done.is_set()
        await manager.aclose()
        with trio.fail_after(0.1):
            await done.wait()


async def test_what_keeps_a_node_from_its_leader_is_logged_once(autojump_clock):
    """A night without an engine must not bury in the log what came before it."""
    side = Side()
    side.engine_answers = False
    session = AgentSession(side, managers=[MANAGER], rng=random.Random(1))
    with capture_logs() as logs, trio.move_on_after(60):
        await session.run()
    assert [entry["reason"] for entry in logs] == ["no engine"]


async def test_what_changed_of_a_node_is_told_in_the_same_session(autojump_clock):
    """And not again by the next one, which begins with it."""
    async with connected() as (side, session, manager):
        await welcome(manager)
        side.tunnel = TunnelKeys(lanes=("key", ""))
        session.refresh_description()
        described = await said(manager)
        assert isinstance(described, DescriptionUpdate)
        assert described.description.tunnel == side.tunnel
        await manager.aclose()
        again = await side.calls.receive()
        hello = await said(again)
        assert isinstance(hello, Hello)
        assert hello.description == described.description
        await again.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
        await session.send_goodbye(GoodbyeReason.RESTART)
        assert await said(again) == Goodbye(reason=GoodbyeReason.RESTART)


async def test_what_changes_without_a_word_is_told_as_well(autojump_clock):
    """An engine that was upgraded, a host that was renamed; and nothing while all is as it was."""

    async def lead(manager: Channel[AgentMessage]) -> None:
        while True:
            await manager.send(HeartbeatResponse())
            await trio.sleep(1)

    async with connected() as (side, _, manager), trio.open_nursery() as nursery:
        await welcome(manager)
        nursery.start_soon(lead, manager)
        with trio.move_on_after(300) as quiet:
            await said(manager)
        assert quiet.cancelled_caught
        side.hostname = "renamed"
        with trio.fail_after(60):
            described = await said(manager)
        assert isinstance(described, DescriptionUpdate)
        assert described.description.hostname == "renamed"
        nursery.cancel_scope.cancel()


async def test_a_goodbye_waits_for_the_session_that_is_being_made(autojump_clock):
    """A leader that has handed over says goodbye to the next one, once it knows it."""
    async with connected() as (_, session, manager), trio.open_nursery() as nursery:
        nursery.start_soon(session.send_goodbye, GoodbyeReason.LEAVE)
        await trio.testing.wait_all_tasks_blocked()
        await manager.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
        assert isinstance(await said(manager), Hello)
        assert await said(manager) == Goodbye(reason=GoodbyeReason.LEAVE)


async def test_a_node_is_alone_from_the_end_of_its_session(autojump_clock):
    """Not from the last try to get another; and before the first one for ever."""
    async with connected() as (_, session, manager):
        assert math.isinf(session.disconnected_for())
        await welcome(manager)
        await trio.sleep(1)
        assert not session.disconnected_for()
        await manager.aclose()
        await trio.sleep(10)
        assert 9 < session.disconnected_for() <= 10


async def test_a_node_without_its_engine_falls_silent_and_returns_with_it(autojump_clock):
    """The daemon lives on: a manager must not die with an engine."""
    async with connected() as (side, _, manager):
        await welcome(manager)

        side.engine_answers = False
        side.engine_gone.set()

        with pytest.raises(ConnectionLost):
            await said(manager)
        await trio.sleep(3)
        side.engine_answers, side.engine_gone = True, trio.Event()
        for _ in range(50):
            with suppress(ConnectionLost):
                assert isinstance(await said(await side.calls.receive()), Hello)
                break
        else:
            pytest.fail("it did not return")


async def test_managers_without_power_do_not_hold_an_agent_up(autojump_clock):
    """Two of three are silent: the third is reached before it would give this node up."""
    for seed in range(6):
        side = Side()
        side.dead = {"a:2377", "b:2377"}
        peers = [Peer(name, f"{name}:2377") for name in "abc"]
        session = AgentSession(side, managers=peers, rng=random.Random(seed))
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.run)
            manager = await side.calls.receive()
            assert manager.peer == "c:2377"
            assert trio.current_time() - started < 2.5
            nursery.cancel_scope.cancel()


async def test_a_manager_that_takes_a_connection_and_is_silent_is_given_up(autojump_clock):
    async with connected() as (side, _, _):
        with trio.fail_after(10):
            await side.calls.receive()


async def test_what_the_kernel_forwards_by_is_confirmed(autojump_clock):
    """Not before it does, and only when all pieces are there."""
    async with connected() as (side, _, manager):
        await welcome(manager)
        await manager.send(ForwardingUpdate(seq=1, full=True, last=False))
        await manager.send(ForwardingUpdate(seq=1))
        await trio.testing.wait_all_tasks_blocked()
        assert [(m.full, m.last) for m in side.forwarding] == [(True, False), (False, True)]
        side.kernel.set()
        assert await said(manager) == ForwardingAck(seq=1)
        await manager.send(ForwardingUpdate(seq=2, confirm=False))
        await trio.testing.wait_all_tasks_blocked()
        await manager.send(ForwardingUpdate(seq=3))
        assert await said(manager) == ForwardingAck(seq=3)


@pytest.mark.parametrize(
    ("following", "digests"),
    [
        (ForwardingUpdate(seq=2, digests=(("net", b"2"),)), (("net", b"2"),)),
        (ForwardingUpdate(seq=2, digests=(("net", b"2"),), compressed=b"?"), (("net", b"1"),)),
        (ForwardingUpdate(seq=2, last=False), ()),
    ],
)
async def test_the_next_hello_names_the_records_of_the_node(following, digests, autojump_clock):
    content = zlib.compress(msgspec.msgpack.encode(ForwardingUpdate(seq=0, gone=("t1",))))
    async with connected() as (side, _, manager):
        await welcome(manager)
        first = ForwardingUpdate(seq=1, digests=(("net", b"1"),), compressed=content)
        await manager.send(first, following)
        hello = await said(await side.calls.receive())
        assert isinstance(hello, Hello)
        assert (side.forwarding[0].gone, hello.digests) == (("t1",), digests)


async def test_a_node_finds_a_manager_that_says_where_it_is(autojump_clock):
    """All managers that it knows have moved; they can dial it, and it them again."""
    async with connected() as (side, session, manager):
        side.dead.add(MANAGER.addr)
        await manager.aclose()
        moved = Peer(MANAGER.id, "10.0.0.13:2377")
        await trio.testing.wait_all_tasks_blocked()
        assert session.record_manager_address(moved) == (moved,)
        await welcome(await side.calls.receive())
        assert session.manager == moved.addr


async def test_a_node_that_moved_says_hello_anew(autojump_clock):
    async with connected() as (side, session, manager):
        await welcome(manager)
        session.reregister()
        assert isinstance(await said(await side.calls.receive()), Hello)


async def test_only_the_first_hello_of_a_daemon_is_that_of_a_newcomer():
    """By that a new leader tells a node from a copy of it that was quicker."""
    async with connected() as (side, _, manager):
        hello = await said(manager)
        assert isinstance(hello, Hello)
        assert (hello.instance, hello.resumed) == ("a", False)
        await manager.send(Welcome(heartbeat=HEARTBEAT, managers=(MANAGER,), role=Role.WORKER))
        await trio.testing.wait_all_tasks_blocked()
        await manager.aclose()
        hello = await said(await side.calls.receive())
        assert isinstance(hello, Hello)
        assert (hello.instance, hello.resumed) == ("a", True)


async def test_a_copy_of_a_node_does_not_ask_again():
    """It ends with the way out, as one that was removed does."""
    side = Side()
    session = AgentSession(side, managers=[MANAGER], rng=random.Random(1))

    async def refuse() -> None:
        manager = await side.calls.receive()
        await said(manager)
        await manager.send(SessionRefused(code=IdentityInUse.code, message="another machine is it"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(refuse)
        with pytest.raises(NodeRemoved, match="another machine is it"):
            await session.run()


async def test_a_shorter_heartbeat_counts_at_once(autojump_clock):
    async with connected() as (_, _, manager):
        await manager.receive()
        await manager.send(Welcome(heartbeat=60 * HEARTBEAT, managers=(), role=Role.WORKER))
        assert await manager.receive() == Heartbeat()
        await manager.send(SessionSettings(heartbeat=HEARTBEAT, managers=(), role=Role.WORKER))
        with trio.fail_after(1):
            assert await manager.receive() == Heartbeat()


async def reconnection(seed: int, size: int, role: Role, *, leader_lives: bool = False) -> float:
    """Seconds from the end of a session until the agent calls a manager that lives."""
    side, peers = Side(), (MANAGER, Peer("n", "next:2377"))
    session = AgentSession(side, managers=peers, rng=random.Random(seed))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        leader = await side.calls.receive()
        period = heartbeat_period(ClusterSpec(), size)
        await leader.send(Welcome(heartbeat=period, managers=peers, role=role, cluster_size=size))
        await trio.sleep(1)
        await leader.aclose()
        lost_at = trio.current_time()
        while (call := await side.calls.receive()).peer == leader.peer and not leader_lives:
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
async def test_managers_and_small_clusters_do_not_wait(size, role, autojump_clock):
    assert await reconnection(1, size, role) == 0


@pytest.mark.parametrize(
    ("state", "sent_after"),
    [(TaskState.STARTING, 0.5), (TaskState.RUNNING, 0.1), (TaskState.FAILED, 0.1)],
)
async def test_only_transient_statuses_are_gathered(state, sent_after, autojump_clock):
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


async def test_the_leader_moves_the_next_heartbeat(autojump_clock):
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
async def test_confirmations_stand_in_for_heartbeats_in_a_large_cluster(
    size, applied, expected, autojump_clock
):
    async def broadcast():
        for seq, at in enumerate((0.5, 1.3), start=1):
            await trio.sleep_until(at)
            await manager.send(ForwardingUpdate(seq=seq))

    async with connected() as (side, _, manager), trio.open_nursery() as nursery:
        if applied:
            side.kernel.set()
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
