"""A join that cannot work reports the address and a remedy, and leaves no node behind."""

import pytest
import trio
from msgspec.structs import replace
from swarmlet.errors import FailedPrecondition
from swarmlet.model.forwarding import ForwardingTables, PeerRecord
from swarmlet.model.specs import Role
from swarmlet.node import addresses
from swarmlet.node.join_checks import Joiner, answering, data_path_failure, require_reachable
from swarmlet.node.state_dir import NodeFile
from swarmlet.rpc.calls import JoinCheckRequest, JoinCheckResponse
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime.clock import SECOND, Instant

from tests.unit.manager.rig import Rig
from tests.unit.net.clusters import keys

OWN, SECOND_OWN, ROUTER = "192.0.2.7", "198.51.100.7", "203.0.113.50"
FILE = NodeFile(listen_addr="0.0.0.0:2377", advertise_addr=f"{OWN}:2377")
MISSED = JoinCheckResponse(
    role=Role.WORKER,
    addr=f"{OWN}:2377",
    seen_from=OWN,
    reached=False,
    reached_at_source=False,
    managers=(),
    validity=(Instant(0), Instant(SECOND)),
    encrypts=False,
    format=7,
)
BEHIND_NAT = replace(MISSED, addr=f"{ROUTER}:2377", seen_from=ROUTER)


@pytest.fixture(autouse=True)
def two_interfaces(monkeypatch):
    monkeypatch.setattr(
        addresses, "source_address", lambda host: host if host == SECOND_OWN else OWN
    )


@pytest.mark.parametrize("check", [MISSED, BEHIND_NAT, replace(BEHIND_NAT, addr=MISSED.addr)])
def test_a_worker_may_join_with_a_closed_port_or_behind_nat(check):
    require_reachable(Joiner(FILE), check, OWN)


@pytest.mark.parametrize(
    ("joiner", "check", "message", "advice"),
    [
        (
            Joiner(FILE),
            replace(MISSED, addr=f"{SECOND_OWN}:2377", reached_at_source=True),
            SECOND_OWN,
            f"--advertise-addr {OWN}",
        ),
        (Joiner(FILE), replace(MISSED, addr="192.0.2.99:2377"), "192.0.2.99", "--advertise-addr"),
        (Joiner(FILE), replace(MISSED, role=Role.MANAGER), OWN, "open 2377/tcp"),
        (Joiner(FILE), replace(BEHIND_NAT, role=Role.MANAGER), "behind NAT", "as a worker"),
        (Joiner(FILE, no_tunnel="install wg"), BEHIND_NAT, "no WireGuard", "install wg"),
        (Joiner(FILE), replace(BEHIND_NAT, format=6), "older release", "upgrade"),
        (Joiner(replace(FILE, listen_addr=MISSED.addr)), BEHIND_NAT, "NAT", "--listen-addr"),
        (
            Joiner(FILE, no_tunnel="install wg"),
            replace(MISSED, reached=True, encrypts=True),
            "encrypts",
            "install wg",
        ),
    ],
)
def test_join_that_cannot_work_is_refused_with_advice(joiner, check, message, advice):
    with pytest.raises(FailedPrecondition, match=message) as caught:
        require_reachable(joiner, check, OWN)
    assert advice in caught.value.advice


def test_dead_overlay_undoes_a_join_unless_a_firewall_is_the_only_possible_cause():
    manager = PeerRecord(id="m", number=1, addr="203.0.113.1", tunnel=keys(1), network_version=1)

    def advice(**own: object) -> str:
        peer = replace(manager, id="w", number=2, **own)
        failure = data_path_failure(ForwardingTables(me=2, peers={"w": peer}), manager, FILE)
        return failure.advice if failure else ""

    assert not advice(addr=OWN)
    assert f"--advertise-addr {OWN}" in advice(addr=SECOND_OWN)
    assert "4793/udp" in advice(addr=ROUTER, behind_nat=True)


async def test_join_check_tells_the_joining_node_from_another_program_by_its_nonce():
    rig = Rig()
    await rig.init_cluster()
    [free] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    addr = f"127.0.0.1:{free.socket.getsockname()[1]}"
    await free.aclose()

    async def reached(nonce: bytes) -> bool:
        token = rig.replica.view.cluster.tokens.worker
        request = JoinCheckRequest(token=token, addr=addr, manager_addr="", nonce=nonce)
        caller = RemoteNode("", None, "", "127.0.0.1")
        return (await rig.members.handle_join_call(request, caller)).reached

    async with answering(addr) as nonce:
        assert await reached(nonce)
        assert not await reached(bytes(16))
    assert not await reached(nonce)
    assert len(rig.replica.view.nodes()) == 1


def test_a_worker_behind_nat_with_a_data_path_of_its_own_needs_no_tunnel():
    joiner = Joiner(replace(FILE, data_addr=SECOND_OWN), no_tunnel="install wg")
    require_reachable(joiner, replace(BEHIND_NAT, format=6), OWN)


def test_join_fails_if_a_public_manager_cannot_reach_a_private_data_path_addr(monkeypatch):
    own = PeerRecord(id="w", number=2, addr="192.168.1.20")
    monkeypatch.setattr(addresses, "source_address", lambda _: own.addr)
    manager = PeerRecord(id="m", number=1, addr=ROUTER, hostname="m1")
    tables = ForwardingTables(me=2, peers={"w": own, "m": manager})
    failure = data_path_failure(tables, manager, replace(FILE, data_addr=own.addr))
    assert failure is not None
    assert "leave out --data-path-addr" in failure.advice
