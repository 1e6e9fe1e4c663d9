"""A manager refuses a node that has seen a later state, and stops if it was rolled back."""

from random import Random

import pytest
import trio
from msgspec.structs import replace
from swarmlet.errors import NoQuorum, OlderLeader, RolledBack
from swarmlet.manager.lineage import LineageGuard
from swarmlet.manager.replica import Replica
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import NodeState, NodeStatus
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import (
    JoinRaftRequest,
    LeaveRaftRequest,
    NodeKnownRequest,
    RenewRequest,
)
from swarmlet.rpc.core.messages import Assignments, PositionUpdate, SessionRefused, Welcome
from swarmlet.rpc.listener import RemoteNode
from swarmlet.security import ca
from swarmlet.state import formats
from swarmlet.state.commands import FORMAT, ChangeNodes, NodeChange, PutCluster

from tests.unit.manager.rig import Rig, now
from tests.unit.manager.test_manager import ManagerRig

# Seconds of virtual time after which a manager has settled.
SETTLED = 60


async def lead(rig: Rig) -> LeaderPosition:
    """Begin a leadership; returns its first position."""
    lineage = rig.members.lineage
    await lineage.begin_epoch(rig.consensus.leadership.term, rig.replica.view.index)
    position = lineage.position()
    assert position is not None
    return position


@pytest.fixture
async def original():
    """The only manager of a cluster with the worker w1."""
    rig = Rig()
    await rig.init_cluster()
    await rig.proposer.adopt_format(FORMAT)
    await rig.node("w1")
    return rig


@pytest.fixture
async def later(original):
    """A log position that the original manager has reached, and its old copy has not."""
    return await lead(original)


@pytest.fixture
async def copy(original):
    """The same manager with the same CA, from before the original's leadership."""
    rig = ManagerRig()
    rig.consensus, rig.proposer, rig.members = rig.member, rig.manager.proposer, rig.manager.members
    await rig.proposer.adopt_format(FORMAT)
    await rig.proposer.propose(PutCluster(cluster=original.replica.view.cluster, expect=0))
    await rig.node("m1", role=Role.MANAGER, addr="10.0.0.1:2377")
    await rig.node("w1")
    change = NodeChange(id="w1", status=NodeStatus(state=NodeState.READY, addr="10.0.0.9"))
    await rig.proposer.propose(ChangeNodes(changes=(change,)))
    return rig


async def has_stopped(lineage: LineageGuard) -> bool:
    with trio.move_on_after(SETTLED):
        try:
            await lineage.watch()
        except RolledBack:
            return True
    return False


async def test_a_node_that_last_saw_an_earlier_leadership_is_accepted(
    original, later, autojump_clock
):
    original.consensus.gain_leadership()
    assert (await lead(original)).epoch != later.epoch
    await original.members.lineage.require_descent("w1", later)
    assert not await has_stopped(original.members.lineage)


async def test_a_rolled_back_manager_stops_even_if_its_log_has_outgrown_the_lost_one(
    copy, later, autojump_clock
):
    for number in range(9):
        await copy.node(f"x{number}")
    assert (await lead(copy)).index > later.index
    with pytest.raises(OlderLeader):
        await copy.members.lineage.require_descent("w1", later)
    assert await has_stopped(copy.members.lineage)
    with pytest.raises(OlderLeader):
        await copy.members.lineage.require_descent("x0", None)


@pytest.mark.parametrize(
    "forgery",
    [{"index": 999}, {"epoch": "made-up"}, {"generation": 7}, {"index": 999, "signature": b""}],
    ids=str,
)
async def test_a_forged_log_position_is_refused_and_stops_no_manager(
    original, later, forgery, autojump_clock
):
    lineage = original.members.lineage
    with pytest.raises(OlderLeader):
        await lineage.require_descent("w1", replace(later, **forgery))
    assert not await has_stopped(lineage)
    await lineage.require_descent("w1", later)


async def test_a_log_position_from_another_voter_set_is_refused_but_stops_no_manager(
    copy, later, autojump_clock
):
    for member in ("m2", "m3"):
        await copy.consensus.add_member(member)
    with pytest.raises(OlderLeader):
        await copy.members.lineage.require_descent("w1", later)
    assert not await has_stopped(copy.members.lineage)


async def test_a_lagging_manager_catches_up_and_accepts_a_node_that_saw_newer_state(
    original, later, autojump_clock
):
    behind = Replica()

    async def catch_up() -> None:
        behind.load(original.replica.snapshot()())

    lineage = LineageGuard(behind, original.consensus, barrier=catch_up, now=now, rng=Random(1))
    await lineage.require_descent("w1", later)


async def test_a_manager_without_a_quorum_does_not_stop_if_a_node_saw_newer_state(
    copy, later, autojump_clock
):
    copy.consensus.lose_leadership()
    with pytest.raises(NoQuorum):
        await copy.members.lineage.require_descent("w1", later)
    assert not await has_stopped(copy.members.lineage)


