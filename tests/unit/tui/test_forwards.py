"""The processes of forwards, with a shell in place of ``swarmlet forward``."""

import os

import pytest
import trio
from swarmlet.tui.core.state import ActionFinished
from swarmlet.tui.forwards import ForwardProcesses


async def test_a_forward_shows_its_address_and_its_process_ends_with_it():
    send, receive = trio.open_memory_channel(10)
    forwards = ForwardProcesses(send.send_nowait)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(forwards.run, "db", ["sh", "-c", "echo $$; exec sleep 60"])
        await receive.receive()
        (row,) = (await receive.receive()).result.value
        assert (await receive.receive()).text.startswith(row.report)
        forwards.end(row.id)
    assert receive.receive_nowait().result.value == ()
    with pytest.raises(ProcessLookupError):
        os.kill(int(row.report), 0)


async def test_a_forward_that_fails_says_why_and_leaves_the_list():
    messages = []
    await ForwardProcesses(messages.append).run("db", ["sh", "-c", "echo port in use >&2; exit 1"])
    assert messages[-2] == ActionFinished("the forward to db has ended: port in use", ok=False)
    assert messages[-1].result.value == ()
