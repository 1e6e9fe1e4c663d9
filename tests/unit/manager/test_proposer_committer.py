"""Group commit."""

import trio
from swarmlet.consensus.interface import ApplyResult, ProposalId
from swarmlet.manager.proposer import MAX_BATCH, MAX_COMMANDS, Committer
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.state.commands import DeleteTasks, ReportTasks, TaskReport
from swarmlet.state.formats import V0_2

from tests.unit.manager.rig import NOW, Rig


async def test_queued_commands_are_committed_in_one_entry(autojump_clock, nursery):
    """A hundred commands that wait cost one log entry."""
    rig = Rig()
    committer = Committer(rig.proposer)
    events = [committer.submit(DeleteTasks(ids=(str(n),))) for n in range(100)]
    nursery.start_soon(committer.run)
    for event in events:
        await event.wait()
    assert rig.consensus.applied == 1
    nursery.cancel_scope.cancel()


async def test_no_proposal_outgrows_its_limit(autojump_clock, nursery):
    """Large commands are spread over proposals; one that is too large goes alone."""
    rig = Rig()
    committer = Committer(rig.proposer)
    status = TaskStatus(state=TaskState.FAILED, at=NOW, err="x" * (MAX_BATCH // 3))
    large = ReportTasks(node_id="n", reports=(TaskReport("t", status),))
    giant = ReportTasks(node_id="n", reports=(TaskReport("t", status),) * 3)
    events = [committer.submit(c) for c in (large, large, giant, large)]
    nursery.start_soon(committer.run)
    for event in events:
        await event.wait()
    assert rig.consensus.applied == 3
    nursery.cancel_scope.cancel()


async def test_a_commit_that_times_out_is_retried(autojump_clock, nursery, monkeypatch):
    """A leader with a slow disk has a quorum, but its commits time out."""
    rig = Rig()
    committer = Committer(rig.proposer)
    propose, slow = rig.consensus.propose, [trio.sleep_forever] * 2

    async def at_last(command: bytes, *, ident: ProposalId | None = None) -> ApplyResult:
        if slow:
            await slow.pop()()
        return await propose(command, ident=ident)

    monkeypatch.setattr(rig.consensus, "propose", at_last)
    committed = committer.submit(DeleteTasks(ids=("a",)))
    nursery.start_soon(committer.run)
    await committed.wait()
    assert rig.consensus.applied == 1
    nursery.cancel_scope.cancel()


async def test_commit_is_tried_again_until_there_is_a_quorum(autojump_clock, nursery):
    """Losing the quorum delays a report; it does not lose it."""
    rig = Rig()
    committer = Committer(rig.proposer)
    rig.consensus.lose_leadership()
    committed = committer.submit(DeleteTasks(ids=("a",)))
    nursery.start_soon(committer.run)
    await trio.sleep(10)
    assert not committed.is_set()
    rig.consensus.gain_leadership()
    await committed.wait()
    nursery.cancel_scope.cancel()


async def test_the_committer_waits_for_more_commands_only_after_a_partial_batch(
    autojump_clock, nursery
):
    rig = Rig()
    committer, command = Committer(rig.proposer, linger=lambda: 1.0), DeleteTasks(ids=("a",))
    events = [committer.submit(command) for _ in range(MAX_COMMANDS + 1)]
    nursery.start_soon(committer.run)
    await events[-1].wait()
    assert (trio.current_time(), rig.consensus.applied) == (0, 2)
    committer.submit(command)
    await trio.sleep(0.5)
    await committer.submit(command).wait()
    assert (trio.current_time(), rig.consensus.applied) == (1, 3)


async def test_a_checkpoint_adds_a_log_entry_but_does_not_raise_the_format(autojump_clock):
    rig = Rig()
    await rig.proposer.adopt_format(V0_2)
    await rig.proposer.propose_checkpoint()
    assert (rig.consensus.applied, rig.replica.view.format) == (2, V0_2)
