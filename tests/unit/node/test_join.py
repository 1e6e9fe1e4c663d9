"""What a machine asks managers whose CA it knows, without a certificate of its own."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace
from swarmlet.clock import SECOND, Instant, Nanos, wall_clock
from swarmlet.model.objects import RootCa
from swarmlet.model.specs import Role
from swarmlet.node import join
from swarmlet.rpc.calls import serve_calls
from swarmlet.rpc.channel import PeerUntrusted
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import RemoteNode, serve
from swarmlet.security import ca
from swarmlet.security.identity import Identity, IdentityFiles
from swarmlet.security.tls import AlpnProtocol, server_context

from tests.unit.manager.rig import Rig

NOW = wall_clock()
DAY = Nanos(24 * 3600 * SECOND)
OLD, PLAIN = ca.create_root(NOW), ca.create_root(NOW)
NEXT = replace(PLAIN, cross=ca.cross_certify(OLD, PLAIN, NOW))


def identity(node_id: str, trusted: RootCa, issuer: RootCa, life: Nanos = DAY) -> Identity:
    key = ca.new_key()
    subject = ca.CertificateSubject(node_id, Role.MANAGER, "c1")
    cert = ca.issue(issuer, ca.signing_request(key), subject, now=NOW, lifetime=life)
    return Identity(node_id, Role.MANAGER, "c1", key.decode(), cert, trusted.cert)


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
        assert await join.is_removed(late, [gone, peer]) is removed


async def test_only_who_proves_to_be_of_its_cluster_can_tell_a_node_to_go(tmp_path):
    """Anybody could say that it was removed. But it learns that its certificate is of no use."""
    gone = Peer("m2", "127.0.0.1:1")
    async with manager(tmp_path / "1", PLAIN) as stranger, manager(tmp_path / "2", NEXT) as ours:
        with pytest.raises(PeerUntrusted):
            await join.is_removed(identity("w9", OLD, OLD), [gone, stranger])
        assert not await join.is_removed(identity("m1", OLD, OLD), [ours, stranger, gone])
        assert not await join.is_removed(identity("m1", OLD, OLD), [stranger, ours])
        assert await join.is_removed(identity("w9", OLD, OLD), [stranger, ours])


async def test_a_wrong_clock_says_nothing_about_a_ca(tmp_path):
    """The certificate that is over, or not valid yet, may still be of this node's cluster."""
    async with manager(tmp_path, OLD, life=Nanos(0)) as late:
        assert not await join.is_removed(identity("w9", OLD, OLD), [late])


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
            await join.is_removed(stranger, [peer])


async def test_a_cluster_that_is_alive_is_found_by_its_ca(tmp_path):
    """One that was replaced since counts too; another cluster at that address does not."""
    async with manager(tmp_path, NEXT) as peer:
        managers = ["127.0.0.1:1", peer.addr]
        assert await join.find_alive(managers, NEXT.cert) == peer.addr
        assert await join.find_alive(managers, OLD.cert) == peer.addr
        assert not await join.find_alive(managers, ca.create_root(NOW).cert)
