"""What a machine asks managers whose CA it knows, without a certificate of its own."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.last_leader import LastLeader
from swarmlet.errors import NotAllowed
from swarmlet.manager.membership import MembershipServer
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import RootCa
from swarmlet.model.specs import Availability, Role
from swarmlet.node import join
from swarmlet.node.join_checks import Joiner
from swarmlet.node.state_dir import NodeFile
from swarmlet.rpc.calls import (
    CaRequest,
    CaResponse,
    JoinCheckRequest,
    NodeKnownResponse,
    serve_calls,
)
from swarmlet.rpc.channel import PeerUntrusted
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import RemoteNode, serve
from swarmlet.runtime.clock import SECOND, Instant, Nanos, wall_clock
from swarmlet.security import ca, tokens
from swarmlet.security.identity import Identity, IdentityFiles
from swarmlet.security.tls import AlpnProtocol, server_context
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.unit.manager.rig import Rig
from tests.unit.manager.rig import now as rig_now

NOW = wall_clock()
DAY = Nanos(24 * 3600 * SECOND)
OLD, PLAIN = ca.create_root(NOW), ca.create_root(NOW)
NEXT = replace(PLAIN, cross=ca.cross_certify(OLD, PLAIN, NOW))


def identity(
    node_id: str, trusted: RootCa, issuer: RootCa, life: Nanos = DAY, role: Role = Role.MANAGER
) -> Identity:
    key = ca.new_key()
    subject = ca.CertificateSubject(node_id, role, "c1")
    cert = ca.issue(issuer, ca.signing_request(key), subject, now=NOW, lifetime=life)
    return Identity(node_id, role, "c1", key.decode(), cert, trusted.cert)


@asynccontextmanager
async def manager(folder: Path, issuer: RootCa, life: Nanos = DAY) -> AsyncIterator[Peer]:
    """A manager of a cluster that trusts ``NEXT`` alone, and knows nobody but itself."""
    files, rig = IdentityFiles(folder), Rig()
    files.save(identity("m1", NEXT, issuer, life))
    await rig.found()

    async def answer(stream: trio.abc.Stream, who: RemoteNode) -> None:
        await serve_calls(stream, lambda r: rig.members.handle_join_call(r, who), peer=who.host)

    async with trio.open_nursery() as nursery:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        handlers = {AlpnProtocol.JOIN: answer}
        nursery.start_soon(  # noqa: ASYNC113 - it listens already
            serve, listener, lambda: server_context(files), handlers
        )
        yield Peer("m1", f"127.0.0.1:{listener.socket.getsockname()[1]}")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("node_id", "removed"), [("w9", True), ("m1", False)])
async def test_who_was_away_while_the_ca_was_replaced_learns_whether_it_was_removed(
    node_id, removed, tmp_path
):
    """Its certificate is refused, and those of managers still lead back to the CA that it knows."""
    late = identity(node_id, OLD, OLD)
    async with manager(tmp_path, NEXT) as peer:
        gone = Peer("m2", "127.0.0.1:1")
        assert await join.is_removed(late, [gone, peer], LastLeader()) is removed


async def test_only_who_proves_to_be_of_its_cluster_can_tell_a_node_to_go(tmp_path):
    """Anybody could say that it was removed. But it learns that its certificate is of no use."""
    gone = Peer("m2", "127.0.0.1:1")
    async with manager(tmp_path / "1", PLAIN) as stranger, manager(tmp_path / "2", NEXT) as ours:
        with pytest.raises(PeerUntrusted):
            await join.is_removed(identity("w9", OLD, OLD), [gone, stranger], LastLeader())
        assert not await join.is_removed(
            identity("m1", OLD, OLD), [ours, stranger, gone], LastLeader()
        )
        assert not await join.is_removed(identity("m1", OLD, OLD), [stranger, ours], LastLeader())
        assert await join.is_removed(identity("w9", OLD, OLD), [stranger, ours], LastLeader())


async def test_a_manager_that_lacks_what_a_node_has_obeyed_cannot_tell_it_to_go(tmp_path):
    """Its disk may be a copy from before the node joined."""
    last_leader = LastLeader()
    async with manager(tmp_path, NEXT) as peer:
        last_leader.record(LeaderPosition(index=1))
        assert await join.is_removed(identity("w9", NEXT, NEXT), [peer], last_leader)
        last_leader.record(LeaderPosition(index=1000))
        assert not await join.is_removed(identity("w9", NEXT, NEXT), [peer], last_leader)


@pytest.mark.parametrize(
    ("epoch", "compared", "removed"), [("e1", False, False), ("e1", True, True), ("", False, True)]
)
async def test_a_node_that_knows_an_epoch_believes_only_a_manager_that_compared_it(
    epoch, compared, removed, tmp_path, monkeypatch
):
    async def answer(*_: object) -> NodeKnownResponse:
        return NodeKnownResponse(known=False, compared=compared)

    monkeypatch.setattr(MembershipServer, "handle_join_call", answer)
    last_leader = LastLeader()
    last_leader.record(LeaderPosition(epoch=epoch, index=1))
    async with manager(tmp_path, NEXT) as peer:
        assert await join.is_removed(identity("w9", NEXT, NEXT), [peer], last_leader) is removed


async def test_a_wrong_clock_says_nothing_about_a_ca(tmp_path):
    """The certificate that is over, or not valid yet, may still be of this node's cluster."""
    async with manager(tmp_path, OLD, life=Nanos(0)) as late:
        assert not await join.is_removed(identity("w9", OLD, OLD), [late], LastLeader())


