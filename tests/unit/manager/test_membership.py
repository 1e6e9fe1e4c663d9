"""How managers handle joins, certificate renewals, role changes and removals."""

import errno

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.errors import (
    FailedPrecondition,
    InvalidInput,
    NotAllowed,
    NotFound,
    OutOfSequence,
)
from swarmlet.manager import membership
from swarmlet.manager.membership import complete_addr
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Availability, Role
from swarmlet.rpc.calls import (
    CaRequest,
    CaResponse,
    JoinClusterRequest,
    JoinClusterResponse,
    JoinRaftRequest,
    ProposeRequest,
    ReadIndexRequest,
    RenewRequest,
    RenewResponse,
    TransferLeadershipRequest,
    WithdrawRequest,
)
from swarmlet.rpc.listener import RemoteNode
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.security import ca, ca_rotation, tokens
from swarmlet.security.dates import CertificateDates
from swarmlet.state import allocator, formats
from swarmlet.state.commands import FORMAT, ChangeNodes, NodeChange, PutCluster

from tests.fakes.world import a_node
from tests.unit.manager.rig import NOW, Rig

STRANGER = RemoteNode("", None, "", "10.0.0.9")


@pytest.fixture
async def rig():
    """A manager that leads."""
    rig = Rig()
    await rig.init_cluster()
    return rig


def _join_request(token: str) -> JoinClusterRequest:
    return JoinClusterRequest(
        token=token,
        csr=ca.signing_request(ca.new_key()),
        addr="10.0.0.9:2377",
        availability=Availability.ACTIVE,
    )


async def test_a_caller_without_a_certificate_gets_the_ca_but_no_manager_call(rig):
    cluster = rig.replica.view.cluster
    assert cluster is not None
    answer = await rig.members.handle_join_call(CaRequest(), STRANGER)
    assert answer == CaResponse(cert=cluster.root_ca.cert)
    with pytest.raises(NotAllowed):
        await rig.members.handle_join_call(ReadIndexRequest(), STRANGER)


@pytest.mark.parametrize("role", Role)
async def test_token_makes_a_node_of_its_role(role, rig):
    """The new node is stored, with a certificate for the token's role."""
    cluster = rig.replica.view.cluster
    assert cluster is not None
    token = cluster.tokens.manager if role is Role.MANAGER else cluster.tokens.worker
    joined = await rig.members.handle_join_call(_join_request(token), STRANGER)
    assert isinstance(joined, JoinClusterResponse)
    subject = ca.subject_of_pem(joined.cert)
    assert (subject.node_id, subject.role, subject.cluster_id) == (joined.node_id, role, "c1")
    node = rig.the_node(joined.node_id)
    assert (node.role, node.spec.role) == (role, role)


async def test_a_wrong_token_adds_no_node(rig):
    """A refused join adds no node."""
    cluster = rig.replica.view.cluster
    assert cluster is not None
    pinned = tokens.parse(cluster.tokens.worker).digest
    with pytest.raises(tokens.TokenWrong):
        await rig.members.handle_join_call(_join_request(f"SWMTKN-1-{pinned}-{'0' * 25}"), STRANGER)
    assert [node.id for node in rig.replica.view.nodes()] == ["m1"]


async def test_a_worker_cannot_make_manager_calls(rig):
    """Role is checked on every call, by certificate and by store."""
    await rig.node("w1")
    for certified in Role:
        caller = RemoteNode("w1", certified, "c1", "10.0.0.9")
        with pytest.raises(NotAllowed):
            await rig.members.handle_node_call(ReadIndexRequest(), caller)


async def test_a_leadership_transfer_to_a_non_member_is_refused(rig):
    manager = RemoteNode("m1", Role.MANAGER, "c1", "10.0.0.1")
    with pytest.raises(FailedPrecondition, match="m9 cannot take over now"):
        await rig.members.handle_node_call(TransferLeadershipRequest(member="m9"), manager)
    assert rig.consensus.leadership.is_leader


