"""NodeTransport: which connections a node admits, and where it routes them."""

from pathlib import Path
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.errors import NotAllowed
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.objects import RootCa
from swarmlet.model.specs import Role
from swarmlet.node import transport
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc import legacy
from swarmlet.rpc.calls import CheckRequest, CheckResponse, RpcRequest, RpcResponse, call_once
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.nodes import Callers, NodeMethod
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND, Instant, Nanos, wall_clock
from swarmlet.security import ca
from swarmlet.security.identity import Identity, IdentityFiles
from swarmlet.security.tls import AlpnProtocol

from tests.fakes.nodes import NodeNetwork

PEER = RemoteNode("m2", Role.MANAGER, "c1", "10.0.0.2")


@pytest.fixture(autouse=True)
def patient_probes(monkeypatch):
    """On a busy machine, a slow handshake would pass for a refused certificate."""
    monkeypatch.setattr("swarmlet.node.transport.PROBE_TIMEOUT", 60)


class FakeManager:
    """A fake manager that serves each connection forever."""

    def __init__(self) -> None:
        self.serving = 0

    async def serve_manager(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        self.serving += 1
        try:
            await trio.sleep_forever()
        finally:
            self.serving -= 1

    serve_join = serve_agent = serve_raft = serve_manager


async def test_connections_to_a_manager_end_when_it_is_replaced(tmp_path):
    """After a demotion and a promotion, other managers must not call the stopped instance."""
    node, old, new = (
        NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2")),
        FakeManager(),
        FakeManager(),
    )
    ours, _ = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        node.manager = old
        nursery.start_soon(node._route, AlpnProtocol.MANAGER, ours, PEER)
        await trio.testing.wait_all_tasks_blocked()
        assert old.serving == 1
        node.manager = None
        await trio.testing.wait_all_tasks_blocked()
        assert old.serving == 0
        node.manager = new
        nursery.start_soon(node._route, AlpnProtocol.MANAGER, ours, PEER)
        await trio.testing.wait_all_tasks_blocked()
        assert new.serving == 1
        nursery.cancel_scope.cancel()


async def test_node_dials_its_own_advertised_address_locally(tmp_path, monkeypatch):
    """Behind NAT, no interface has the advertised address."""
    dialled = list[str]()

    async def dial(addr: str, *_: object, **__: object) -> trio.abc.Stream:
        dialled.append(addr)
        await trio.lowlevel.checkpoint()
        raise ConnectionLost("nobody")

    monkeypatch.setattr(transport, "dial", dial)
    node = NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2"))
    monkeypatch.setattr(node, "_client_context", lambda _: None)
    node.self_routes["203.0.113.7:2377"] = "127.0.0.1:2377"
    for addr in ("203.0.113.7:2377", "10.0.0.2:2377"):
        with pytest.raises(ConnectionLost):
            await node.dial_agent(addr)
        with pytest.raises(ConnectionLost):
            await node.call_any([addr], CheckRequest())
    assert dialled == ["127.0.0.1:2377"] * 2 + ["10.0.0.2:2377"] * 2


async def test_network_checks_are_answered_with_or_without_a_running_manager(tmp_path):
    node, callers = (
        NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2")),
        list[str](),
    )

    async def answer(request: RpcRequest, caller: str) -> RpcResponse:
        callers.append(caller)
        await trio.lowlevel.checkpoint()
        assert isinstance(request, CheckRequest)
        return CheckResponse(check=NodeCheck())

    node.nodes.handle(legacy.CHECK, answer)
    for part in (FakeManager(), None):
        node.manager = part
        ours, theirs = trio.testing.memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node._on_probe, ours, PEER)
            assert await theirs.receive_some(1) == b"!"
            assert isinstance(await call_once(theirs, CheckRequest(), peer="x"), CheckResponse)
            nursery.cancel_scope.cancel()
    assert callers == ["m2", "m2"]


async def test_nodes_of_another_cluster_with_the_same_ca_are_refused(tmp_path):
    """One cluster was restored from a backup of the other, and both may be running."""
    node, served = (
        NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2")),
        list[str](),
    )

    async def serve(_stream: trio.abc.Stream, caller: RemoteNode) -> None:
        await trio.lowlevel.checkpoint()
        served.append(caller.node_id)

    node.nodes.serve = serve
    ours, _ = trio.testing.memory_stream_pair()
    stranger = RemoteNode("", None, "", "10.0.0.3")
    for caller in (PEER, stranger):
        await node._route(AlpnProtocol.BULK, ours, caller)
    with pytest.raises(NotAllowed, match="another cluster"):
        await node._route(AlpnProtocol.BULK, ours, RemoteNode("m2", Role.MANAGER, "c2", "10.0.0.2"))
    assert served == ["m2", ""]


