"""Frames, channels and calls between nodes."""

import itertools
from contextlib import suppress

import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.errors import NotFound
from swarmlet.rpc.calls import (
    CallRefused,
    EmptyResponse,
    ErrorResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RemoveMemberRequest,
    RpcBody,
    RpcClient,
    RpcRequest,
    RpcResponse,
    call_in_turn,
    serve_calls,
)
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.frames import MAX_FRAME, FrameDecoder, RemoteProtocolError, encode_frame
from swarmlet.rpc.core.messages import AgentMessage, Heartbeat, ManagerMessage, StatusAck
from trio.testing import memory_stream_pair

from tests.logs import capture_logs


class AskLater(RpcBody, frozen=True, kw_only=True, tag="AskLater"):
    """A request that this version does not know."""


@given(st.lists(st.binary(max_size=200), max_size=20), st.lists(st.integers(1, 50), min_size=1))
def test_payloads_survive_any_fragmentation(payloads, sizes):
    stream = b"".join(encode_frame(p) for p in payloads)
    decoder, decoded, at, turn = FrameDecoder(), [], 0, 0
    while at < len(stream):
        step = sizes[turn % len(sizes)]
        decoded += decoder.feed(stream[at : at + step])
        at, turn = at + step, turn + 1
    assert decoded == payloads
    assert decoder.feed(encode_frame(b"next")) == [b"next"]


def test_oversized_frame_is_refused_before_it_is_buffered():
    with pytest.raises(RemoteProtocolError):
        FrameDecoder().feed((MAX_FRAME + 1).to_bytes(4, "big"))


async def test_channel_carries_typed_messages_both_ways():
    left, right = memory_stream_pair()
    agent: Channel[ManagerMessage] = Channel(left, ManagerMessage, peer="manager")
    manager: Channel[AgentMessage] = Channel(right, AgentMessage, peer="agent")
    await agent.send(Heartbeat())
    await manager.send(StatusAck(seq=7))
    assert await manager.receive() == Heartbeat()
    assert await agent.receive() == StatusAck(seq=7)


@pytest.mark.parametrize(
    "rubbish",
    [
        b"\xc1\xff rubbish",
        b"\x84\xa4type\xacProbeRequest\xa3seq\x01\xa7node_id\xa1\xff\xa4addr\xa0",  # no UTF-8
        b"\x82\xa4type\xa5Pulse\xa1x" + b"\x91" * 1_000_000 + b"\xc0",  # deeper than a stack
        msgspec.msgpack.encode(["no", "map"]),
    ],
)
async def test_malformed_frame_raises_a_protocol_error(rubbish):
    left, right = memory_stream_pair()
    channel: Channel[ManagerMessage] = Channel(right, ManagerMessage, peer="manager")
    await left.send_all(encode_frame(rubbish))
    with pytest.raises(RemoteProtocolError):
        await channel.receive()


@pytest.mark.parametrize(
    "unknown",
    [
        {"type": "Telemetry", "load": 0.5},
        {"type": "Goodbye", "reason": "holidays"},
        {"type": "Report", "seq": 1, "statuses": [["t", {"state": 9999, "at": 0}]]},
        {"type": "Pulse"},  # a manager's message
    ],
)
async def test_message_from_a_later_version_is_skipped_and_logged_once(unknown):
    left, right = memory_stream_pair()
    channel: Channel[AgentMessage] = Channel(right, AgentMessage, peer="agent")
    with capture_logs() as logs:
        for _ in range(9):
            await left.send_all(encode_frame(msgspec.msgpack.encode(unknown)))
        await left.send_all(encode_frame(msgspec.msgpack.encode(Heartbeat())))
        assert await channel.receive() == Heartbeat()
    assert [(entry["event"], entry["count"]) for entry in logs] == [("message-skipped", 1)]


async def test_unknown_message_types_cannot_flood_the_log():
    left, right = memory_stream_pair()
    channel: Channel[AgentMessage] = Channel(right, AgentMessage, peer="agent")
    with capture_logs() as logs:
        for number in range(1000):
            await left.send_all(encode_frame(msgspec.msgpack.encode({"type": f"{number}" * 1000})))
        await left.send_all(encode_frame(msgspec.msgpack.encode(Heartbeat())))
        assert await channel.receive() == Heartbeat()
    assert len(str(logs)) < 20_000