async def test_removed_node_gets_no_new_certificate(rig):
    """A certificate that is still valid does not renew itself once its node is gone."""
    request = RenewRequest(csr=ca.signing_request(ca.new_key()))
    with pytest.raises(NotAllowed, match="removed"):
        await rig.members.handle_node_call(request, RemoteNode("gone", Role.WORKER, "c1", "h"))


async def test_promoted_worker_is_certified_as_manager_at_renewal(rig):
    """Promotion takes effect when the node fetches its certificate."""
    await rig.node("w1")
    node = rig.the_node("w1")
    await rig.members.update_node("w1", node.version, replace(node.spec, role=Role.MANAGER))
    request = RenewRequest(csr=ca.signing_request(ca.new_key()))
    renewed = await rig.members.handle_node_call(request, RemoteNode("w1", Role.WORKER, "c1", "h"))
    assert isinstance(renewed, RenewResponse)
    assert ca.subject_of_pem(renewed.cert).role is Role.MANAGER
    promoted = rig.the_node("w1")
    assert promoted.role is Role.MANAGER


@pytest.mark.parametrize("days_ahead", [-365, 365])
async def test_a_manager_with_a_wrong_clock_gives_certificates_that_are_valid(rig, days_ahead):
    day = 24 * 3600 * SECOND
    true_time = Instant(NOW - days_ahead * day)
    rig.members.own_dates = lambda: CertificateDates.beginning(true_time, 90 * day)
    await rig.node("w1")
    request = RenewRequest(csr=ca.signing_request(ca.new_key()))
    renewed = await rig.members.handle_node_call(request, RemoteNode("w1", Role.WORKER, "c1", "h"))
    start, end = ca.validity(renewed.cert)
    assert start < true_time < end


async def test_last_manager_cannot_be_demoted(rig):
    """The message is Docker's, since clients match on it."""
    node = rig.the_node("m1")
    with pytest.raises(FailedPrecondition, match="attempting to demote the last manager"):
        await rig.members.update_node("m1", node.version, replace(node.spec, role=Role.WORKER))


async def test_update_of_a_node_is_one_entry(rig):
    """Role and labels change together, on the version that was read."""
    await rig.node("w1")
    node = rig.the_node("w1")
    spec = replace(node.spec, role=Role.MANAGER, labels={"zone": "a"})
    before = rig.consensus.applied
    await rig.members.update_node("w1", node.version, spec)
    assert rig.consensus.applied == before + 1
    changed = rig.the_node("w1")
    assert changed.spec == spec
    assert changed.role is Role.WORKER  # until it has fetched its certificate
    with pytest.raises(OutOfSequence):
        await rig.members.update_node("w1", node.version, replace(spec, labels={}))


async def test_refused_demotion_applies_no_other_change_of_the_node_spec(rig):
    """A refused update changes nothing; the same update without the demotion succeeds."""
    node = rig.the_node("m1")
    spec = replace(node.spec, role=Role.WORKER, labels={"zone": "a"})
    with pytest.raises(FailedPrecondition, match="attempting to demote the last manager"):
        await rig.members.update_node("m1", node.version, spec)
    assert rig.replica.view.node("m1") == node
    await rig.members.update_node("m1", node.version, replace(spec, role=Role.MANAGER))
    with pytest.raises(NotFound):
        await rig.members.update_node("gone", 1, spec)


async def test_manager_and_ready_node_cannot_be_removed(rig, autojump_clock):
    """Both messages are Docker's; force overrides only the second refusal."""
    with pytest.raises(FailedPrecondition, match="is a member of the raft"):
        await rig.members.remove_node("m1", force=True)
    await rig.node("w1")
    async with rig.running() as nursery:
        await (await rig.agent(nursery)).welcomed()
    ready = rig.the_node("w1")
    assert ready.status.state is NodeState.READY
    with pytest.raises(FailedPrecondition, match="is not down and can't be removed") as caught:
        await rig.members.remove_node("w1", force=False)
    assert "--force" in caught.value.advice
    await rig.members.remove_node("w1", force=True)
    assert rig.replica.view.node("w1") is None