async def test_a_deposed_leader_reports_no_newer_log_position(original, later, autojump_clock):
    original.consensus.gain_leadership()  # a later term, in which it has begun no epoch
    await original.node("w2")
    assert original.members.lineage.position() == later


@pytest.mark.parametrize("node_id", ["w1", "joined-later"])
async def test_a_node_that_saw_newer_state_is_refused_but_not_declared_removed(
    original, later, node_id, autojump_clock
):
    async with original.running() as nursery:
        agent = await original.agent(nursery, node_id, position=replace(later, index=999))
        refusal = await agent.receive()
    assert isinstance(refusal, SessionRefused)
    assert refusal.code == OlderLeader.code


async def test_the_refusal_of_a_removed_node_states_that_a_rollback_was_ruled_out(
    original, later, autojump_clock
):
    async with original.running() as nursery:
        refusal = await (await original.agent(nursery, "gone", position=later)).receive()
    assert (refusal.code, refusal.compared) == ("node-removed", True)
    request = NodeKnownRequest(node_id="gone", position=later)
    answer = await original.members.handle_join_call(request, RemoteNode("", None, "", "h"))
    assert (answer.known, answer.compared) == (False, True)


@pytest.mark.parametrize(
    "request_",
    [
        RenewRequest(csr=ca.signing_request(ca.new_key())),
        JoinRaftRequest(addr="10.0.0.2:2377", reads=FORMAT),
        LeaveRaftRequest(),
    ],
    ids=lambda request: type(request).__name__,
)
async def test_a_node_that_saw_newer_state_gets_no_certificate_and_no_voter_change(
    original, later, request_, autojump_clock
):
    await original.node("m2", role=Role.MANAGER)
    caller = RemoteNode("m2", Role.MANAGER, "c1", "10.0.0.2")
    ahead = replace(request_, position=replace(later, index=999))
    with pytest.raises(OlderLeader):
        await original.members.handle_node_call(ahead, caller)
    await original.members.handle_node_call(replace(request_, position=later), caller)


@pytest.mark.parametrize("reads", [formats.V0_3, formats.V0_3 - 1])
async def test_the_leader_sends_its_log_position_before_a_task_except_to_old_agents(
    original, later, reads, autojump_clock
):
    async with original.running() as nursery:
        agent = await original.agent(nursery, reads=reads, position=later)
        welcome = await agent.receive()
        assert isinstance(welcome, Welcome)
        assert welcome.position.epoch == later.epoch
        await trio.testing.wait_all_tasks_blocked()
        await original.task("t1", "w1")
        assigned_at, updates = original.replica.view.index, []
        while not (isinstance(message := await agent.receive(), Assignments) and message.tasks):
            updates += [message] if isinstance(message, PositionUpdate) else []
    if reads < formats.V0_3:
        assert updates == []
    else:
        assert (updates[-1].position.index, updates[-1].orders) == (assigned_at, True)


async def test_a_rolled_back_sole_manager_checks_its_nodes_and_stops_before_it_leads(
    copy, later, autojump_clock
):
    copy.read_position.return_value, index = later, copy.replica.view.index
    with pytest.RaisesGroup(RolledBack, flatten_subgroups=True), trio.fail_after(SETTLED):
        await copy.manager.run()
    assert [call.args[0].id for call in copy.read_position.await_args_list] == ["w1"]
    assert copy.replica.view.index == index


async def test_the_only_manager_leads_although_a_node_does_not_answer(
    copy, nursery, autojump_clock
):
    async def silence(_node: object) -> None:
        await trio.sleep_forever()

    copy.read_position.side_effect = silence
    await nursery.start(copy.manager.run)
    await trio.testing.wait_all_tasks_blocked()
    assert copy.manager.leader is None
    await trio.sleep(SETTLED)
    assert copy.manager.leader is not None
    assert len(copy.replica.view.epochs) == 1


async def test_a_rolled_back_leader_stops_when_an_unknown_manager_saw_newer_state(
    copy, later, autojump_clock
):
    async def meet_stranger() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(copy.manager.run)
            await trio.testing.wait_all_tasks_blocked()
            copy.read_position.return_value = later
            await copy.talk("joined-later")

    with pytest.RaisesGroup(RolledBack, flatten_subgroups=True), trio.fail_after(SETTLED):
        await meet_stranger()
    assert copy.read_position.await_args.args[0].id == "joined-later"


async def test_the_first_leadership_id_is_committed_when_the_log_format_is_raised(
    autojump_clock, nursery
):
    rig = Rig()
    await rig.init_cluster()
    assert (await lead(rig)).epoch == ""
    nursery.start_soon(rig.members.lineage.await_format)
    await trio.testing.wait_all_tasks_blocked()
    await rig.proposer.adopt_format(FORMAT)
    await trio.testing.wait_all_tasks_blocked()
    [epoch] = rig.replica.view.epochs
    assert rig.members.lineage.position().epoch == epoch.id