async def test_end_of_stream_raises_connection_lost():
    left, right = memory_stream_pair()
    await left.aclose()
    with pytest.raises(ConnectionLost):
        await Channel[AgentMessage](right, AgentMessage, peer="agent").receive()


async def test_responses_are_matched_to_their_calls_in_any_order(nursery):
    """A slow call does not hold up a fast one on the same connection."""
    left, right = memory_stream_pair()
    release = trio.Event()

    async def handle(request: RpcRequest) -> RpcResponse:
        if isinstance(request, ReadIndexRequest):
            await release.wait()
            return ReadIndexResponse(index=5)
        return EmptyResponse()

    nursery.start_soon(_serve, right, handle)
    client = RpcClient(left, peer="server")
    nursery.start_soon(_run, client)
    answers: list[RpcResponse] = []

    async def slow() -> None:
        answers.append(await client.call(ReadIndexRequest()))

    nursery.start_soon(slow)
    await trio.testing.wait_all_tasks_blocked()
    assert await client.call(RemoveMemberRequest(member="x")) == EmptyResponse()
    assert answers == []
    release.set()
    await trio.testing.wait_all_tasks_blocked()
    assert answers == [ReadIndexResponse(index=5)]
    nursery.cancel_scope.cancel()


async def test_refused_call_keeps_code_and_advice(nursery):
    """A handler's error becomes the response, and the connection stays open."""
    left, right = memory_stream_pair()

    async def handle(request: RpcRequest) -> RpcResponse:
        if isinstance(request, ReadIndexRequest):
            raise NotFound("no such thing", advice="look elsewhere")
        return EmptyResponse()

    nursery.start_soon(_serve, right, handle)
    client = RpcClient(left, peer="server")
    nursery.start_soon(_run, client)
    with pytest.raises(CallRefused) as caught:
        await client.call(ReadIndexRequest())
    assert (caught.value.remote_code, caught.value.advice) == ("not-found", "look elsewhere")
    assert await client.call(RemoveMemberRequest(member="x")) == EmptyResponse()
    nursery.cancel_scope.cancel()


async def test_open_calls_fail_when_the_connection_breaks(nursery):
    left, right = memory_stream_pair()
    client = RpcClient(left, peer="server")
    nursery.start_soon(_run, client)

    async def cut() -> None:
        await trio.testing.wait_all_tasks_blocked()
        await right.aclose()

    nursery.start_soon(cut)
    with pytest.raises(ConnectionLost):
        await client.call(ReadIndexRequest())


async def test_unknown_request_fails_only_its_own_call(nursery):
    left, right = memory_stream_pair()

    async def handle(_: RpcRequest) -> RpcResponse:
        return EmptyResponse()

    nursery.start_soon(_serve, right, handle)
    client = RpcClient(left, peer="server")
    nursery.start_soon(_run, client)
    with pytest.raises(CallRefused) as caught:
        await client.call(AskLater())
    assert caught.value.remote_code == "not-supported"
    assert await client.call(RemoveMemberRequest(member="x")) == EmptyResponse()
    nursery.cancel_scope.cancel()


async def test_unknown_response_fails_only_its_own_call(nursery):
    left, right = memory_stream_pair()

    async def handle(request: RpcRequest) -> object:
        return AskLater() if isinstance(request, ReadIndexRequest) else EmptyResponse()

    nursery.start_soon(_serve, right, handle)
    client = RpcClient(left, peer="server")
    nursery.start_soon(_run, client)
    with pytest.raises(CallRefused):
        await client.call(ReadIndexRequest())
    assert await client.call(RemoveMemberRequest(member="x")) == EmptyResponse()
    nursery.cancel_scope.cancel()


async def _serve(stream: trio.abc.Stream, handle: object) -> None:
    try:
        await serve_calls(stream, handle, peer="caller")
    except* ConnectionLost:
        pass


async def _run(client: RpcClient) -> None:
    with suppress(ConnectionLost):
        await client.run()


@pytest.mark.parametrize("managers", list(itertools.permutations(("answers", "silent", "closed"))))
async def test_the_reply_of_one_manager_is_reported_rather_than_the_loss_of_others(
    managers, autojump_clock
):
    async def call(manager):
        if manager == "silent":
            await trio.sleep_forever()
        if manager == "closed":
            raise ConnectionLost("connection refused")
        raise CallRefused(ErrorResponse(code="no-quorum", message="the swarm has no leader"))

    with pytest.raises(CallRefused, match="no leader"):
        await call_in_turn(managers, call, seconds=4)
