"""Calls and streams between nodes: who may call, how errors travel, and the older protocols."""

import msgspec
import pytest
import trio
from swarmlet.errors import DiskFailed, NotAllowed, NotFound, Unavailable
from swarmlet.model.listeners import Listener
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import (
    AnnounceAddressRequest,
    AnnounceAddressResponse,
    ConnectionsRequest,
    ConnectionsResponse,
    ReadIndexRequest,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.nodes import PARALLEL_CALLS, Callers, CallInterrupted, NodeMethod, for_each_node

from tests.fakes.nodes import NodeNetwork
from tests.logs import capture_logs


class Greet(msgspec.Struct, tag=True):
    name: str = ""


class Wipe(msgspec.Struct, tag=True):
    pass


GREET = NodeMethod("test", Greet, str, Callers.MEMBERS, limit=100)
WIPE = NodeMethod("test", Wipe, str, limit=100)


async def greet(request, caller):
    return f"hello {request.name} from {caller}"


def replying(reply):
    async def handler(_request, _caller):
        if isinstance(reply, Exception):
            raise reply
        return reply

    return handler


@pytest.fixture
async def network(nursery):
    """m9 was demoted, and w9 was removed. Both still have their certificates."""
    network = NodeNetwork(nursery, "m1", "m2", "w1", "w2")
    network.members.append("m9")
    for name in (*network.members, "w9"):
        network.add(name)
    return network


@pytest.mark.parametrize("caller", ["m1", "w1"], ids=["remote", "local"])
async def test_a_handler_gets_the_request_and_the_caller(network, caller):
    network.nodes["w1"].handle(GREET, greet)
    assert await network.nodes[caller].call("w1", GREET, Greet("x")) == f"hello x from {caller}"


@pytest.mark.parametrize(
    ("callers", "allowed"),
    [
        (Callers.MANAGERS, {"m1"}),
        (Callers.MEMBERS, {"m1", "m9", "w2"}),
        (Callers.MANAGER_CERTIFICATE, {"m1", "m9"}),
        (Callers.ANY_CERTIFICATE, {"m1", "m9", "w2", "w9"}),
    ],
)
async def test_only_the_declared_callers_reach_a_handler(network, callers, allowed):
    method, served = NodeMethod("test", None, None, callers), set()

    async def note(_request, caller):
        served.add(caller)

    network.nodes["w1"].handle(method, note)
    network.add("")  # a machine without a certificate
    for name in {"m1", "m9", "w2", "w9", ""} - allowed:
        with pytest.raises(ConnectionLost, match="refused"):
            await network.nodes[name].call("w1", method, None)
    for name in allowed:
        await network.nodes[name].call("w1", method, None)
    assert served == allowed


async def test_a_worker_certificate_is_not_enough_for_a_node_listed_as_manager(network):
    network.manager_ids.append("w2")
    network.nodes["w1"].handle(WIPE, replying("wiped"))
    with pytest.raises(ConnectionLost, match="refused"):
        await network.nodes["w2"].call("w1", WIPE, Wipe())


async def test_methods_that_share_a_name_have_separate_permissions(network):
    network.nodes["w1"].handle(GREET, greet)
    network.nodes["w1"].handle(WIPE, replying("wiped"))
    assert await network.nodes["m1"].call("w1", WIPE, Wipe()) == "wiped"
    with pytest.raises(NotAllowed, match="w2 is not a manager"):
        await network.nodes["w2"].call("w1", WIPE, Wipe())


@pytest.mark.parametrize("caller", ["m1", "w1"], ids=["remote", "local"])
@pytest.mark.parametrize(("raised", "seen"), [(NotFound, NotFound), (DiskFailed, Unavailable)])
async def test_a_refusal_keeps_its_type_and_other_errors_become_unavailable(
    network, caller, raised, seen
):
    network.nodes["w1"].handle(GREET, replying(raised("no luck", advice="try later")))
    with pytest.raises(seen, match="no luck") as error:
        await network.nodes[caller].call("w1", GREET, Greet())
    assert error.value.advice == "try later"


async def test_a_method_without_error_replies_closes_the_connection(network):
    method = NodeMethod("test", None, dict, sends_errors=False)
    network.nodes["w1"].handle(method, replying(NotFound("no")))
    with pytest.raises(CallInterrupted, match="closed"):
        await network.nodes["m1"].call("w1", method, None)


async def test_a_bug_in_a_local_handler_is_logged_and_fails_only_the_call(network):
    network.nodes["m1"].handle(GREET, replying(KeyError()))
    with capture_logs() as logs, pytest.raises(Unavailable, match="internal"):
        await network.nodes["m1"].call("m1", GREET, Greet())
    assert [entry["event"] for entry in logs] == ["connection-handler-failed"]


async def test_unknown_methods_and_oversized_requests_fail(network):
    with pytest.raises(ConnectionLost, match="refused a stream for test"):
        await network.nodes["m1"].call("w1", GREET, Greet())
    network.nodes["w1"].handle(GREET, greet)
    with pytest.raises(ConnectionLost):
        await network.nodes["m1"].call("w1", GREET, Greet("x" * 100))


async def test_a_node_that_is_down_is_not_dialled(network):
    with pytest.raises(Unavailable, match="node w9 is down"):
        await network.nodes["m1"].call("w9", GREET, Greet())


@pytest.mark.parametrize("cause", ["disconnect", "demotion"])
async def test_a_handler_is_cancelled_when_its_caller_is_gone(network, nursery, cause):
    started, ended, scope = trio.Event(), trio.Event(), trio.CancelScope()

    async def wipe(_request, _caller):
        try:
            started.set()
            await trio.sleep_forever()
        finally:
            ended.set()

    async def call():
        with scope, pytest.raises(NotAllowed, match="no longer a manager"):
            await network.nodes["m1"].call("w1", WIPE, Wipe())

    network.nodes["w1"].handle(WIPE, wipe)
    async with trio.open_nursery() as calling:
        calling.start_soon(call)
        await started.wait()
        network.nodes["w1"].disconnect_former_managers()
        await trio.testing.wait_all_tasks_blocked()
        assert not ended.is_set()
        if cause == "demotion":
            network.manager_ids.remove("m1")
            network.nodes["w1"].disconnect_former_managers()
        else:
            scope.cancel()
        await ended.wait()


async def test_call_manager_tries_the_next_manager_after_unavailable(network):
    network.nodes["m1"].handle(GREET, replying(Unavailable("not the leader")))
    with pytest.raises(Unavailable):
        await network.nodes["w1"].call_manager(GREET, Greet())
    network.nodes["m2"].handle(GREET, replying("the leader"))
    assert await network.nodes["w1"].call_manager(GREET, Greet()) == "the leader"


async def test_a_refusal_of_one_manager_is_final(network):
    network.nodes["m1"].handle(GREET, replying(NotFound("no")))
    network.nodes["m2"].handle(GREET, replying("yes"))
    with pytest.raises(NotFound):
        await network.nodes["w1"].call_manager(GREET, Greet(), retry_for=60)


async def test_for_each_node_limits_its_concurrency(autojump_clock):
    started = []

    async def work(_node):
        started.append(trio.current_time())
        await trio.sleep(1)

    await for_each_node(range(PARALLEL_CALLS + 1), work)
    assert started == [0] * PARALLEL_CALLS + [1]


# --- the protocols of 0.1.0 and 0.2.0 -----------------------------------------------------------

LISTENERS = (Listener(protocol="tcp", port=22, program="sshd"),)


@pytest.mark.parametrize(
    ("method", "request_", "reply"),
    [
        (legacy.CONNECTIONS, ConnectionsRequest(), ConnectionsResponse(tasks={"t": 1})),
        (legacy.LISTENERS, None, LISTENERS),
    ],
)
async def test_older_protocols_serve_only_current_managers(network, method, request_, reply):
    network.nodes["w1"].handle(method, replying(reply))
    assert await network.nodes["m1"].call("w1", method, request_) == reply
    for name in ("m9", "w2"):
        with pytest.raises((NotAllowed, Unavailable)):
            await network.nodes[name].call("w1", method, request_)


async def test_an_unlisted_manager_may_announce_its_address_but_a_worker_may_not(network):
    request, reply = AnnounceAddressRequest(addr="a:1"), AnnounceAddressResponse(managers=())
    network.nodes["w1"].handle(legacy.ANNOUNCE, replying(reply))
    assert await network.nodes["m9"].call("w1", legacy.ANNOUNCE, request) == reply
    with pytest.raises(Unavailable, match="does not answer"):
        await network.nodes["w2"].call("w1", legacy.ANNOUNCE, request)


async def test_a_probe_connection_refuses_requests_of_the_manager_protocol(network):
    with pytest.raises(NotAllowed, match="another protocol"):
        await network.nodes["m1"].call("w1", legacy.CHECK, ReadIndexRequest())


@pytest.mark.parametrize(
    ("path", "handler"),
    [("/swarmlet/usage", b"usage"), ("/v1.41/swarmlet/usage", b"usage"), ("/volumes", b"engine")],
)
async def test_engine_protocol_routes_usage_requests_to_the_node_and_others_to_the_engine(
    network, path, handler
):
    for method, name in ((legacy.USAGE, b"usage"), (legacy.ENGINE, b"engine")):

        async def serve(_request, _caller, stream, name=name):
            await stream.send_all(name)
            await stream.send_eof()

        network.nodes["w1"].handle_stream(method, serve)
    async with await network.nodes["m1"].open("w1", legacy.ENGINE, None) as stream:
        await stream.send_all(f"GET {path} HTTP/1.1\r\n\r\n".encode())
        assert b"".join([piece async for piece in stream]).endswith(handler)
