"""Calls share connections, and are checked and sent as if each had its own."""

import pytest
import trio
from swarmlet.rpc import kept
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.nodes import KEPT_TIMEOUT, CallInterrupted, NodeMethod

from tests.fakes.nodes import NodeNetwork

ECHO = NodeMethod("echo", str, str)


class Pair:
    """m1 calls w1, which notes each request, and answers it once ``gate`` is set."""

    def __init__(self, nursery):
        self.network = NodeNetwork(nursery, "m1", "m2", "w1")
        self.caller, self.called = self.network.add("m1"), self.network.add("w1")
        self.connections = self.network.connections
        self.served = []
        self.gate = trio.Event()
        self.gate.set()
        self.called.handle(ECHO, self._echo)

    async def _echo(self, request, _caller):
        self.served.append(request)
        await self.gate.wait()
        return request

    async def call(self, text="x"):
        assert await self.caller.call("w1", ECHO, text) == text

    async def until_served(self, count):
        while len(self.served) < count:
            await trio.testing.wait_all_tasks_blocked()

    def open_ends(self):
        return [end for ends in self.connections for end in ends if not end.is_closed]


@pytest.fixture
async def pair(nursery, mock_clock):
    pair = Pair(nursery)
    nursery.start_soon(pair.caller.kept.run)
    await trio.testing.wait_all_tasks_blocked()
    return pair


async def test_calls_one_after_the_other_need_one_connection(pair):
    for text in "abc":
        await pair.call(text)
    assert len(pair.connections) == 1


async def test_a_call_does_not_wait_for_another_one_on_the_same_node(pair):
    await pair.call()
    pair.gate = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pair.call, "a")
        nursery.start_soon(pair.call, "b")
        await pair.until_served(3)
        pair.gate.set()
    assert len(pair.connections) == 2


async def test_a_request_is_served_once_if_the_node_has_closed_the_connection(pair):
    """A node does so when it restarts, and after each call if it runs an older release."""
    await pair.call("a")
    await pair.connections[0][1].aclose()
    await pair.call("b")
    assert pair.served == ["a", "b"]


async def test_a_silent_connection_is_replaced(pair, mock_clock):
    async def lose(_data):
        mock_clock.jump(KEPT_TIMEOUT)

    await pair.call("a")
    pair.connections[0][0].send_all = lose
    await pair.call("b")
    assert pair.served == ["a", "b"]
    assert pair.connections[0][0].is_closed


async def test_a_request_is_not_sent_again_if_its_connection_breaks(pair, nursery):
    async def cut():
        await pair.until_served(2)
        await pair.connections[0][1].aclose()

    await pair.call("a")
    pair.gate = trio.Event()
    nursery.start_soon(cut)
    with pytest.raises(CallInterrupted):
        await pair.call("b")
    assert pair.served == ["a", "b"]


async def test_the_reply_to_a_cancelled_call_does_not_reach_the_next_one(pair):
    pair.gate = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pair.call, "a")
        await pair.until_served(1)
        nursery.cancel_scope.cancel()
    pair.gate.set()
    await pair.call("b")


async def test_a_demoted_manager_is_refused_on_a_connection_that_it_has_kept(pair):
    await pair.call("a")
    pair.network.manager_ids.remove("m1")
    with pytest.raises(ConnectionLost, match="refused"):
        await pair.call("b")
    assert pair.served == ["a"]


@pytest.mark.parametrize("side", ["caller", "called"])
async def test_a_new_certificate_or_ca_on_either_side_needs_a_new_handshake(pair, side):
    await pair.call("a")
    getattr(pair, side).kept.end_leases()
    await pair.call("b")
    assert len(pair.connections) == 2
    assert pair.served == ["a", "b"]


async def test_a_busy_connection_ends_with_its_lease_too(pair, mock_clock):
    for _ in range(3):
        await pair.call()
        mock_clock.jump(kept.LIFETIME / 2)
    assert len(pair.connections) == 2


async def test_both_sides_close_an_idle_connection_when_its_lease_ends(pair, mock_clock):
    await pair.call()
    assert len(pair.open_ends()) == 2
    mock_clock.jump(kept.LIFETIME)
    await trio.testing.wait_all_tasks_blocked()
    assert not pair.open_ends()


async def test_only_so_many_connections_are_kept_and_all_are_closed_at_the_end(
    nursery, monkeypatch
):
    monkeypatch.setattr(kept, "MAX_KEPT", 2)
    pair = Pair(nursery)
    pair.gate = trio.Event()
    async with trio.open_nursery() as keeping:
        keeping.start_soon(pair.caller.kept.run)
        async with trio.open_nursery() as calling:
            for _ in range(3):
                calling.start_soon(pair.call)
            await pair.until_served(3)
            pair.gate.set()
        assert sum(not own.is_closed for own, _ in pair.connections) == 2
        keeping.cancel_scope.cancel()
    assert all(own.is_closed for own, _ in pair.connections)
