"""A machine's calls to managers without a client certificate: joins and removal checks."""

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
    """Serve the join protocol as the only node of a cluster that trusts only ``NEXT``."""
    files, rig = IdentityFiles(folder), Rig()
    files.save(identity("m1", NEXT, issuer, life))
    await rig.init_cluster()

    async def answer(stream: trio.abc.Stream, caller: RemoteNode) -> None:
        await serve_calls(
            stream, lambda r: rig.members.handle_join_call(r, caller), peer=caller.host
        )

    async with trio.open_nursery() as nursery:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        handlers = {AlpnProtocol.JOIN: answer}
        nursery.start_soon(  # noqa: ASYNC113 - it listens already
            serve, listener, lambda: server_context(files), handlers
        )
        yield Peer("m1", f"127.0.0.1:{listener.socket.getsockname()[1]}")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("node_id", "removed"), [("w9", True), ("m1", False)])
async def test_node_that_missed_a_ca_rotation_learns_whether_it_was_removed(
    node_id, removed, tmp_path
):
    """The node's certificate is refused, but the managers' still chain to its old CA."""
    late = identity(node_id, OLD, OLD)
    async with manager(tmp_path, NEXT) as peer:
        gone = Peer("m2", "127.0.0.1:1")
        assert await join.is_removed(late, [gone, peer], LastLeader()) is removed


async def test_only_a_manager_with_a_trusted_ca_can_report_a_nodes_removal(tmp_path):
    """If only untrusted managers answer, the node gets PeerUntrusted."""
    gone = Peer("m2", "127.0.0.1:1")
    async with manager(tmp_path / "1", PLAIN) as stranger, manager(tmp_path / "2", NEXT) as ours:
        with pytest.raises(PeerUntrusted):
            await join.is_removed(identity("w9", OLD, OLD), [gone, stranger], LastLeader())
        assert not await join.is_removed(
            identity("m1", OLD, OLD), [ours, stranger, gone], LastLeader()
        )
        assert not await join.is_removed(identity("m1", OLD, OLD), [stranger, ours], LastLeader())
        assert await join.is_removed(identity("w9", OLD, OLD), [stranger, ours], LastLeader())


async def test_manager_with_outdated_state_cannot_declare_a_node_removed(tmp_path):
    """The manager's disk may be a copy from before the node joined."""
    last_leader = LastLeader()
    async with manager(tmp_path, NEXT) as peer:
        last_leader.record(LeaderPosition(index=1))
        assert await join.is_removed(identity("w9", NEXT, NEXT), [peer], last_leader)
        last_leader.record(LeaderPosition(index=1000))
        assert not await join.is_removed(identity("w9", NEXT, NEXT), [peer], last_leader)


@pytest.mark.parametrize(
    ("epoch", "compared", "removed"), [("e1", False, False), ("e1", True, True), ("", False, True)]
)
async def test_removal_is_accepted_only_from_a_manager_that_ruled_out_a_rollback(
    epoch, compared, removed, tmp_path, monkeypatch
):
    async def answer(*_: object) -> NodeKnownResponse:
        return NodeKnownResponse(known=False, compared=compared)

    monkeypatch.setattr(MembershipServer, "handle_join_call", answer)
    last_leader = LastLeader()
    last_leader.record(LeaderPosition(epoch=epoch, index=1))
    async with manager(tmp_path, NEXT) as peer:
        assert await join.is_removed(identity("w9", NEXT, NEXT), [peer], last_leader) is removed


async def test_expired_manager_certificate_is_not_mistaken_for_a_foreign_ca(tmp_path):
    async with manager(tmp_path, OLD, life=Nanos(0)) as late:
        assert not await join.is_removed(identity("w9", OLD, OLD), [late], LastLeader())