async def _set_role(rig, node_id, role):
    node = rig.the_node(node_id)
    await rig.members.update_node(node_id, node.version, replace(node.spec, role=role))


async def _set_ready(rig, node_id):
    status = replace(rig.the_node(node_id).status, state=NodeState.READY)
    await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id=node_id, status=status),)))


async def test_node_removal_waits_for_a_pending_demotion(rig, nursery, autojump_clock):
    await _set_ready(rig, "m1")
    await rig.node("m2", role=Role.MANAGER)
    await _set_role(rig, "m2", Role.WORKER)
    with pytest.raises(FailedPrecondition, match="is a member of the raft"):
        await rig.members.remove_node("m2", force=True)

    async def reconcile_late():
        await trio.sleep(3)
        await rig.members.roles.reconcile()

    nursery.start_soon(reconcile_late)
    await rig.members.remove_node("m2", force=True)
    assert rig.replica.view.node("m2") is None


async def test_removal_waits_for_a_leaving_node_to_be_marked_down(rig, nursery, autojump_clock):
    await rig.node("w1")
    await _set_ready(rig, "w1")

    async def record_late():
        await trio.sleep(1)
        status = replace(rig.the_node("w1").status, state=NodeState.DOWN)
        await rig.proposer.propose(ChangeNodes(changes=(NodeChange(id="w1", status=status),)))

    nursery.start_soon(record_late)
    await rig.members.remove_node("w1", force=False)
    assert rig.replica.view.node("w1") is None


async def test_demotion_of_the_last_manager_waits_for_a_pending_promotion(
    rig, nursery, autojump_clock
):
    await rig.node("w1")
    await _set_ready(rig, "w1")
    await _set_role(rig, "w1", Role.MANAGER)
    with pytest.raises(FailedPrecondition, match="the last manager"):
        await _set_role(rig, "m1", Role.WORKER)

    async def promote_late():
        await trio.sleep(3)
        await rig.members.roles.add_voter("w1", "10.0.0.9:2377")

    nursery.start_soon(promote_late)
    await _set_role(rig, "m1", Role.WORKER)
    assert rig.the_node("m1").spec.role is Role.WORKER


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("10.0.0.2:2377", "10.0.0.2:2377"),
        ("0.0.0.0:7000", "10.0.0.9:7000"),
        (":2377", "10.0.0.9:2377"),
        ("host.example:99", "host.example:99"),
    ],
)
def test_an_unspecified_address_is_replaced_by_the_callers_host(given, expected):
    assert complete_addr(given, "10.0.0.9") == expected


@pytest.mark.parametrize("given", ["", "host", "host:0", "host:99999", "host:port"])
def test_address_without_a_usable_port_is_refused(given):
    with pytest.raises(InvalidInput):
        complete_addr(given, "10.0.0.9")


async def test_an_unreachable_manager_is_not_added_to_raft(rig):
    """It would block every later membership change; its address is not stored either."""
    await rig.node("m2", role=Role.MANAGER)

    async def silent(node_id: str, addr: str) -> bool:
        return False

    rig.members.probe = silent
    caller = RemoteNode("m2", Role.MANAGER, "c1", "10.0.0.9")
    with pytest.raises(InvalidInput, match="cannot connect to"):
        await rig.members.handle_node_call(JoinRaftRequest(addr="9.9.9.9:2377"), caller)
    assert rig.the_node("m2").manager_addr == ""
    assert [m.id for m in rig.consensus.members()] == ["m1"]


