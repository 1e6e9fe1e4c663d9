"""A leader that is idle or late polls its streams: real TLS sockets, in virtual time."""

import math
from unittest import mock

import pytest
import trio
from swarmlet.consensus.core.messages import FrameReader, Ping, RaftHeartbeat, SnapshotChunk
from swarmlet.consensus.driver import SLOW_DISK_SECONDS
from swarmlet.consensus.interface import LAN
from swarmlet.consensus.transport import SILENCE

from tests.unit.consensus.cluster import running


@pytest.fixture
async def cluster(tmp_path):
    async with running(tmp_path, "a", "b", "c", tls=True) as members:
        await members.leader()
        await trio.sleep(3)
        yield members


def streams(member):
    return set(member._transport._polled.values())


def follower(cluster):
    return next(name for name, m in cluster.members.items() if not m.leadership.is_leader)


async def test_an_idle_leader_keeps_its_streams_and_its_lease(cluster, autojump_clock):
    leader = await cluster.leader()
    before = streams(leader)
    assert len(before) == 4
    for _ in range(100):
        await trio.sleep(0.11)
        assert leader.has_lease()
    assert streams(leader) == before
    assert not streams(cluster.members[follower(cluster)])


async def test_pings_are_sent_with_messages_if_possible_and_otherwise_alone(
    cluster, autojump_clock
):
    leader = (await cluster.leader()).leadership.leader
    puts = {}
    for name, member in cluster.members.items():
        for peer, connection in member._transport._outbound.items():
            connection.put = puts[name, peer] = mock.Mock(wraps=connection.put)
    await trio.sleep(10.1)
    assert len(puts) == 6
    for ends, put in puts.items():
        writes = [list(FrameReader().feed(call.args[0])) for call in put.call_args_list]
        sizes = [len(messages) for messages in writes if Ping() in messages]
        assert len(sizes) in ({10, 11} if leader in ends else {5, 6})
        assert set(sizes) == {2 if leader in ends else 1}


async def test_idle_members_run_one_round_a_second_and_keep_their_leader(cluster, autojump_clock):
    before = {member: member.statistics() for member in cluster.members.values()}
    await trio.sleep(20)
    for member, old in before.items():
        assert 19 <= member.statistics().rounds - old.rounds <= 21
        assert member.statistics().term == old.term


async def test_follower_that_forgot_an_idle_leader_follows_it_with_the_next_heartbeat(
    cluster, autojump_clock
):
    leader, member = await cluster.leader(), cluster.members[follower(cluster)]
    for _ in range(4):  # before each of the heartbeats between two rounds
        member._core.deadline = -math.inf
        member._rounds.wake()
        await trio.sleep(0.001)
        assert member.leadership.leader is None
        await trio.sleep(LAN.heartbeat + 0.01)
        assert member.leadership.leader == leader.leadership.leader


@pytest.mark.parametrize(
    "call",
    [lambda m: m.propose(b"x"), lambda m: m.read_index(), lambda m: m.transfer_leadership()],
    ids=["write", "read", "transfer"],
)
async def test_idle_leader_handles_a_request_before_its_next_heartbeat(
    cluster, autojump_clock, call
):
    leader = await cluster.leader()
    started = trio.current_time()
    await call(leader)
    assert trio.current_time() == pytest.approx(started, abs=1e-3)


@pytest.mark.parametrize("fault", ["closed", "silent", "rubbish"])
async def test_a_broken_stream_is_replaced(cluster, autojump_clock, fault):
    leader = await cluster.leader()
    before, term = streams(leader), leader.leadership.term
    far_end = cluster.members[follower(cluster)]._transport._inbound[leader.leadership.leader]
    if fault == "closed":
        far_end.scope.cancel()
    elif fault == "rubbish":
        far_end.put(b"\xff" * 20)
    else:
        far_end.put = mock.Mock()
    await trio.sleep((SILENCE if fault == "silent" else 0) + 3)
    assert len(streams(leader)) == 4
    assert len(streams(leader) - before) == 1
    assert leader.leadership.term == term


async def test_polling_leader_steps_down_when_no_follower_answers(cluster, autojump_clock):
    leader = await cluster.leader()
    for member in set(cluster.members.values()) - {leader}:
        member._transport.send = mock.Mock()
    await trio.sleep(LAN.leader_timeout + 2 * LAN.heartbeat)
    assert not leader.leadership.is_leader
    assert not streams(leader)


async def long_round(clock, seconds, followers):
    """Keep the event loop busy, while followers run on as if they were separate processes."""

    async def step():
        clock.jump(0.05)
        now = trio.current_time()
        for member in followers:
            for source, message in member._transport.poll_all(now):
                member._core.deliver(source, message, now)
            member._send(member._core.round(now).now)

    async with trio.open_nursery() as nursery:
        for _ in range(round(seconds / 0.05)):
            nursery.start_soon(step)


@pytest.mark.parametrize("idle", [True, False])
async def test_a_leader_with_a_busy_loop_keeps_the_lead(cluster, autojump_clock, idle):
    leader = await cluster.leader()
    before = leader.leadership
    leader._core.is_idle_leader = lambda _now: idle
    leader._core.is_urgent = lambda _message: not idle  # no earlier answer waits in its inbox
    for _ in range(12):  # trio runs the tasks of a round in a random order
        await trio.sleep(2 * LAN.heartbeat)
        await long_round(autojump_clock, 2.5, set(cluster.members.values()) - {leader})
        await trio.sleep(LAN.heartbeat)
        assert leader.leadership == before


async def test_heartbeats_stop_when_the_event_loop_stays_busy_too_long(cluster, autojump_clock):
    leader = await cluster.leader()
    leader._transport.send = mock.Mock()
    started = trio.current_time()
    await long_round(autojump_clock, 3 * SLOW_DISK_SECONDS, ())
    messages = [call.args[1] for call in leader._transport.send.call_args_list]
    last = max(message.sent for message in messages if isinstance(message, RaftHeartbeat))
    assert SLOW_DISK_SECONDS - 1 < last - started <= SLOW_DISK_SECONDS


async def test_heartbeat_uses_the_inbound_stream_if_the_outbound_is_full(cluster, autojump_clock):
    leader, name = await cluster.leader(), follower(cluster)
    beat = RaftHeartbeat(leader.leadership.term, trio.current_time())
    leader._transport._outbound[name].put(bytes(16 << 20))
    leader._transport.send(name, beat)
    far_end = cluster.members[name]._transport._outbound[leader.leadership.leader]
    assert (leader.leadership.leader, beat) in far_end.receive_nowait(trio.current_time())


@pytest.mark.parametrize("is_being_written", [False, True])
async def test_a_message_is_queued_behind_one_that_is_only_partly_sent(
    cluster, autojump_clock, is_being_written
):
    leader, name = await cluster.leader(), follower(cluster)
    connection = leader._transport._outbound[name]
    connection.send(SnapshotChunk(0, 1, 0, 0, 7 << 20, bytes(7 << 20), 0.0))
    for _ in range(2 * is_being_written):
        await trio.lowlevel.checkpoint()
    assert connection.has_backlog
    with mock.patch.object(connection._stream, "send_nowait") as send_nowait:
        connection.send(Ping())
    send_nowait.assert_not_called()
