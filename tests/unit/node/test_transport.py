"""The node's port: what arrives is handed to the manager part that is there now."""

from pathlib import Path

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
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND, Instant, Nanos, wall_clock
from swarmlet.security import ca
from swarmlet.security.identity import Identity, IdentityFiles

from tests.fakes.nodes import NodeNetwork

PEER = RemoteNode("m2", Role.MANAGER, "c1", "10.0.0.2")


class Part:
    """A manager part that serves for ever."""

    def __init__(self) -> None:
        self.serving = 0

    async def serve_manager(self, stream: trio.abc.Stream, caller: RemoteNode) -> None:
        self.serving += 1
        try:
            await trio.sleep_forever()
        finally:
            self.serving -= 1


async def test_calls_to_a_manager_part_end_with_it(tmp_path):
    """Demoted and promoted again, the node has a new one: other managers must not ask the old."""
    port, old, new = (
        NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2")),
        Part(),
        Part(),
    )
    ours, _ = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        port.manager = old
        nursery.start_soon(port._on_manager, ours, PEER)
        await trio.testing.wait_all_tasks_blocked()
        assert old.serving == 1
        port.manager = None
        await trio.testing.wait_all_tasks_blocked()
        assert old.serving == 0
        port.manager = new
        nursery.start_soon(port._on_manager, ours, PEER)
        await trio.testing.wait_all_tasks_blocked()
        assert new.serving == 1
        nursery.cancel_scope.cancel()


async def test_a_node_reaches_itself_whatever_address_it_advertises(tmp_path, monkeypatch):
    """One behind address translation has no interface with the address that others are told."""
    dialled = list[str]()

    async def dial(addr: str, *_: object, **__: object) -> trio.abc.Stream:
        dialled.append(addr)
        await trio.lowlevel.checkpoint()
        raise ConnectionLost("nobody")

    monkeypatch.setattr(transport, "dial", dial)
    port = NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2"))
    monkeypatch.setattr(port, "_client_context", lambda _: None)
    port.own["203.0.113.7:2377"] = "127.0.0.1:2377"
    for addr in ("203.0.113.7:2377", "10.0.0.2:2377"):
        with pytest.raises(ConnectionLost):
            await port.dial_agent(addr)
        with pytest.raises(ConnectionLost):
            await port.call_any([addr], CheckRequest())
    assert dialled == ["127.0.0.1:2377"] * 2 + ["10.0.0.2:2377"] * 2


async def test_a_manager_answers_checks_too(tmp_path):
    """Whatever becomes of its manager part."""
    port, asked = (
        NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2")),
        list[str](),
    )

    async def answer(request: RpcRequest, caller: str) -> RpcResponse:
        asked.append(caller)
        await trio.lowlevel.checkpoint()
        assert isinstance(request, CheckRequest)
        return CheckResponse(check=NodeCheck())

    port.nodes.handle(legacy.CHECK, answer)
    for part in (Part(), None):
        port.manager = part
        ours, theirs = trio.testing.memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(port._on_probe, ours, PEER)
            assert await theirs.receive_some(1) == b"!"
            assert isinstance(await call_once(theirs, CheckRequest(), peer="x"), CheckResponse)
            nursery.cancel_scope.cancel()
    assert asked == ["m2", "m2"]


async def test_nodes_of_a_cluster_with_the_same_ca_are_not_served(tmp_path):
    """One of the two was made of a backup of the other, and both may be alive."""
    port, served = (
        NodeTransport(IdentityFiles(tmp_path), "c1", "m1", NodeNetwork(None, "m1", "m2")),
        list[str](),
    )

    async def serve(_stream: trio.abc.Stream, who: RemoteNode) -> None:
        await trio.lowlevel.checkpoint()
        served.append(who.node_id)

    ours, _ = trio.testing.memory_stream_pair()
    stranger = RemoteNode("", None, "", "10.0.0.3")
    for who in (PEER, stranger):
        await port._admit(serve, ours, who)
    with pytest.raises(NotAllowed, match="another cluster"):
        await port._admit(serve, ours, RemoteNode("m2", Role.MANAGER, "c2", "10.0.0.2"))
    assert served == ["m2", ""]