async def test_manager_that_cannot_read_the_log_is_not_made_a_member(rig):
    """It would stop at the first entry and still count as a voter."""
    await rig.node("m2", role=Role.MANAGER)
    caller = RemoteNode("m2", Role.MANAGER, "c1", "10.0.0.9")
    await rig.proposer.adopt_format(FORMAT)
    with pytest.raises(
        InvalidInput, match=f"write format {FORMAT}, but this node reads only up to format 5"
    ):
        await rig.members.handle_node_call(JoinRaftRequest(addr="10.0.0.9:2377"), caller)
    cluster = rig.replica.view.cluster
    assert cluster is not None
    with pytest.raises(InvalidInput, match="this node reads only up to format 5"):
        await rig.members.handle_join_call(_join_request(cluster.tokens.manager), STRANGER)
    await rig.members.handle_join_call(_join_request(cluster.tokens.worker), STRANGER)
    assert [m.id for m in rig.consensus.members()] == ["m1"]
    await rig.members.handle_node_call(JoinRaftRequest(addr="10.0.0.9:2377", reads=FORMAT), caller)
    assert [m.id for m in rig.consensus.members()] == ["m1", "m2"]


async def test_proposal_of_a_newer_version_is_refused_before_it_is_committed(rig):
    """Such an entry would stop this member, and an upgrade must not lose the quorum."""
    before = rig.consensus.applied
    newer = msgspec.msgpack.encode((99, 0, []))
    caller = RemoteNode("m1", Role.MANAGER, "c1", "10.0.0.1")
    with pytest.raises(InvalidInput, match="format 99"):
        await rig.members.handle_node_call(
            ProposeRequest(client="c", seq=1, floor=1, command=newer), caller
        )
    assert rig.consensus.applied == before


async def test_a_manager_that_continues_alone_demotes_all_others(rig):
    """Also nodes whose promotion is pending; repeating the demotion changes nothing."""
    await rig.node("m2", role=Role.MANAGER, addr="10.0.0.2:2377")
    await rig.node("w1")
    promoted = rig.the_node("w1")
    await rig.members.update_node(
        "w1", promoted.version, replace(promoted.spec, role=Role.MANAGER, labels={"zone": "a"})
    )
    for _ in range(2):
        await rig.members.demote_other_managers("m1", "10.0.0.7:2377")
        stored = {n.id: (n.spec.role, n.role, n.manager_addr) for n in rig.replica.view.nodes()}
        assert stored == {
            "m1": (Role.MANAGER, Role.MANAGER, "10.0.0.7:2377"),
            "m2": (Role.WORKER, Role.WORKER, ""),
            "w1": (Role.WORKER, Role.WORKER, ""),
        }
    assert rig.the_node("w1").spec.labels == {"zone": "a"}


async def test_a_join_during_a_ca_rotation_gets_the_old_root_and_a_certificate_of_the_new(rig):
    """Also, an invalid signing request leaves no node for the rotation to wait for."""
    cluster = rig.replica.view.cluster
    assert cluster is not None
    successor = ca.create_root(NOW)
    successor = replace(successor, cross=ca.cross_certify(cluster.root_ca, successor, NOW))
    changed = replace(cluster, next_ca=successor)
    await rig.proposer.propose(PutCluster(cluster=changed, expect=cluster.version))
    joined = await rig.members.handle_join_call(_join_request(cluster.tokens.worker), STRANGER)
    assert isinstance(joined, JoinClusterResponse)
    assert joined.ca == cluster.root_ca.cert
    assert ca.credentials(joined.ca, joined.cert) == ca_rotation.desired_credentials(changed)
    before = len(list(rig.replica.view.nodes()))
    with pytest.raises(InvalidInput):
        await rig.members.handle_join_call(
            replace(_join_request(cluster.tokens.worker), csr=b""), STRANGER
        )
    assert len(list(rig.replica.view.nodes())) == before


async def join(rig: Rig) -> JoinClusterResponse:
    return await rig.members.handle_join_call(
        _join_request(rig.replica.view.cluster.tokens.worker), STRANGER
    )


def node_ids(rig: Rig) -> set[str]:
    return {node.id for node in rig.replica.view.nodes()}


