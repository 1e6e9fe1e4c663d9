"""The queue through which concurrent calls share writes."""

import pytest
import trio
import trio.testing
from swarmlet.rpc.calls import CaRequest, RpcClient
from swarmlet.rpc.channel import Channel, ConnectionLost, SendQueue

from tests.unit.rpc.test_tls_stream import connected
from tests.waiting import PATIENCE


async def test_messages_of_one_turn_share_a_write(nursery):
    near, far = await connected()
    async with near, far:
        queue = SendQueue(near)
        nursery.start_soon(queue.run)
        for number in (1, 2, 3):
            queue.put(number, is_alone=number == 3)  # no message may overtake queued ones
        assert await far.receive_some() == b"\0\0\0\1\1\0\0\0\1\2\0\0\0\1\3"


async def test_no_message_comes_between_the_parts_of_a_large_one(nursery, monkeypatch):
    monkeypatch.setattr("swarmlet.rpc.channel.SEND_TIMEOUT", PATIENCE)  # for a busy machine
    near, far = await connected()
    async with near, far:
        queue, channel = SendQueue(near), Channel(far, bytes, peer="near")
        nursery.start_soon(queue.run)
        messages = [bytes([number]) * (1 << 20) for number in range(16)]
        for message in messages:
            queue.put(message, is_alone=True)
            await trio.lowlevel.checkpoint()
        assert [await channel.receive() for _ in messages] == messages


async def test_calls_fail_if_the_peer_stops_reading(autojump_clock, nursery):
    near, _far = trio.testing.lockstep_stream_pair()
    client = RpcClient(near, peer="far")

    async def run():
        with pytest.raises(ConnectionLost):
            await client.run()

    nursery.start_soon(run)
    with trio.fail_after(60), pytest.raises(ConnectionLost):
        await client.call(CaRequest())
    assert client.lost
