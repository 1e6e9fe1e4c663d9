"""The streams to one peer, whose far ends the test holds."""

import random

import pytest
import trio
import trio.testing
from swarmlet.consensus import transport
from swarmlet.consensus.core.messages import (
    FrameReader,
    Ping,
    Pong,
    RaftHeartbeat,
    StaleTerm,
    encode_frame,
)
from swarmlet.consensus.transport import ANSWER, REDIAL_AFTER, SILENCE, RaftTransport

from tests.unit.rpc.test_tls_stream import connected


class Member:
    """A transport, with what it has dialled, received, and reported about its streams."""

    def __init__(self, nursery) -> None:
        self.nursery = nursery
        self.dialled, self.received, self.reports = [], [], []
        self.receiving_takes = 0
        self.transport = RaftTransport(
            dial=self._dial, rng=random.Random(1), received=self._receive, changed=self._changed
        )

    async def dial(self):
        self.transport.set_peers({"b"}, self.nursery)
        await trio.sleep(0.001)
        return self.dialled[-1]

    async def accept(self, *, tls=False):
        near, far = await connected() if tls else trio.testing.memory_stream_pair()
        self.nursery.start_soon(self.transport.serve, "b", near)
        await trio.sleep(0.001)
        return far

    async def _dial(self, _peer):
        await trio.lowlevel.checkpoint()
        near, far = trio.testing.memory_stream_pair()
        self.dialled.append(far)
        return near

    async def _receive(self, _peer, message) -> None:
        await trio.sleep(self.receiving_takes)
        self.received.append(message)

    def _changed(self, peer) -> None:
        self.reports.append((self.transport.has_outbound(peer), self.transport.has_inbound(peer)))


@pytest.fixture
def member(nursery):
    return Member(nursery)


async def read(stream):
    await trio.sleep(0.001)
    with trio.fail_after(0.001):
        return list(FrameReader().feed(await stream.receive_some()))


async def test_pings_and_pongs_are_not_passed_on_to_raft(member, autojump_clock):
    stream = await member.accept()
    await stream.send_all(b"".join(map(encode_frame, (Ping(), Pong(), StaleTerm(1)))))
    assert (await read(stream), member.received) == ([Pong()], [StaleTerm(1)])


async def test_messages_are_sent_once_and_on_the_outbound_stream(member, autojump_clock):
    await member.accept()
    stream = await member.dial()
    assert await read(stream) == [Ping()]
    for messages in ([RaftHeartbeat(1, 0.0)], [StaleTerm(1), StaleTerm(2)]):
        for message in messages:
            member.transport.send("b", message)
        assert await read(stream) == messages


async def test_messages_beyond_the_limit_of_the_queue_are_dropped_until_it_is_sent(
    member, autojump_clock, monkeypatch
):
    monkeypatch.setattr(transport, "OUTBOX_BYTES", 2 * len(encode_frame(StaleTerm(0))))
    stream = await member.accept()
    for _ in range(2):
        for term in range(3):
            member.transport.send("b", StaleTerm(term))
        assert await read(stream) == [StaleTerm(0), StaleTerm(1)]


async def test_a_former_peer_is_disconnected_and_not_dialled_again(member, autojump_clock):
    await member.dial()
    member.transport.set_peers(set(), member.nursery)
    await trio.sleep(1)
    assert (len(member.dialled), member.reports) == (1, [(True, False), (False, False)])


async def test_a_stream_that_the_peer_closes_is_dialled_again_after_a_pause(member, autojump_clock):
    await (await member.dial()).send_eof()
    await trio.sleep(REDIAL_AFTER / 2)
    assert not member.transport.has_outbound("b")
    await trio.sleep(2 * REDIAL_AFTER)
    assert len(member.dialled) == 2


async def test_both_streams_are_replaced_when_a_restarted_peer_dials(member, autojump_clock):
    old = await member.accept()
    await old.send_all(encode_frame(Pong()))  # an earlier answer proves nothing
    await member.dial()
    new = await member.accept()
    await trio.sleep(ANSWER + 2 * REDIAL_AFTER)
    assert (len(member.dialled), member.reports[-1]) == (2, (True, True))
    assert (await read(old), await read(old)) == ([Ping()], [])
    await new.send_all(encode_frame(Ping()))
    assert await read(new) == [Pong()]


async def test_a_peer_stays_reachable_if_a_live_and_a_dead_connection_arrive_together(
    member, nursery, autojump_clock
):
    async def answer_pings(stream):
        async for _ in stream:
            await stream.send_all(encode_frame(Pong()))

    await member.accept()
    nursery.start_soon(answer_pings, await member.accept())
    dead = await member.accept()
    await trio.sleep(ANSWER + 0.01)
    await dead.aclose()
    await trio.sleep(0.01)
    assert member.reports[-1] == (False, True)


async def test_a_stream_does_not_time_out_while_back_pressure_holds_its_messages(
    member, autojump_clock
):
    member.receiving_takes = 2 * SILENCE
    await (await member.accept()).send_all(encode_frame(StaleTerm(1)))
    await trio.sleep(2.5 * SILENCE)
    assert (member.received, member.reports) == ([StaleTerm(1)], [(False, True)])


# -- TLS streams, which can be written and read without waiting


@pytest.fixture
async def tls(member):
    async with await member.accept(tls=True) as far:
        yield far


async def start_polling(member, stream):
    member.transport.set_polling(enabled=True)
    await stream.send_all(encode_frame(Pong()))  # the reader task stops after its next read
    await trio.sleep(0.001)


async def test_a_message_that_the_socket_takes_whole_leaves_no_backlog(member, tls, autojump_clock):
    member.transport.send("b", StaleTerm(1))
    assert not member.transport._inbound["b"].has_backlog
    assert await read(tls) == [StaleTerm(1)]


async def test_a_poll_closes_a_stream_that_the_peer_has_closed(member, tls, autojump_clock):
    await start_polling(member, tls)
    await tls.aclose()
    assert member.transport.poll(trio.current_time()) == []
    assert not member.transport._polled  # it stays readable, so the poll would spin
    await trio.sleep(0.001)
    assert not member.transport.has_inbound("b")


async def test_a_poll_reads_nothing_from_a_stream_that_has_timed_out(member, tls, autojump_clock):
    await start_polling(member, tls)
    later = trio.current_time() + 2 * SILENCE
    member.transport.poll(later)
    tls.send_nowait(encode_frame(StaleTerm(1)))
    assert member.transport.poll(later) == []


async def test_a_message_that_a_poll_has_read_keeps_its_stream_open(member, tls, autojump_clock):
    await trio.sleep(0.75 * SILENCE)
    tls.send_nowait(encode_frame(StaleTerm(1)))
    assert member.transport.poll_all(trio.current_time()) == [("b", StaleTerm(1))]
    await trio.sleep(0.75 * SILENCE)
    assert member.transport.has_inbound("b")


async def test_turning_polling_on_again_wakes_no_reader(member, tls, autojump_clock):
    await start_polling(member, tls)
    member.transport.set_polling(enabled=True)
    await tls.send_all(encode_frame(StaleTerm(1)))
    await trio.sleep(0.001)
    assert member.transport.poll(trio.current_time()) == [("b", StaleTerm(1))]