def test_a_certificate_that_does_not_count_now_is_no_admission():
    """The leader's clock is wrong: others would hang up on this node without a word."""
    cert = identity("w1", NEXT, NEXT).cert
    join.check_clock_skew(cert, Instant(NOW - 3500 * SECOND))
    with pytest.raises(join.JoinRefused, match="ahead of the clock of this machine"):
        join.check_clock_skew(cert, Instant(NOW - 3700 * SECOND))
    with pytest.raises(join.JoinRefused, match="far behind the clock of this machine"):
        join.check_clock_skew(cert, Instant(NOW + DAY))


async def test_a_cluster_made_of_a_backup_cannot_tell_a_node_to_go(tmp_path):
    """It has the same CA, perhaps the same address, and does not know the nodes of the first."""
    stranger = replace(identity("w9", NEXT, NEXT), cluster_id="c0")
    async with manager(tmp_path, NEXT) as peer:
        with pytest.raises(PeerUntrusted, match="another cluster"):
            await join.is_removed(stranger, [peer], LastLeader())


async def test_a_cluster_that_is_alive_is_found_by_its_ca(tmp_path):
    """One that was replaced since counts too; another cluster at that address does not."""
    async with manager(tmp_path, NEXT) as peer:
        managers = ["127.0.0.1:1", peer.addr]
        assert await join.find_alive(managers, NEXT.cert) == peer.addr
        assert await join.find_alive(managers, OLD.cert) == peer.addr
        assert not await join.find_alive(managers, ca.create_root(NOW).cert)


async def test_a_cluster_that_is_alive_is_found_whatever_the_clock_says(tmp_path):
    """A restore beside it would run every service twice."""
    async with manager(tmp_path, OLD, life=Nanos(0)) as peer:
        assert await join.find_alive([peer.addr], OLD.cert) == peer.addr


