"""An idle leader polls its streams: real TLS sockets, in virtual time."""

from unittest import mock

import pytest
import trio
from swarmlet.consensus.core.messages import FrameReader, Ping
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
    return {stream for stream, _ in member._peers._polled.values()}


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


async def test_pings_share_the_writes_of_messages_or_go_alone(cluster, autojump_clock):
    leader = (await cluster.leader()).leadership.leader
    puts = {}
    for name, member in cluster.members.items():
        for peer, connection in member._peers._outbound.items():
            connection.put = puts[name, peer] = mock.Mock(wraps=connection.put)
    await trio.sleep(10.1)
    assert len(puts) == 6
    for ends, put in puts.items():
        writes = [list(FrameReader().feed(call.args[0])) for call in put.call_args_list]
        sizes = [len(messages) for messages in writes if Ping() in messages]
        assert len(sizes) in {10, 11}
        assert set(sizes) == {2 if leader in ends else 1}


@pytest.mark.parametrize(
    "call",
    [lambda m: m.propose(b"x"), lambda m: m.read_index(), lambda m: m.transfer_leadership()],
    ids=["write", "read", "transfer"],
)
async def test_work_does_not_wait_for_a_heartbeat(cluster, autojump_clock, call):
    leader = await cluster.leader()
    started = trio.current_time()
    await call(leader)
    assert trio.current_time() == pytest.approx(started, abs=1e-3)


@pytest.mark.parametrize("fault", ["closed", "silent", "rubbish"])
async def test_a_broken_stream_is_replaced(cluster, autojump_clock, fault):
    leader = await cluster.leader()
    before, term = streams(leader), leader.leadership.term
    far_end = cluster.members[follower(cluster)]._peers._inbound[leader.leadership.leader]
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


async def test_a_leader_that_hears_nobody_steps_down(cluster, autojump_clock):
    leader = await cluster.leader()
    for member in set(cluster.members.values()) - {leader}:
        member._peers.send = mock.Mock()
    await trio.sleep(LAN.leader_timeout + 2 * LAN.heartbeat)
    assert not leader.leadership.is_leader
    assert not streams(leader)
