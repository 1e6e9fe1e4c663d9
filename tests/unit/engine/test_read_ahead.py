"""A reader sets the pace of a process's output only until the process has ended."""

import os

import trio
import trio.testing
from swarmlet.engine.read_ahead import ReadAhead


async def test_the_remaining_output_is_read_from_the_engine_at_once_when_the_process_ends(
    nursery, autojump_clock
):
    engine, output = trio.testing.lockstep_stream_one_way_pair()
    data, is_running, was_taken = os.urandom(2 << 20), True, trio.Event()

    async def send():
        async with engine:
            await engine.send_all(data)
        was_taken.set()

    ahead = ReadAhead(output, lambda: is_running)
    nursery.start_soon(send)
    nursery.start_soon(ahead.run)
    await trio.sleep(5)
    assert not was_taken.is_set()
    is_running = False
    await trio.sleep(1)
    assert was_taken.is_set()
    assert await ahead.receive_some(3) + b"".join([chunk async for chunk in ahead]) == data
