"""Connections from one manager to the others."""

import pytest
import trio
from swarmlet.manager.proposer import ManagerConnectionPool
from swarmlet.rpc.calls import ReadIndexRequest
from swarmlet.rpc.channel import ConnectionLost
from trio.testing import memory_stream_pair


async def test_a_call_after_the_pool_has_stopped_fails_and_closes_its_stream():
    ours, theirs = memory_stream_pair()

    async def dial(_member):
        await trio.lowlevel.checkpoint()
        return ours

    pool = ManagerConnectionPool(dial)
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        nursery.cancel_scope.cancel()
    with pytest.raises(ConnectionLost, match="no longer a manager"):
        await pool.call("m2", ReadIndexRequest())
    assert await theirs.receive_some() == b""