async def test_a_join_that_commits_after_its_caller_gave_up_is_undone(
    rig, monkeypatch, autojump_clock
):
    complete, delayed = await join(rig), []

    async def stall(command: object) -> None:
        delayed.append(command)
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.members.undo_failed_joins)
        with monkeypatch.context() as patch, trio.move_on_after(10):
            patch.setattr(rig.proposer, "propose", stall)
            await join(rig)
        await trio.sleep(5.5)
        await rig.proposer.propose(*delayed)
        assert len(node_ids(rig)) == 3
        await trio.sleep(2)
        assert node_ids(rig) == {"m1", complete.node_id}
        nursery.cancel_scope.cancel()


async def test_a_node_that_never_connects_expires(rig, autojump_clock):
    _, slow = await join(rig), await join(rig)
    async with rig.running() as nursery:
        nursery.start_soon(rig.members.expire_joins)
        await trio.sleep(membership.JOIN_EXPIRY - 1)
        await (await rig.agent(nursery, slow.node_id)).welcomed()
        recent = await join(rig)
        await trio.sleep(2)
        assert node_ids(rig) == {"m1", slow.node_id, recent.node_id}


@pytest.mark.parametrize("noticed_by", [membership, allocator], ids=["before", "at the commit"])
async def test_a_full_cluster_refuses_a_join(noticed_by, rig, monkeypatch, autojump_clock):
    monkeypatch.setattr(noticed_by, "LAST_NUMBER", 2)
    last = await join(rig)
    with pytest.raises(FailedPrecondition, match="the cluster is full"):
        await join(rig)
    with trio.move_on_after(2):
        await rig.members.undo_failed_joins()
    assert node_ids(rig) == {"m1", last.node_id}


async def test_only_a_new_worker_or_a_node_without_a_session_can_withdraw_its_join(
    rig, monkeypatch
):
    for name in ("w1", "w2"):
        await rig.node(name)
        change = NodeChange(id=name, description=a_node(name).description)
        await rig.proposer.propose(ChangeNodes(changes=(change,)))
    await rig.node("m2", role=Role.MANAGER)

    async def withdraw(name: str, role: Role = Role.WORKER) -> None:
        await rig.members.handle_node_call(WithdrawRequest(), RemoteNode(name, role, "c1", "h"))

    await withdraw("w1")
    with pytest.raises(NotAllowed):
        await withdraw("m1", Role.MANAGER)
    monkeypatch.setattr("swarmlet.manager.membership.JOIN_EXPIRY", 0)
    with pytest.raises(NotAllowed):
        await withdraw("w2")
    await withdraw("m2", Role.MANAGER)
    assert {node.id for node in rig.replica.view.nodes()} == {"m1", "w2"}


async def test_an_older_version_cannot_join_a_cluster_that_encrypts(rig):
    await rig.proposer.adopt_format(formats.V0_3)
    cluster = rig.replica.view.cluster
    spec = replace(cluster.spec, labels={"swarmlet.network.encrypt": "true"})
    await rig.proposer.propose(
        PutCluster(cluster=replace(cluster, spec=spec), expect=cluster.version)
    )
    with pytest.raises(FailedPrecondition, match="encrypts"):
        await rig.members.handle_join_call(_join_request(cluster.tokens.worker), STRANGER)
    assert len(rig.replica.view.nodes()) == 1


async def test_a_machine_is_reached_if_it_accepts_or_refuses_a_connection(monkeypatch):
    with trio.socket.socket() as port:
        await port.bind(("127.0.0.1", 0))
        addr = f"127.0.0.1:{port.getsockname()[1]}"
        assert await membership._is_reached(addr)
        port.listen()
        assert await membership._is_reached(addr)

    async def no_route(*_):
        raise OSError(errno.EHOSTUNREACH, "No route to host")

    monkeypatch.setattr(trio, "open_tcp_stream", no_route)
    assert not await membership._is_reached(addr)
