"""Promotions and demotions count the voters that answer."""

import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.roles import QUORUM_LOSS
from swarmlet.errors import FailedPrecondition, InvalidInput, NotAllowed, Unavailable
from swarmlet.model.objects import NodeState, NodeStatus
from swarmlet.model.specs import Role
from swarmlet.state.commands import FORMAT, ChangeNodes, NodeChange, PutNode

from tests.unit.manager.rig import Rig

# Seconds of virtual time after which the leader has settled.
SETTLED = 60


@pytest.fixture
async def rig():
    """The leader m1, the only voter."""
    rig = Rig()
    await rig.init_cluster()
    await rig.proposer.adopt_format(FORMAT)
    return rig


async def add_voters(rig: Rig, *node_ids: str) -> None:
    for node_id in node_ids:
        await rig.node(node_id, role=Role.MANAGER)
        await rig.members.roles.add_voter(node_id, f"{node_id}:2377")


async def set_state(rig: Rig, node_id: str, state: NodeState) -> None:
    change = NodeChange(id=node_id, status=NodeStatus(state=state))
    await rig.proposer.propose(ChangeNodes(changes=(change,)))


async def ask_for_role(rig: Rig, node_id: str, role: Role) -> None:
    node = rig.the_node(node_id)
    await rig.members.update_node(node_id, node.version, replace(node.spec, role=role))


async def store_role(rig: Rig, node_id: str, role: Role) -> None:
    """Write a node's desired role into the state, without the check of a request."""
    node = rig.the_node(node_id)
    changed = replace(node, spec=replace(node.spec, role=role))
    await rig.proposer.propose(PutNode(node=changed, expect=node.version))


async def test_the_promotion_of_a_node_that_is_down_is_refused(rig, autojump_clock):
    await rig.node("w1")
    await set_state(rig, "w1", NodeState.DOWN)
    with pytest.raises(FailedPrecondition, match="w1 is down"):
        await ask_for_role(rig, "w1", Role.MANAGER)
    assert rig.the_node("w1").spec.role is Role.WORKER


async def test_the_promotion_of_a_node_that_reads_only_an_older_format_is_refused(
    rig, autojump_clock
):
    await rig.node("w1")
    rig.members.roles.formats = lambda: {"w1": FORMAT - 1}
    with pytest.raises(InvalidInput, match=f"reads only up to format {FORMAT - 1}"):
        await ask_for_role(rig, "w1", Role.MANAGER)
    assert rig.the_node("w1").spec.role is Role.WORKER
    rig.members.roles.formats = lambda: {"w1": FORMAT}
    await ask_for_role(rig, "w1", Role.MANAGER)


async def test_a_promotion_is_complete_only_when_the_node_votes(rig, autojump_clock):
    await rig.node("w1")
    await ask_for_role(rig, "w1", Role.MANAGER)
    assert not rig.members.roles.is_complete("w1", Role.MANAGER)
    await rig.members.roles.add_voter("w1", "w1:2377")
    assert rig.members.roles.is_complete("w1", Role.MANAGER)


async def test_a_node_demoted_before_it_joins_raft_is_not_made_a_voter(rig, autojump_clock):
    await rig.node("m2", role=Role.MANAGER)
    await ask_for_role(rig, "m2", Role.WORKER)
    with pytest.raises(NotAllowed, match="was demoted"):
        await rig.members.roles.add_voter("m2", "m2:2377")
    assert rig.members.roles.voters() == ["m1"]


async def test_a_demotion_is_refused_if_a_voter_that_it_needs_is_ready_but_does_not_answer(
    rig, autojump_clock
):
    await add_voters(rig, "m2", "m3")
    for node_id in ("m1", "m2", "m3"):
        await set_state(rig, node_id, NodeState.READY)
    rig.consensus.silent = {"m3"}
    with pytest.raises(FailedPrecondition, match=QUORUM_LOSS):
        await ask_for_role(rig, "m2", Role.WORKER)
    assert rig.the_node("m2").spec.role is Role.MANAGER
    await ask_for_role(rig, "m3", Role.WORKER)