NOW = wall_clock()
DAY = Nanos(24 * 3600 * SECOND)
ROOT = ca.create_root(NOW)


def _node(folder: Path, name: str, *, begins: int, root: RootCa = ROOT) -> NodeTransport:
    """A node with a certificate of 90 days, which began so many days from now."""
    key, subject = ca.new_key(), ca.CertificateSubject(name, Role.MANAGER, "c1")
    at = Instant(NOW + begins * DAY)
    cert = ca.issue(root, ca.signing_request(key), subject, now=at, lifetime=Nanos(90 * DAY))
    files = IdentityFiles(folder / name)
    files.save(Identity(name, Role.MANAGER, "c1", key.decode(), cert, root.cert))
    return NodeTransport(files, "c1", name, NodeNetwork(None))


@pytest.mark.parametrize(
    ("caller", "called", "heard"),
    [(0, 0, True), (60, 60, True), (-100, 0, False), (0, -100, False)],
)
async def test_expired_certificates_are_refused_and_those_that_begin_later_are_not(
    caller, called, heard, tmp_path
):
    """A clock that is behind, or was ahead, must lock nobody out; numbers are days from now."""
    one, other = _node(tmp_path, "m1", begins=caller), _node(tmp_path, "m2", begins=called)
    async with trio.open_nursery() as nursery:
        [listener] = await other.listen("127.0.0.1", 0)
        nursery.start_soon(other.serve, listener)
        addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        assert await one.probe("m2", addr) is heard
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("ahead", [-3650, -365, 45, 89, 365, 3650])
@pytest.mark.parametrize(("caller", "called"), [(0, -59), (-59, 0)])
async def test_no_wrong_clock_refuses_a_node_that_renews_in_time(
    ahead, caller, called, tmp_path, monkeypatch
):
    monkeypatch.setattr(clock, "wall_clock", lambda: NOW + ahead * DAY)
    one, other = _node(tmp_path, "m1", begins=caller), _node(tmp_path, "m2", begins=called)
    async with trio.open_nursery() as nursery:
        [listener] = await other.listen("127.0.0.1", 0)
        nursery.start_soon(other.serve, listener)
        assert await one.probe("m2", f"127.0.0.1:{listener.socket.getsockname()[1]}")
        nursery.cancel_scope.cancel()


async def test_nodes_go_on_when_their_ca_is_over(tmp_path):
    """They know its key; and its successor can be certified still."""
    old = ca.create_root(Instant(NOW - 21 * 365 * DAY))
    new = ca.create_root(NOW)
    new = replace(new, cross=ca.cross_certify(old, new, NOW))
    one = _node(tmp_path, "m1", begins=0, root=old)
    other = _node(tmp_path, "m2", begins=0, root=new)
    async with trio.open_nursery() as nursery:
        [listener] = await one.listen("127.0.0.1", 0)
        nursery.start_soon(one.serve, listener)
        addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        assert not await other.probe("m1", addr)  # which trusts the new one only
        (tmp_path / "m2" / "ca.pem").write_text(old.cert)
        other.reload()
        assert await other.probe("m1", addr)
        nursery.cancel_scope.cancel()


async def test_a_node_finds_out_that_it_lives_elsewhere(tmp_path):
    """A copy is answered by the other machine; behind address translation it is by itself."""
    node, copy = _node(tmp_path / "a", "m1", begins=0), _node(tmp_path / "b", "m1", begins=0)
    async with trio.open_nursery() as nursery:
        [listener] = await node.listen("127.0.0.1", 0)
        nursery.start_soon(node.serve, listener)
        addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        assert not await node.has_address_conflict("m1", addr)
        assert await copy.has_address_conflict("m1", addr)
        nursery.cancel_scope.cancel()
