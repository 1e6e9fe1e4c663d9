"""Managers refuse calls and removals that would cost the cluster its data or its quorum."""

from functools import partial
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.consensus.interface import NotLeader
from swarmlet.errors import FailedPrecondition, NotAllowed, OlderLeader
from swarmlet.manager.dispatcher import MAX_OPEN_REPORTS
from swarmlet.model import encryption
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import NodeState, NodeStatus, StoredImage, TaskState, TaskStatus
from swarmlet.model.specs import Availability, Role
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.rpc import calls
from swarmlet.rpc.core.frames import RemoteProtocolError
from swarmlet.rpc.core.messages import SessionRefused, StatusReport
from swarmlet.rpc.listener import RemoteNode
from swarmlet.state.commands import (
    FORMAT,
    ChangeNodes,
    NodeChange,
    PutCluster,
    PutImage,
    PutNode,
    ReplaceVolumeGroups,
)
from swarmlet.state.formats import NEWEST, V0_2, V0_4

from tests.fakes.rehearsal import rehearse
from tests.unit.manager.rig import NOW, Rig

MANAGER = RemoteNode("m1", Role.MANAGER, "c1", "127.0.0.1")
WORKER = RemoteNode("w1", Role.WORKER, "c1", "127.0.0.1")
STRANGER = RemoteNode("", None, "", "127.0.0.1")


@pytest.fixture
async def rig():
    """The leader m1 and the worker w1."""
    rig = Rig()
    await rig.init_cluster()
    await rig.proposer.adopt_format(FORMAT)
    await rig.node("w1")
    return rig


async def set_state(rig, node_id, state):
    change = NodeChange(id=node_id, status=NodeStatus(state=state))
    await rig.proposer.propose(ChangeNodes(changes=(change,)))


async def store_desired_role(rig, node_id, role):
    node = rig.the_node(node_id)
    changed = replace(node, spec=replace(node.spec, role=role))
    await rig.proposer.propose(PutNode(node=changed, expect=node.version))


@pytest.mark.parametrize(
    "removal",
    [
        lambda members: members.remove_node("w1", force=False),
        lambda members: members.check_leave("w1"),
        lambda members: members.handle_node_call(calls.WithdrawRequest(), WORKER),
    ],
    ids=["node-rm", "leave", "withdraw"],
)
async def test_the_node_with_the_only_data_of_a_volume_stays_in_the_cluster(rig, removal):
    group = VolumeGroup(names=("data",), primary="w1")
    await rig.proposer.propose(ReplaceVolumeGroups(expect={}, groups=(group,)))
    with pytest.raises(FailedPrecondition, match="has volume data"):
        await removal(rig.members)
    await rig.members.remove_node("w1", force=True)


async def test_the_node_with_the_only_copy_of_an_image_is_removed_only_by_force(rig):
    digest = f"sha256:{'a' * 64}"
    image = StoredImage(id=f"app@{digest}", blobs={digest: 1}, tags=("1",), holders=("w1",))
    await rig.proposer.propose(PutImage(image=image))
    with pytest.raises(FailedPrecondition, match="app:1"):
        await rig.members.remove_node("w1", force=False)
    await rig.members.remove_node("w1", force=True)


async def test_a_promoted_node_is_no_manager_until_it_shows_a_manager_certificate(rig):
    await store_desired_role(rig, "w1", Role.MANAGER)
    with pytest.raises(NotAllowed):
        await rig.members.handle_node_call(calls.ReadIndexRequest(), WORKER)


async def test_the_leader_checks_a_demotion_for_a_follower(rig, autojump_clock):
    request = calls.CheckRoleRequest(node_id="m1", role=Role.WORKER)
    with pytest.raises(FailedPrecondition, match="the last manager"):
        await rig.members.handle_node_call(request, MANAGER)


@pytest.mark.parametrize(
    "request_",
    [calls.CheckRoleRequest(node_id="w1", role=Role.MANAGER), calls.LeaveRaftRequest()],
)
async def test_a_follower_does_not_decide_about_voters(rig, request_):
    rig.consensus.lose_leadership("m2")
    with pytest.raises(NotLeader):
        await rig.members.handle_node_call(request_, MANAGER)


async def test_the_last_voter_cannot_leave_raft(rig, autojump_clock):
    with pytest.raises(FailedPrecondition, match="the last manager"):
        await rig.members.handle_node_call(calls.LeaveRaftRequest(), MANAGER)


async def test_a_follower_does_not_count_a_down_manager_for_a_demotion(rig, autojump_clock):
    for node_id in ("m2", "m3"):
        await rig.node(node_id, role=Role.MANAGER)
        await rig.members.roles.add_voter(node_id, f"{node_id}:2377")
    for node_id in ("m1", "m2"):
        await set_state(rig, node_id, NodeState.READY)
    rig.consensus.lose_leadership("m2")
    await rig.members.roles.check_here("m3", Role.WORKER)
    with pytest.raises(FailedPrecondition, match="loss of quorum"):
        await rig.members.roles.check_here("m2", Role.WORKER)


async def test_a_member_that_still_catches_up_does_not_replace_the_last_voter(
    rig, monkeypatch, autojump_clock
):
    await rig.node("m2", role=Role.MANAGER)
    (leader,) = rig.consensus.members()
    monkeypatch.setattr(
        rig.consensus, "members", lambda: [leader, replace(leader, id="m2", voter=False)]
    )
    with pytest.raises(FailedPrecondition, match="the last manager"):
        await rig.members.roles.check_here("m1", Role.WORKER)