async def test_a_voter_that_has_lost_its_log_does_not_count_for_a_demotion(
    rig, monkeypatch, autojump_clock
):
    await add_voters(rig, "m2", "m3")
    monkeypatch.setattr(rig.consensus, "regressed_members", lambda: ["m3"])
    with pytest.raises(FailedPrecondition, match=QUORUM_LOSS):
        await ask_for_role(rig, "m2", Role.WORKER)


async def test_an_accepted_demotion_waits_until_the_others_have_a_quorum(
    rig, nursery, autojump_clock
):
    await add_voters(rig, "m2", "m3")
    await ask_for_role(rig, "m2", Role.WORKER)
    rig.consensus.silent = {"m3"}
    nursery.start_soon(rig.members.roles.reconcile)
    await trio.sleep(SETTLED)
    assert rig.members.roles.voters() == ["m1", "m2", "m3"]
    assert not rig.members.roles.is_complete("m2", Role.WORKER)

    rig.consensus.silent = set()
    await trio.sleep(SETTLED)
    assert rig.members.roles.voters() == ["m1", "m3"]
    assert rig.members.roles.is_complete("m2", Role.WORKER)
    assert rig.the_node("m2").manager_addr == ""


async def test_a_demotion_that_waits_is_taken_back_by_a_promotion(rig, nursery, autojump_clock):
    await add_voters(rig, "m2", "m3")
    await ask_for_role(rig, "m2", Role.WORKER)
    rig.consensus.silent = {"m3"}
    nursery.start_soon(rig.members.roles.reconcile)
    await trio.sleep(SETTLED)
    await ask_for_role(rig, "m2", Role.MANAGER)
    await trio.sleep(SETTLED)
    rig.consensus.silent = set()
    await trio.sleep(SETTLED)
    assert rig.members.roles.is_complete("m2", Role.MANAGER)


async def test_a_demotion_cancelled_during_its_quorum_check_removes_no_voter(
    rig, nursery, autojump_clock
):
    await add_voters(rig, "m2", "m3")
    await ask_for_role(rig, "m2", Role.WORKER)
    rig.consensus.silent = {"m3"}
    nursery.start_soon(rig.members.roles.reconcile)
    await trio.testing.wait_all_tasks_blocked()
    await ask_for_role(rig, "m2", Role.MANAGER)
    rig.consensus.silent = set()
    await trio.sleep(SETTLED)
    assert rig.members.roles.voters() == ["m1", "m2", "m3"]


async def test_the_leader_takes_back_the_demotion_of_the_last_voter(rig, nursery, autojump_clock):
    """Two concurrent demotions each relied on the other manager staying."""
    await store_role(rig, "m1", Role.WORKER)
    nursery.start_soon(rig.members.roles.reconcile)
    await trio.sleep(SETTLED)
    assert rig.the_node("m1").spec.role is Role.MANAGER


async def test_a_demotion_aborts_the_promotion_of_a_member_that_never_catches_up(
    rig, nursery, monkeypatch, autojump_clock
):
    async def never_catches_up(_member: str) -> None:
        await trio.sleep_forever()

    async def ask_for_vote() -> None:
        with pytest.raises(Unavailable, match="did not catch up"):
            await rig.members.roles.add_voter("m2", "m2:2377")

    monkeypatch.setattr(rig.consensus, "add_member", never_catches_up)
    await rig.node("m2", role=Role.MANAGER)
    nursery.start_soon(rig.members.roles.reconcile)
    nursery.start_soon(ask_for_vote)
    await trio.testing.wait_all_tasks_blocked()
    await ask_for_role(rig, "m2", Role.WORKER)
    await trio.testing.wait_all_tasks_blocked()
    assert rig.members.roles.is_complete("m2", Role.WORKER)


async def test_a_manager_cannot_leave_raft_if_the_others_would_have_no_quorum(rig, autojump_clock):
    await add_voters(rig, "m2", "m3")
    rig.consensus.silent = {"m3"}
    with pytest.raises(FailedPrecondition, match=QUORUM_LOSS):
        await rig.members.roles.remove_voter("m2")
    assert rig.members.roles.voters() == ["m1", "m2", "m3"]