@pytest.mark.parametrize(
    ("server", "offered", "token_on"),
    [
        pytest.param(identity("m1", OLD, OLD), OLD.cert, [1], id="manager"),
        pytest.param(identity("m1", OLD, NEXT), OLD.cert, [2], id="cross-certified"),
        pytest.param(identity("w1", OLD, OLD, role=Role.WORKER), OLD.cert, [], id="worker"),
        pytest.param(identity("m1", OLD, OLD, Nanos(-SECOND)), OLD.cert, [], id="expired"),
        pytest.param(identity("m1", PLAIN, PLAIN), OLD.cert, [], id="other-ca"),
        pytest.param(identity("m1", PLAIN, PLAIN), OLD.cert + PLAIN.cert, [], id="appended-ca"),
    ],
)
async def test_the_token_goes_only_to_a_manager_of_its_ca(
    server, offered, token_on, tmp_path, nursery
):
    """``token_on`` numbers the connections that carry it."""
    files, connections, carried = IdentityFiles(tmp_path), [], []
    files.save(server)

    async def handle(request):
        if isinstance(request, CaRequest):
            return CaResponse(cert=offered)
        carried.append(len(connections))
        raise NotAllowed("not today")

    async def answer(stream, who):
        connections.append(stream)
        await serve_calls(stream, handle, peer=who.host)

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    nursery.start_soon(serve, listener, lambda: server_context(files), {AlpnProtocol.JOIN: answer})
    with pytest.raises(join.JoinRefused if token_on else join.JoinUnreachable) as caught:
        await join.join_cluster(
            [f"127.0.0.1:{listener.socket.getsockname()[1]}"],
            tokens.new_token(ca.digest(OLD.cert), Random(1)),
            addr="",
            availability=Availability.ACTIVE,
            now=wall_clock,
        )
    assert carried == token_on
    assert ("clock" in caught.value.advice) == ("expired" in caught.value.message)


@pytest.mark.parametrize(
    ("hours_behind", "advertised", "message"),
    [(2, "", "clock"), (0, "127.0.0.1:1", "cannot connect to 127.0.0.1:1")],
)
async def test_a_refused_join_leaves_no_node(hours_behind, advertised, message, tmp_path, nursery):
    files, rig = IdentityFiles(tmp_path), Rig()
    root = await rig.found()
    files.save(identity("m1", root, root))
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    target = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    change = NodeChange(id="m1", manager_addr=advertised or target)
    await rig.proposer.propose(ChangeNodes(changes=(change,)))

    async def answer(stream, who):
        await serve_calls(stream, lambda r: rig.members.handle_join_call(r, who), peer=who.host)

    nursery.start_soon(serve, listener, lambda: server_context(files), {AlpnProtocol.JOIN: answer})
    with pytest.raises(join.JoinRefused, match=message):
        await join.join_cluster(
            [target],
            rig.replica.view.cluster.tokens.worker,
            addr="0.0.0.0:1",
            availability=Availability.ACTIVE,
            now=lambda: Instant(rig_now() - hours_behind * 3600 * SECOND),
            joiner=Joiner(NodeFile(listen_addr="0.0.0.0:1", advertise_addr="127.0.0.1:1")),
        )
    assert len(rig.replica.view.nodes()) == 1


async def test_a_manager_that_hangs_up_on_the_check_is_asked_to_join_all_the_same(
    tmp_path, nursery
):
    """Release 0.1 does that."""
    files = IdentityFiles(tmp_path)
    files.save(identity("m1", OLD, OLD))

    async def answer(stream, who):
        async def handle(request):
            if isinstance(request, JoinCheckRequest):
                scope.cancel()
                await trio.sleep_forever()
            if isinstance(request, CaRequest):
                return CaResponse(cert=OLD.cert)
            raise NotAllowed("the join has arrived")

        with trio.CancelScope() as scope:
            await serve_calls(stream, handle, peer=who.host)

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    nursery.start_soon(serve, listener, lambda: server_context(files), {AlpnProtocol.JOIN: answer})
    with pytest.raises(join.JoinRefused, match="has arrived"):
        await join.join_cluster(
            [f"127.0.0.1:{listener.socket.getsockname()[1]}"],
            tokens.new_token(ca.digest(OLD.cert), Random(1)),
            addr="",
            availability=Availability.ACTIVE,
            now=wall_clock,
            joiner=Joiner(NodeFile(listen_addr="0.0.0.0:1", advertise_addr="127.0.0.1:1")),
        )