def test_join_refuses_a_certificate_that_is_not_valid_by_the_local_clock():
    """Other nodes would close this node's connections without an explanation."""
    dates = ca.validity(identity("w1", NEXT, NEXT).cert)
    join.check_clock_skew(dates, Instant(NOW - 3500 * SECOND))
    with pytest.raises(join.JoinRefused, match="ahead of the clock of this machine"):
        join.check_clock_skew(dates, Instant(NOW - 3700 * SECOND))
    with pytest.raises(join.JoinRefused, match="far behind the clock of this machine"):
        join.check_clock_skew(dates, Instant(NOW + DAY))


async def test_restored_cluster_cannot_report_the_removal_of_an_original_node(tmp_path):
    """A restored cluster has the same CA and perhaps address, but none of the old nodes."""
    stranger = replace(identity("w9", NEXT, NEXT), cluster_id="c0")
    async with manager(tmp_path, NEXT) as peer:
        with pytest.raises(PeerUntrusted, match="another cluster"):
            await join.is_removed(stranger, [peer], LastLeader())


async def test_find_alive_recognizes_a_manager_by_its_ca(tmp_path):
    """A successor of the CA counts too; another cluster's CA does not."""
    async with manager(tmp_path, NEXT) as peer:
        managers = ["127.0.0.1:1", peer.addr]
        assert await join.find_alive(managers, NEXT.cert) == peer.addr
        assert await join.find_alive(managers, OLD.cert) == peer.addr
        assert not await join.find_alive(managers, ca.create_root(NOW).cert)


async def test_find_alive_accepts_a_manager_with_an_expired_certificate(tmp_path):
    """A restore beside a running cluster would run every service twice."""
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
async def test_join_token_is_sent_only_to_a_manager_of_the_tokens_ca(
    server, offered, token_on, tmp_path, nursery
):
    """``token_on`` lists the numbers of the connections that carry the token."""
    files, connections, carried = IdentityFiles(tmp_path), [], []
    files.save(server)

    async def handle(request):
        if isinstance(request, CaRequest):
            return CaResponse(cert=offered)
        carried.append(len(connections))
        raise NotAllowed("not today")

    async def answer(stream, caller):
        connections.append(stream)
        await serve_calls(stream, handle, peer=caller.host)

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
    root = await rig.init_cluster()
    files.save(identity("m1", root, root))
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    target = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    change = NodeChange(id="m1", manager_addr=advertised or target)
    await rig.proposer.propose(ChangeNodes(changes=(change,)))

    async def answer(stream, caller):
        await serve_calls(
            stream, lambda r: rig.members.handle_join_call(r, caller), peer=caller.host
        )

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


@pytest.mark.parametrize(("behind", "outcome"), [(0, "has arrived"), (DAY, "clock")])
async def test_a_join_without_a_dry_run_fails_only_if_the_managers_certificate_is_not_yet_valid(
    behind, outcome, tmp_path, nursery
):
    """Managers of 0.1.0 close the connection on an unknown request."""
    files = IdentityFiles(tmp_path)
    files.save(identity("m1", OLD, OLD))

    async def answer(stream, caller):
        async def handle(request):
            if isinstance(request, JoinCheckRequest):
                scope.cancel()
                await trio.sleep_forever()
            if isinstance(request, CaRequest):
                return CaResponse(cert=OLD.cert)
            raise NotAllowed("the join has arrived")

        with trio.CancelScope() as scope:
            await serve_calls(stream, handle, peer=caller.host)

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    nursery.start_soon(serve, listener, lambda: server_context(files), {AlpnProtocol.JOIN: answer})
    with pytest.raises(join.JoinRefused, match=outcome):
        await join.join_cluster(
            [f"127.0.0.1:{listener.socket.getsockname()[1]}"],
            tokens.new_token(ca.digest(OLD.cert), Random(1)),
            addr="",
            availability=Availability.ACTIVE,
            now=lambda: Instant(wall_clock() - behind),
            joiner=Joiner(NodeFile(listen_addr="0.0.0.0:1", advertise_addr="127.0.0.1:1")),
        )
