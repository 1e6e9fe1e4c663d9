"""MemoryConsensus, the fake that other tests use, behaves like the real consensus."""

import pytest
import trio
from swarmlet.consensus.interface import Consensus, NotLeader, OutcomeUnknown, ProposalId
from swarmlet.errors import Damaged

from tests.fakes.consensus import MemoryConsensus
from tests.unit.consensus.cluster import Journal


async def test_fake_consensus_applies_a_proposal_before_it_returns():
    journal = Journal()
    member: Consensus = MemoryConsensus("a", journal)
    assert (await member.propose(b"x")).value == b"1"
    assert journal.items == [b"x"]
    assert await member.read_index() == member.applied == 1


async def test_fake_consensus_refuses_proposals_until_it_leads_again_in_a_new_term():
    member = MemoryConsensus("a", Journal())
    member.lose_leadership("b")
    with pytest.raises(NotLeader) as caught:
        await member.propose(b"x")
    assert caught.value.leader == "b"
    member.gain_leadership()
    assert member.leadership.term == 3
    await member.propose(b"x")


async def test_while_led_by_is_cancelled_when_that_leader_is_lost():
    """If the leader is lost already, the block is cancelled at once."""
    member = MemoryConsensus("a", Journal())
    with member.while_led_by("a"):
        member.lose_leadership("b")
        await trio.Event().wait()
    with member.while_led_by("a"):
        await trio.Event().wait()


async def test_retry_after_a_lost_answer_gets_that_answer_and_is_applied_once():
    journal = Journal()
    member = MemoryConsensus("a", journal)
    member.lose_answers()
    ident = ProposalId("c", 1, 1)
    with pytest.raises(OutcomeUnknown):
        await member.propose(b"x", ident=ident)
    assert (await member.propose(b"x", ident=ident)).value == b"1"
    assert journal.items == [b"x"]


async def test_watcher_gets_the_current_leadership_and_then_each_change():
    member = MemoryConsensus("a", Journal())
    seen: list[bool] = []

    async def watch() -> None:
        async for view in member.watch_leadership():
            seen.append(view.is_leader)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await trio.testing.wait_all_tasks_blocked()
        member.lose_leadership()
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert seen == [True, False]


async def test_fake_member_stops_when_its_state_machine_raises():
    journal = Journal()
    journal.raises = ValueError("no")
    member = MemoryConsensus("a", journal)
    for command in (b"poison", b"next"):
        with pytest.raises(Damaged, match="ValueError"):
            await member.propose(command)
    assert journal.items == []


async def test_fake_member_stops_at_an_unreadable_command():
    member = MemoryConsensus("a", Journal())
    for command in (b"newer", b"next"):
        with pytest.raises(Damaged):
            await member.propose(command)
    assert not member.leadership.is_leader