NOW = wall_clock()
DAY = Nanos(24 * 3600 * SECOND)
ROOT = ca.create_root(NOW)


def _node(folder: Path, name: str, *, begins: int, root: RootCa = ROOT) -> NodeTransport:
    """A node with a 90-day certificate that starts ``begins`` days from now."""
    key, subject = ca.new_key(), ca.CertificateSubject(name, Role.MANAGER, "c1")
    at = Instant(NOW + begins * DAY)
    cert = ca.issue(root, ca.signing_request(key), subject, now=at, lifetime=Nanos(90 * DAY))
    files = IdentityFiles(folder / name)
    files.save(Identity(name, Role.MANAGER, "c1", key.decode(), cert, root.cert))
    return NodeTransport(files, "c1", name, NodeNetwork(None))


@pytest.mark.parametrize(
    ("caller", "called", "answered"),
    [(0, 0, True), (60, 60, True), (-100, 0, False), (0, -100, False)],
)
async def test_expired_certificates_are_refused_and_those_that_begin_later_are_not(
    caller, called, answered, tmp_path
):
    """A clock that is behind, or was ahead, must lock nobody out; numbers are days from now."""
    first, second = _node(tmp_path, "m1", begins=caller), _node(tmp_path, "m2", begins=called)
    async with trio.open_nursery() as nursery:
        [listener] = await transport.bind("127.0.0.1", 0)
        nursery.start_soon(second.serve, listener)
        addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        assert await first.probe("m2", addr) is answered
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("ahead", [-3650, -365, 45, 89, 365, 3650])
@pytest.mark.parametrize(("caller", "called"), [(0, -59), (-59, 0)])
async def test_fast_or_slow_clock_does_not_reject_a_certificate_that_is_renewed_in_time(
    ahead, caller, called, tmp_path, monkeypatch
):
    monkeypatch.setattr(clock, "wall_clock", lambda: NOW + ahead * DAY)
    first, second = _node(tmp_path, "m1", begins=caller), _node(tmp_path, "m2", begins=called)
    async with trio.open_nursery() as nursery:
        [listener] = await transport.bind("127.0.0.1", 0)
        nursery.start_soon(second.serve, listener)
        assert await first.probe("m2", f"127.0.0.1:{listener.socket.getsockname()[1]}")
        nursery.cancel_scope.cancel()


async def test_nodes_still_connect_after_their_ca_has_expired(tmp_path):
    """An expired CA can still cross-certify its successor."""
    old = ca.create_root(Instant(NOW - 21 * 365 * DAY))
    new = ca.create_root(NOW)
    new = replace(new, cross=ca.cross_certify(old, new, NOW))
    first = _node(tmp_path, "m1", begins=0, root=old)
    second = _node(tmp_path, "m2", begins=0, root=new)
    async with trio.open_nursery() as nursery:
        [listener] = await transport.bind("127.0.0.1", 0)
        nursery.start_soon(first.serve, listener)
        addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        assert not await second.probe("m1", addr)  # it trusts only the new CA
        (tmp_path / "m2" / "ca.pem").write_text(old.cert)
        second.reload()
        assert await second.probe("m1", addr)
        nursery.cancel_scope.cancel()


async def test_clone_detects_the_original_node_at_its_address(tmp_path):
    """A probe that returns to its sender, as behind NAT, is no conflict."""
    node, copy = _node(tmp_path / "a", "m1", begins=0), _node(tmp_path / "b", "m1", begins=0)
    async with trio.open_nursery() as nursery:
        [listener] = await transport.bind("127.0.0.1", 0)
        nursery.start_soon(node.serve, listener)
        addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        assert not await node.has_address_conflict("m1", addr)
        assert await copy.has_address_conflict("m1", addr)
        nursery.cancel_scope.cancel()


async def test_a_kept_connection_takes_no_call_once_the_callers_ca_is_no_longer_trusted(tmp_path):
    method = NodeMethod("test", None, None, Callers.ANY_CERTIFICATE)
    first, second = _node(tmp_path, "m1", begins=0), _node(tmp_path, "m2", begins=0)
    second.nodes.handle(method, mock.AsyncMock(return_value=None))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.nodes.kept.run)
        [listener] = await transport.bind("127.0.0.1", 0)
        nursery.start_soon(second.serve, listener)
        peer = Peer("m2", f"127.0.0.1:{listener.socket.getsockname()[1]}")
        await first.nodes.call(peer, method, None)
        (tmp_path / "m2" / "ca.pem").write_text(ca.create_root(NOW).cert)
        second.reload()
        with pytest.raises(ConnectionLost):
            await first.nodes.call(peer, method, None)
        nursery.cancel_scope.cancel()