async def test_the_last_voters_demotion_stays_pending_while_its_successor_is_promoted(
    rig, nursery, autojump_clock
):
    await set_state(rig, "w1", NodeState.READY)
    await store_desired_role(rig, "w1", Role.MANAGER)
    await store_desired_role(rig, "m1", Role.WORKER)
    nursery.start_soon(rig.members.roles.reconcile)
    await trio.sleep(60)
    assert (rig.the_node("m1").spec.role, rig.members.roles.voters()) == (Role.WORKER, ["m1"])


async def test_a_manager_with_older_state_does_not_tell_a_node_that_it_was_removed(
    rig, autojump_clock
):
    later = LeaderPosition(generation=9, epoch="later", index=10**6, voters=("m1",))
    with pytest.raises(OlderLeader):
        await rig.members.handle_join_call(
            calls.NodeKnownRequest(node_id="joined-later", position=later), STRANGER
        )


@pytest.mark.parametrize(
    ("sent", "nonce", "is_reached"),
    [(b"nonce", b"nonce", True), (b"other", b"nonce", False), (b"other", b"", False)],
)
async def test_a_joining_machine_counts_as_reached_only_if_it_sends_its_nonce(
    rig, nursery, sent, nonce, is_reached
):
    async def greet(stream):
        await stream.send_all(sent)

    (listener,) = await nursery.start(partial(trio.serve_tcp, greet, 0, host="127.0.0.1"))
    addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    token = rig.replica.view.cluster.tokens.worker
    request = calls.JoinCheckRequest(token=token, addr=addr, manager_addr=addr, nonce=nonce)
    assert (await rig.members.handle_join_call(request, STRANGER)).reached is is_reached


async def test_a_clone_with_copied_memory_does_not_take_the_session_of_its_original(
    rig, autojump_clock
):
    async with rig.running() as nursery:
        original = await rig.agent(nursery, instance="a", resumed=True)
        await original.welcomed()
        clone = await rig.agent(nursery, host="10.0.0.2", instance="b", resumed=True)
        await original.live()
        assert isinstance(await clone.receive(), SessionRefused)


async def test_a_session_ends_when_its_agent_exceeds_the_limit_of_open_reports(rig, autojump_clock):
    await rig.task("t1", "w1")
    statuses = (("t1", TaskStatus(state=TaskState.RUNNING, at=NOW)),)
    sent = []

    async def report_without_commits():
        async with rig.welcomed() as agent:
            with mock.patch.object(rig.committer, "submit", return_value=trio.Event()):
                for seq in range(MAX_OPEN_REPORTS + 2):
                    sent.append(seq)
                    await agent.send(StatusReport(seq=seq, statuses=statuses))
                    await trio.sleep(0.001)

    with pytest.raises(ExceptionGroup) as caught:
        await report_without_commits()
    assert caught.group_contains(RemoteProtocolError, match="too many reports")
    assert len(sent) == MAX_OPEN_REPORTS + 1


async def test_an_encrypted_cluster_refuses_a_machine_whose_version_cannot_encrypt(rig):
    cluster = rig.replica.view.cluster
    spec = replace(cluster.spec, labels={encryption.LABEL.name: "true"})
    await rig.proposer.propose(
        PutCluster(cluster=replace(cluster, spec=spec), expect=cluster.version)
    )
    request = calls.JoinClusterRequest(
        token=cluster.tokens.worker, csr=b"", addr="", availability=Availability.ACTIVE, reads=V0_2
    )
    with pytest.raises(FailedPrecondition, match="encrypts all traffic"):
        await rig.members.handle_join_call(request, STRANGER)


async def test_a_forced_new_cluster_demotes_every_manager_but_its_own(rig, autojump_clock):
    await rig.node("m2", role=Role.MANAGER)
    await rig.members.demote_other_managers("m1", "m1:2377")
    nodes = [rig.the_node(node_id) for node_id in ("m1", "m2")]
    assert [(node.spec.role, node.role) for node in nodes] == [
        (Role.MANAGER,) * 2,
        (Role.WORKER,) * 2,
    ]


async def test_a_leader_that_is_replaced_while_it_awaits_a_quorum_removes_no_voter(
    rig, nursery, autojump_clock
):
    async def lose_leadership():
        await trio.testing.wait_all_tasks_blocked()
        rig.consensus.lose_leadership("m2")

    for node_id in ("m2", "m3"):
        await rig.node(node_id, role=Role.MANAGER)
        await rig.members.roles.add_voter(node_id, f"{node_id}:2377")
    await store_desired_role(rig, "m3", Role.WORKER)
    rig.consensus.silent.add("m2")
    nursery.start_soon(lose_leadership)
    with pytest.raises(NotLeader):
        await rig.members.roles.complete_demotion("m3")
    assert "m3" in rig.members.roles.voters()


async def test_a_demotion_is_dropped_if_the_node_was_promoted_again(rig, autojump_clock):
    await rig.node("m2", role=Role.MANAGER)
    await rig.members.roles.add_voter("m2", "m2:2377")
    rig.consensus.silent.add("m1")
    await rig.members.roles.complete_demotion("m2")
    assert (rig.the_node("m2").role, rig.members.roles.voters()) == (Role.MANAGER, ["m1", "m2"])


async def test_a_rehearsal_refuses_a_machine_of_an_older_release(rig):
    await rig.proposer.adopt_format(NEWEST)
    await rig.proposer.propose(rehearse(rig.replica.view))
    token = rig.replica.view.cluster.tokens.worker
    request = calls.JoinClusterRequest(
        token=token, csr=b"", addr="", availability=Availability.ACTIVE, reads=V0_4
    )
    with pytest.raises(FailedPrecondition, match="is a rehearsal"):
        await rig.members.handle_join_call(request, STRANGER)
