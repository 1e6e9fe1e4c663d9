"""The consensus that tests of other parts stand on."""

import pytest
import trio
from swarmlet.consensus.interface import Consensus, NotLeader, OutcomeUnknown, ProposalId
from swarmlet.errors import Damaged

from tests.fakes.consensus import MemoryConsensus
from tests.unit.consensus.cluster import Journal


async def test_it_applies_at_once():
    """A proposal is applied when propose returns, and counts."""
    journal = Journal()
    member: Consensus = MemoryConsensus("a", journal)
    assert (await member.propose(b"x")).value == b"1"
    assert journal.items == [b"x"]
    assert await member.read_index() == member.applied == 1


async def test_leadership_is_in_the_tests_hand():
    """Lost, nothing is accepted; gained, the term is a new one."""
    member = MemoryConsensus("a", Journal())
    member.lose_leadership("b")
    with pytest.raises(NotLeader) as caught:
        await member.propose(b"x")
    assert caught.value.leader == "b"
    member.gain_leadership()
    assert member.leadership.term == 3
    await member.propose(b"x")


async def test_what_a_leader_is_asked_ends_with_its_lead():
    """At once, if it leads no more by then."""
    member = MemoryConsensus("a", Journal())
    with member.while_led_by("a"):
        member.lose_leadership("b")
        await trio.Event().wait()
    with member.while_led_by("a"):
        await trio.Event().wait()


async def test_a_lost_answer_is_found_by_repeating():
    """As in the real one: same identity, same answer, applied once."""
    journal = Journal()
    member = MemoryConsensus("a", journal)
    member.lose_answers()
    ident = ProposalId("c", 1, 1)
    with pytest.raises(OutcomeUnknown):
        await member.propose(b"x", ident=ident)
    assert (await member.propose(b"x", ident=ident)).value == b"1"
    assert journal.items == [b"x"]


async def test_watchers_see_changes():
    """The present leadership first."""
    member = MemoryConsensus("a", Journal())
    seen: list[bool] = []

    async def watch() -> None:
        async for view in member.watch_leadership():
            seen.append(view.is_leader)  # noqa: PERF401 -- it never ends

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await trio.testing.wait_all_tasks_blocked()
        member.lose_leadership()
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert seen == [True, False]


async def test_a_state_machine_that_raises_stops_the_member():
    """As in the real one."""
    journal = Journal()
    journal.raises = ValueError("no")
    member = MemoryConsensus("a", journal)
    for command in (b"poison", b"next"):
        with pytest.raises(Damaged, match="ValueError"):
            await member.propose(command)
    assert journal.items == []


async def test_a_command_that_cannot_be_read_stops_the_member():
    """As in the real one: it takes part in nothing any more, and says why."""
    member = MemoryConsensus("a", Journal())
    for command in (b"newer", b"next"):
        with pytest.raises(Damaged):
            await member.propose(command)
    assert not member.leadership.is_leader
