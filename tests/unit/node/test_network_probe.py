"""What a node looks at when it is asked, and whom it answers."""

from collections.abc import Callable, Collection, Sequence
from random import Random

import pytest
import trio
from msgspec.structs import replace
from swarmlet.errors import NotAllowed
from swarmlet.model.diagnostics import Connectivity, NodeCheck, PeerCheck, clock_offset
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    Reachability,
    TaskRecord,
)
from swarmlet.model.specs import Role
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.net.kernel.ping import ANSWER_WITHIN, PingResults
from swarmlet.node import network_probe
from swarmlet.node.network_probe import NetworkChecker, known_peers
from swarmlet.node.state_dir import StateDir
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc.calls import (
    CheckRequest,
    CheckResponse,
    ConnectionsRequest,
    ConnectionsResponse,
    ReadIndexRequest,
    RpcRequest,
    RpcResponse,
    call_once,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from trio.testing import memory_stream_pair

MANAGER = RemoteNode("m1", Role.MANAGER, "c", "10.0.0.1")
WORKER = RemoteNode("w1", Role.WORKER, "c", "10.0.0.2")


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
    """This node's networks, which are well."""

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


class Others:
    """Other nodes: those that answer, and what they are asked."""

    def __init__(self, *heard: str) -> None:
        self.heard = heard
        self.asked: list[CheckRequest] = []

    async def probe(self, node_id: str, addr: str) -> bool:
        await trio.lowlevel.checkpoint()
        return bool(addr) and node_id in self.heard

    async def request_check(self, node_id: str, addr: str, request: CheckRequest) -> NodeCheck:
        await trio.lowlevel.checkpoint()
        self.asked.append(request)
        return NodeCheck(began=Instant(12 * SECOND), ended=Instant(13 * SECOND))

    async def request_connections(
        self, node_id: str, addr: str, request: ConnectionsRequest
    ) -> dict[str, int]:
        await trio.lowlevel.checkpoint()
        assert (node_id, addr) == ("w1", "10.0.0.2:2377")
        return dict.fromkeys(request.tasks, 8)


@pytest.fixture(autouse=True)
def pinged(monkeypatch):
    """The addresses that were pinged; the last byte of those that answer is odd."""
    pinged: list[str] = []

    async def passages(
        addresses: Sequence[str], *, mtu: int, rng: Random, device: str, tries: int
    ) -> PingResults:
        await trio.lowlevel.checkpoint()
        assert (device, mtu) in {("swl0", 1450), ("swl1", 1370)}
        pinged.extend(addresses)
        odd = {a: Connectivity.WELL if int(a[-1]) % 2 else Connectivity.NONE for a in addresses}
        return PingResults(odd, dict.fromkeys(addresses, Connectivity.SMALL))

    monkeypatch.setattr(network_probe, "ping_peers", passages)
    return pinged


@pytest.fixture
def state(tmp_path):
    return StateDir(tmp_path)


def clock(*seconds: int) -> Callable[[], Instant]:
    times = iter(seconds)
    return lambda: Instant(next(times) * SECOND)


def an_examiner(others: Others, *seconds: int) -> NetworkChecker:
    return NetworkChecker(Networks(), others, now=clock(*seconds), rng=Random(1))


@pytest.mark.parametrize(("quick", "expected"), [(False, "well"), (True, "none")])
async def test_a_check_outlasts_a_peer_that_repairs_itself(monkeypatch, quick, expected):
    async def answers_after_two_seconds(addresses, *, tries, **_):
        await trio.lowlevel.checkpoint()
        result = Connectivity.WELL if tries * ANSWER_WITHIN > 2 else Connectivity.NONE
        return PingResults(*[dict.fromkeys(addresses, result)] * 2)

    monkeypatch.setattr(network_probe, "ping_peers", answers_after_two_seconds)
    request = CheckRequest(peers=(Peer("w2", ""),), quick=quick)
    answer = await an_examiner(Others(), 10, 11).handle(request, MANAGER, managers={"m1"})
    assert answer.check.peers[0].overlay.value == expected


async def test_a_node_tries_both_ways_to_each_peer(pinged):
    """A peer that it was not told of has no address in the overlay; one without port is pinged."""
    peers = [Peer("m1", "10.0.0.1:2377"), Peer("w2", ""), Peer("w9", "10.0.0.9:2377")]
    found = await an_examiner(Others("m1"), 10, 11).check_local(peers, fix=False)
    assert found.peers == (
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
    assert (found.began, found.ended) == (10 * SECOND, 11 * SECOND)


async def test_encrypted_networks_are_tried_where_they_lead(pinged):
    """To nodes with a key and with a task in one: others need have no tunnel."""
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
    examiner = NetworkChecker(networks, Others(), now=clock(10, 11), rng=Random(1))
    found = await examiner.check_local([Peer("m1", ""), Peer("w2", "")], fix=False)
    assert [peer.encrypted for peer in found.peers] == [Connectivity.WELL, Connectivity.UNTRIED]
    assert sorted(pinged) == ["100.64.0.1", "100.64.0.3", "100.64.16.1"]


async def test_only_managers_of_now_are_answered():
    examiner = an_examiner(Others(), 10, 11)
    with pytest.raises(NotAllowed, match="w1 is not a manager"):
        await examiner.handle(CheckRequest(), WORKER, managers={"m1"})
    with pytest.raises(NotAllowed, match="m1 is not a manager"):
        await examiner.handle(CheckRequest(), MANAGER, managers={"m2"})
    with pytest.raises(NotAllowed, match="another protocol"):
        await examiner.handle(ReadIndexRequest(), MANAGER, managers={"m1"})
    answer = await examiner.handle(CheckRequest(fix=True), MANAGER, managers={"m1"})
    assert isinstance(answer, CheckResponse)


async def test_connections_are_counted_here_and_asked_of_others():
    """Of which a manager may ask this node, too."""
    examiner = an_examiner(Others())
    assert await examiner.connections(None, ["t1"]) == {"t1": 7}
    assert await examiner.connections(Peer("w1", "10.0.0.2:2377"), ["t2"]) == {"t2": 8}
    request = ConnectionsRequest(tasks=("t1",))
    answer = await examiner.handle(request, MANAGER, managers={"m1"})
    assert answer == ConnectionsResponse(tasks={"t1": 7})
    with pytest.raises(NotAllowed, match="w1 is not a manager"):
        await examiner.handle(request, WORKER, managers={"m1"})


async def test_another_nodes_clock_is_compared_with_ours():
    """It took a second there and half a second each way, by clocks that are 1.5 s apart."""
    others = Others()
    found = await an_examiner(others, 10, 12).check_remote(
        Peer("w1", "10.0.0.2:2377"), [Peer("m1", "10.0.0.1:2377")], fix=True
    )
    assert found.offset == 1.5 * SECOND
    assert others.asked == [CheckRequest(peers=(Peer("m1", "10.0.0.1:2377"),), fix=True)]


def test_what_the_way_takes_is_no_difference_of_clocks():
    times = [Instant(n) for n in (100, 1110, 1150, 160)]
    assert clock_offset(*times) == Nanos(1000)


def test_a_worker_tries_whom_it_knows_but_the_lost():
    managers = [Peer("m1", "10.0.0.1:2377")]
    assert known_peers(TABLES, managers) == [Peer("m1", "10.0.0.1:2377"), Peer("w2", "")]


async def ask_port(
    state: StateDir, who: RemoteNode, *, able: bool = True
) -> tuple[bytes, RpcResponse]:
    """Probe a port as a node, and go on to ask for a check."""
    port = NodeTransport(state.identity, "c1")

    async def examiner(request: RpcRequest, asker: RemoteNode) -> RpcResponse:
        await trio.lowlevel.checkpoint()
        assert (request, asker) == (CheckRequest(), who)
        return CheckResponse(check=NodeCheck(mtu=1450))

    port.network_checker = examiner if able else None
    ours, theirs = memory_stream_pair()

    async def serve() -> None:
        try:
            await port._on_probe(theirs, who)
        except* ConnectionLost:
            pass
        finally:
            await theirs.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        sign = bytes(await ours.receive_some(1))
        answer = await call_once(ours, CheckRequest(), peer="x")
    return sign, answer


async def test_a_manager_may_go_on_after_the_sign_of_life(state):
    assert await ask_port(state, MANAGER) == (b"!", CheckResponse(check=NodeCheck(mtu=1450)))


@pytest.mark.parametrize(("who", "able"), [(WORKER, True), (MANAGER, False)])
async def test_others_get_the_sign_of_life_only(state, who, *, able):
    with pytest.RaisesGroup(ConnectionLost):
        await ask_port(state, who, able=able)
