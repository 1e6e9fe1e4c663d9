"""A node's network checks, run locally and at a manager's request."""

from collections.abc import Callable, Collection, Sequence
from random import Random
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.features.diagnostics import node as network_probe
from swarmlet.features.diagnostics.node import NetworkChecker, known_peers
from swarmlet.model.diagnostics import Connectivity, NodeCheck, PeerCheck, clock_offset
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    Reachability,
    TaskRecord,
)
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.net.kernel.ping import ANSWER_WITHIN, PingResults
from swarmlet.rpc.calls import ConnectionsRequest
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.legacy import CONNECTIONS
from swarmlet.runtime.clock import SECOND, Instant, Nanos

from tests.fakes.nodes import NodeNetwork, feature_context


def record(number: int, ident: str, reach: Reachability = Reachability.READY) -> PeerRecord:
    return PeerRecord(
        id=ident, number=number, addr=f"10.0.0.{number}", reach=reach, hostname=f"host-{ident}"
    )


TABLES = ForwardingTables(
    me=2,
    peers={
        p.id: p
        for p in (
            record(1, "m1"),
            record(2, "w1"),
            record(3, "w2"),
            record(4, "w3", Reachability.LOST),
        )
    },
)


class Networks:
    """Fake networks of this node, without problems."""

    tables = TABLES

    def __init__(self) -> None:
        self.fixed = False
        self.encrypted_mtu = 0

    async def check(self, *, fix: bool = False) -> NodeCheck:
        self.fixed = fix
        await trio.lowlevel.checkpoint()
        return NodeCheck(mtu=1450, encrypted_mtu=self.encrypted_mtu)

    async def connections(self, tasks: Collection[str]) -> dict[str, int]:
        await trio.lowlevel.checkpoint()
        return dict.fromkeys(tasks, 7)


@pytest.fixture(autouse=True)
def pinged(monkeypatch):
    """Records the pinged addresses. Only those with an odd last byte answer."""
    pinged: list[str] = []

    async def ping_peers(
        addresses: Sequence[str], *, mtu: int, rng: Random, device: str, tries: int
    ) -> PingResults:
        await trio.lowlevel.checkpoint()
        assert (device, mtu) in {("swl0", 1450), ("swl1", 1370)}
        pinged.extend(addresses)
        odd = {a: Connectivity.WELL if int(a[-1]) % 2 else Connectivity.NONE for a in addresses}
        return PingResults(odd, dict.fromkeys(addresses, Connectivity.SMALL))

    monkeypatch.setattr(network_probe, "ping_peers", ping_peers)
    return pinged


def clock(*seconds: int) -> Callable[[], Instant]:
    times = iter(seconds)
    return lambda: Instant(next(times) * SECOND)


def a_checker(*seconds, reachable=(), networks=None, nodes=None):
    """A manager's checker, whose clock shows these times in turn."""

    async def probe(node_id, addr):
        return bool(addr) and node_id in reachable

    agent = mock.Mock(networking=networks or Networks(), probe=probe)
    nodes = nodes or mock.Mock()
    return NetworkChecker(feature_context(agent=agent, nodes=nodes, now=clock(*seconds)))


@pytest.mark.parametrize(("quick", "expected"), [(False, "well"), (True, "none")])
async def test_a_full_check_keeps_pinging_while_a_peer_repairs_itself(monkeypatch, quick, expected):
    async def answers_after_two_seconds(addresses, *, tries, **_):
        await trio.lowlevel.checkpoint()
        result = Connectivity.WELL if tries * ANSWER_WITHIN > 2 else Connectivity.NONE
        return PingResults(*[dict.fromkeys(addresses, result)] * 2)

    monkeypatch.setattr(network_probe, "ping_peers", answers_after_two_seconds)
    check = await a_checker(10, 11).check_local([Peer("w2", "")], fix=False, quick=quick)
    assert check.peers[0].overlay.value == expected


async def test_a_check_probes_the_control_port_and_the_overlay_of_each_peer(pinged):
    """An unknown peer has no overlay address to ping. A peer without a control port is pinged."""
    peers = [Peer("m1", "10.0.0.1:2377"), Peer("w2", ""), Peer("w9", "10.0.0.9:2377")]
    check = await a_checker(10, 11, reachable={"m1"}).check_local(peers, fix=False)
    assert check.peers == (
        PeerCheck(
            id="m1",
            hostname="host-m1",
            addr="10.0.0.1:2377",
            control=Connectivity.WELL,
            overlay=Connectivity.WELL,
            heard=Connectivity.SMALL,
        ),
        PeerCheck(id="w2", hostname="host-w2", overlay=Connectivity.WELL, heard=Connectivity.SMALL),
        PeerCheck(
            id="w9",
            addr="10.0.0.9:2377",
            control=Connectivity.NONE,
            overlay=Connectivity.UNKNOWN,
            heard=Connectivity.UNKNOWN,
        ),
    )
    assert pinged == ["100.64.0.1", "100.64.0.3"]
    assert (check.began, check.ended) == (10 * SECOND, 11 * SECOND)


async def test_the_encrypted_overlay_is_pinged_only_on_nodes_with_a_task_in_it(pinged):
    networks = Networks()
    networks.encrypted_mtu = 1370
    keyed = {
        key: replace(peer, tunnel=TunnelKeys(lanes=("key", "")))
        for key, peer in TABLES.peers.items()
    }
    task = TaskRecord(
        id="t", service_id="s", name="t", node=1, attachments=(Attachment("n", "10.1.0.9"),)
    )
    hidden = NetworkRecord(
        id="n", name="n", subnet="10.1.0.0/24", gateway="10.1.0.1", encrypted=True
    )
    networks.tables = replace(TABLES, peers=keyed, networks={"n": hidden}, tasks={"t": task})
    checker = a_checker(10, 11, networks=networks)
    check = await checker.check_local([Peer("m1", ""), Peer("w2", "")], fix=False)
    assert [peer.encrypted for peer in check.peers] == [Connectivity.WELL, Connectivity.UNTRIED]
    assert sorted(pinged) == ["100.64.0.1", "100.64.0.3", "100.64.16.1"]


async def test_a_manager_gets_the_connections_of_a_nodes_tasks(nursery):
    network = NodeNetwork(nursery, "m1", "w1")
    a_checker(nodes=network.add("w1"))
    reply = await network.add("m1").call("w1", CONNECTIONS, ConnectionsRequest(tasks=("t1",)))
    assert reply.tasks == {"t1": 7}


async def test_checking_another_node_repairs_its_networks_and_measures_its_clock_offset(nursery):
    """The check takes 1 s and the call 0.5 s each way. The clocks are 1.5 s apart."""
    network, networks = NodeNetwork(nursery, "m1", "w1"), Networks()
    a_checker(12, 13, nodes=network.add("w1"), networks=networks)
    check = await a_checker(10, 12, nodes=network.add("m1")).check("w1", fix=True)
    assert check.offset == 1.5 * SECOND
    assert [peer.id for peer in check.peers] == ["m1"]
    assert networks.fixed


def test_network_latency_does_not_count_as_clock_offset():
    times = [Instant(n) for n in (100, 1110, 1150, 160)]
    assert clock_offset(*times) == Nanos(1000)


def test_a_worker_checks_all_known_peers_except_lost_ones():
    managers = [Peer("m1", "10.0.0.1:2377")]
    assert known_peers(TABLES, managers) == [Peer("m1", "10.0.0.1:2377"), Peer("w2", "")]
