"""What the callers of a member get while disks are slow, and while leaders and members change."""

import math
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
import trio
from swarmlet.consensus import driver
from swarmlet.consensus.core.entries import MAX_COMMAND_BYTES, Proposal
from swarmlet.consensus.core.messages import AppendEntries, TimeoutNow
from swarmlet.consensus.driver import SyncObjConsensus
from swarmlet.consensus.interface import (
    LAN,
    Leadership,
    NoSuccessor,
    NotLeader,
    OutcomeUnknown,
    ProposalId,
    ReadRequester,
)
from swarmlet.consensus.requests import LeadershipNotifier, PendingProposals, RoundNotifier
from swarmlet.errors import SwarmletError, Unavailable

from tests.sim.lab import led
from tests.unit.consensus.cluster import Cluster, hold_disk, running


@pytest.fixture
async def three(tmp_path):
    """A cluster that ``a`` leads, with one command applied everywhere."""
    async with running(tmp_path, "a", "b", "c") as cluster:
        if (first := await cluster.leader()) is not cluster.members["a"]:
            await first.transfer_leadership("a")
        await (await cluster.leader()).propose(b"first")
        await trio.sleep(0.01)
        yield cluster


class Call:
    """A call in a task of its own. ``outcome`` is its result or its error, once it ``is_done``."""

    def __init__(self, cluster: Cluster, call: Callable[..., Awaitable[object]], *args) -> None:
        self.outcome = None
        self.scope = trio.CancelScope()
        self._done = trio.Event()
        cluster.nursery.start_soon(self._run, call, args)

    @property
    def is_done(self) -> bool:
        return self._done.is_set()

    async def wait(self):
        with trio.fail_after(20):
            await self._done.wait()
        return self.outcome

    async def _run(self, call, args) -> None:
        with self.scope:
            try:
                self.outcome = await call(*args)
            except SwarmletError as exc:
                self.outcome = exc
        self._done.set()


def lose_messages(member: SyncObjConsensus, is_lost: Callable[[object], bool]) -> None:
    send = member._send
    member._send = lambda messages: send([(to, m) for to, m in messages if not is_lost(m)])


def voters(member: SyncObjConsensus) -> str:
    return "".join(m.id for m in member.members() if m.voter)


def learners(member: SyncObjConsensus) -> str:
    return "".join(m.id for m in member.members() if not m.voter)


# -- writes


@pytest.mark.parametrize("slow", ["bc", "ab"])
async def test_a_write_is_acknowledged_only_after_a_majority_of_disks_has_it(
    three, autojump_clock, slow
):
    disks = [hold_disk(three.members[name]) for name in slow]
    write = Call(three, three.members["a"].propose, b"x")
    await trio.sleep(0.3)
    assert not write.is_done
    disks[0].set()
    assert (await write.wait()).value == b"2"


async def test_a_write_whose_entry_a_new_leader_has_overwritten_gets_an_unknown_outcome(
    three, autojump_clock
):
    a, b, _ = three.members.values()
    lose_messages(a, lambda m: isinstance(m, AppendEntries) and m.entries)
    writes = []
    for command in (b"lost", b"lost too"):
        writes.append(Call(three, a.propose, command))
        await trio.sleep(0.02)
    b._core.deliver("a", TimeoutNow(b.leadership.term), trio.current_time())
    b._rounds.wake()
    await trio.sleep(0.01)
    await a.wait_applied((await b.propose(b"kept")).index)
    assert [type(await write.wait()) for write in writes] == [OutcomeUnknown] * 2
    assert three.journals["a"].items == [b"first", b"kept"]
    assert a.statistics().waiting == 0


async def test_each_of_several_writes_in_one_entry_gets_its_own_answer(three, autojump_clock):
    writes = {b"%d" % n: Call(three, three.members["a"].propose, b"%d" % n) for n in range(5)}
    for command, write in writes.items():
        position = int((await write.wait()).value)
        assert three.journals["a"].items[position - 1] == command


async def test_an_entry_holds_a_limited_number_of_writes(three, autojump_clock):
    writes = [Call(three, three.members["a"].propose, b"x") for _ in range(2 * LAN.max_batch + 1)]
    entries = Counter([(await write.wait()).index for write in writes])
    assert max(entries.values()) == LAN.max_batch


async def test_a_restarted_members_writes_are_not_taken_for_retries_of_its_earlier_ones(
    tmp_path, autojump_clock
):
    async with running(tmp_path, "a") as cluster:
        for command in (b"one", b"two", b"three"):
            await (await cluster.leader()).propose(command)
            await cluster.stop("a")
            await cluster.start("a", None)
        await cluster.leader()
        assert cluster.journals["a"].items == [b"one", b"two", b"three"]


async def test_a_late_copy_of_a_finished_write_is_refused(three, autojump_clock):
    a = three.members["a"]
    await a.propose(b"second", ident=ProposalId("client", 2, 2))
    with pytest.raises(SwarmletError, match="not applied"):
        await a.propose(b"late", ident=ProposalId("client", 1, 1))
    assert three.journals["a"].items == [b"first", b"second"]


async def test_all_callers_of_a_member_that_stops_get_an_error(three, autojump_clock):
    a = three.members["a"]
    hold_disk(a)
    calls = [Call(three, a.propose, b"appended")]
    await trio.sleep(0.02)
    calls += [
        Call(three, a.propose, b"queued"),
        Call(three, a.remove_member, "c"),
        Call(three, a.read_index),
        Call(three, a.wait_applied, 100),
    ]
    await trio.sleep(0.02)
    await three.stop("a")
    calls += [Call(three, a.propose, b"late"), Call(three, a.wait_applied, 100)]
    assert {type(await call.wait()) for call in calls} == {OutcomeUnknown}
    assert (a.leadership.leader, a.has_lease()) == (None, False)


def test_large_writes_do_not_share_an_entry_that_no_frame_could_carry():
    pending = PendingProposals()
    for seq in range(3):
        pending.queue(Proposal("client", seq, 0, bytes(MAX_COMMAND_BYTES // 2)))
    assert [len(pending.next_batch(limit=10)[1]) for _ in range(2)] == [2, 1]


async def test_a_write_of_exactly_the_limit_is_applied(three, autojump_clock):
    assert (await three.members["a"].propose(bytes(MAX_COMMAND_BYTES))).value == b"2"


@pytest.mark.parametrize("stays", [True, False])
async def test_callers_block_while_the_queue_of_proposals_is_full(
    three, autojump_clock, monkeypatch, stays
):
    monkeypatch.setattr(driver, "MAX_WAITING", 2)
    a = three.members["a"]
    disk = hold_disk(a)
    Call(three, a.propose, b"appended")
    await trio.sleep(0.02)
    writes = [Call(three, a.propose, b"x") for _ in range(5)]
    await trio.sleep(0.02)
    assert a.statistics().waiting == 3
    if not stays:
        await three.stop("a")
    disk.set()
    assert {isinstance(await write.wait(), OutcomeUnknown) for write in writes} == {not stays}


async def test_the_answers_to_a_members_finished_writes_are_forgotten(three, autojump_clock):
    a = three.members["a"]
    for _ in range(5):
        await a.propose(b"x")
    ((_, _, answers),) = a._core._sessions.snapshot()
    assert len(answers) == 1


# -- reads


async def test_a_new_leaders_read_index_covers_what_its_predecessor_acknowledged(
    three, autojump_clock
):
    """Its own commit index does not, until it has committed an entry of its term."""
    a, b, c = three.members.values()
    known = a.applied
    lose_messages(a, lambda m: isinstance(m, AppendEntries) and m.commit > known)
    acknowledged = (await a.propose(b"x")).index
    copies = trio.Event()
    lose_messages(b, lambda m: isinstance(m, AppendEntries) and not copies.is_set())
    Call(three, a.transfer_leadership, "b")
    await trio.sleep(0.01)
    assert (b.leadership.leader, b.leadership.is_leader, b.applied) == ("b", False, known)
    reads = [Call(three, b.read_index, w) for w in (None, ReadRequester("c", c.leadership.term))]
    await trio.sleep(0.01)
    copies.set()
    assert min([await read.wait() for read in reads]) >= acknowledged


@pytest.mark.parametrize("asker", [None, "b"])
async def test_a_leader_that_is_cut_off_gives_no_read_index(three, autojump_clock, asker):
    """The member that asks has gone on to a later term."""
    a = three.members["a"]
    await three.isolate("a")
    assert a.has_lease()
    with pytest.raises(NotLeader):
        await a.read_index(asker and ReadRequester(asker, a.leadership.term + 1))
    assert not a.has_lease()


async def test_a_lease_ends_before_the_leader_knows_that_it_is_cut_off(three, autojump_clock):
    a = three.members["a"]
    await three.isolate("a")
    await trio.sleep(LAN.election_min)
    assert (a.leadership.is_leader, a.has_lease()) == (True, False)


async def test_a_read_does_not_wait_for_the_next_heartbeat(three, autojump_clock):
    a = three.members["a"]
    for _ in range(3):
        await trio.sleep(0.01)
        with trio.fail_after(0.001):
            assert await a.read_index() == a.applied


async def test_a_read_fails_if_a_new_leader_never_commits(three, autojump_clock):
    a, b, _ = three.members.values()
    lose_messages(b, lambda m: isinstance(m, AppendEntries))
    Call(three, a.transfer_leadership, "b")
    await trio.sleep(0.01)
    assert b.leadership.leader == "b"
    calls = [Call(three, b.read_index), Call(three, b.remove_member, "c")]
    assert [type(await call.wait()) for call in calls] == [NotLeader] * 2


async def test_a_follower_gives_no_read_index(three, autojump_clock):
    with pytest.raises(NotLeader, match="the leader is a") as caught, trio.fail_after(0.001):
        await three.members["b"].read_index()
    assert caught.value.leader == "a"


async def test_a_read_that_a_follower_has_confirmed_costs_no_message(three, autojump_clock):
    a = three.members["a"]
    rounds = a.statistics().rounds
    await a.read_index(ReadRequester("b", a.leadership.term))
    await trio.sleep(0.001)
    assert a.statistics().rounds == rounds


def test_a_request_does_not_continue_in_a_later_term_of_the_same_leader():
    """Another leader may have committed entries in between."""
    lab = led("abc")
    rounds, term = RoundNotifier(lab.cores["a"]), lab.cores["a"].term
    rounds.require_term(term)
    lab.elect("b")
    lab.elect("a")
    with pytest.raises(NotLeader):
        rounds.require_term(term)


# -- members


async def test_concurrent_membership_changes_are_made_one_after_the_other(three, autojump_clock):
    a = three.members["a"]
    for name in "de":
        await three.start(name, None)
    calls = [Call(three, a.add_member, name) for name in "dde"]
    calls += [Call(three, a.remove_member, name) for name in "cc"]
    assert [await call.wait() for call in calls] == [None] * 5
    assert (voters(a), learners(a)) == ("abde", "")
    assert all(member.committed for member in a.members())


async def test_a_membership_change_waits_for_an_earlier_one_whose_caller_was_cancelled(
    three, autojump_clock
):
    a = three.members["a"]
    disk = hold_disk(three.members["b"])
    with trio.move_on_after(0.1):
        await a.remove_member("c")
    second = Call(three, a.remove_member, "b")
    await trio.sleep(0.1)
    assert (voters(a), a.members()[0].committed) == ("ab", False)
    disk.set()
    assert (await second.wait(), voters(a)) == (None, "a")


async def test_a_learner_that_does_not_catch_up_is_not_promoted(three, autojump_clock):
    a = three.members["a"]
    adding = Call(three, a.add_member, "d")
    await trio.sleep(1)
    assert (voters(a), learners(a)) == ("abc", "d")
    adding.scope.cancel()
    await adding.wait()
    assert (voters(a), learners(a)) == ("abc", "")


async def test_a_change_of_members_fails_when_its_leadership_ends(three, autojump_clock):
    a = three.members["a"]
    adding = Call(three, a.add_member, "d")
    await three.isolate("a")
    assert isinstance(await adding.wait(), NotLeader)
    assert learners(a) == ""


async def test_a_follower_refers_changes_of_members_to_the_leader(three, autojump_clock):
    """It does so even if nothing would change: its list may be old."""
    b = three.members["b"]
    for call, member in ((b.add_member, "c"), (b.remove_member, "d"), (b.transfer_leadership, "c")):
        with pytest.raises(NotLeader), trio.fail_after(0.001):
            await call(member)


async def test_a_change_of_members_does_not_wait_for_the_next_heartbeat(three, autojump_clock):
    a = three.members["a"]
    with trio.fail_after(0.001):
        await a.remove_member("c")
    await three.start("d", None)
    await trio.sleep(0.01)
    Call(three, a.add_member, "d")
    await trio.sleep(0.001)
    assert [m.id for m in a.members() if m.reachable] == ["a", "b", "d"]


# -- transfers


async def test_a_transfer_fails_if_the_successor_does_not_campaign_and_writes_continue(
    three, autojump_clock
):
    a = three.members["a"]
    lose_messages(a, lambda m: isinstance(m, TimeoutNow))
    transfer = Call(three, a.transfer_leadership, "b")
    await trio.sleep(0.01)
    write = Call(three, a.propose, b"x")
    await trio.sleep(LAN.election_max)
    assert not write.is_done
    assert isinstance(await transfer.wait(), Unavailable)
    assert (await write.wait()).value == b"2"


async def test_a_write_that_waited_for_a_transfer_is_referred_to_the_successor(
    three, autojump_clock
):
    a = three.members["a"]
    disk = hold_disk(three.members["b"])
    transfer = Call(three, a.transfer_leadership, "b")
    await trio.sleep(0.01)
    write = Call(three, a.propose, b"x")
    await trio.sleep(0.01)
    disk.set()
    assert isinstance(await write.wait(), NotLeader)
    assert (await transfer.wait(), a.leadership.leader) == (None, "b")


@pytest.mark.parametrize("target", ["a", "d"])
async def test_only_another_voter_can_be_the_successor(three, autojump_clock, target):
    with pytest.raises(NoSuccessor), trio.fail_after(0.001):
        await three.members["a"].transfer_leadership(target)


async def test_a_transfer_waits_for_a_successor_that_is_connecting_again(three, autojump_clock):
    a = three.members["a"]
    await three.isolate("b")
    await trio.sleep(0.01)
    transfer = Call(three, a.transfer_leadership, "b")
    await trio.sleep(0.1)
    three.cut.clear()
    assert (await transfer.wait(), a.leadership.leader) == (None, "b")


async def test_a_leadership_transfer_fails_in_time_if_the_successor_does_not_take_over(
    three, autojump_clock
):
    a = three.members["a"]
    lose_messages(a, lambda m: isinstance(m, TimeoutNow))
    with pytest.raises(Unavailable, match="did not take over"):
        with trio.fail_after(3 * LAN.election_max):
            await a.transfer_leadership("b")


async def test_a_disconnected_member_cannot_be_the_successor(three, autojump_clock):
    await three.isolate("b")
    await trio.sleep(0.01)
    with pytest.raises(NoSuccessor, match="b cannot take over"):
        await three.members["a"].transfer_leadership("b")


async def test_the_only_member_has_no_successor(tmp_path, autojump_clock):
    async with running(tmp_path, "a") as cluster:
        with pytest.raises(NoSuccessor, match="no other manager"):
            await (await cluster.leader()).transfer_leadership()


async def test_a_transfer_that_waits_for_a_successor_ends_with_the_leadership(
    three, autojump_clock
):
    await three.isolate("a")
    await trio.sleep(0.01)
    with pytest.raises(NotLeader):
        await three.members["a"].transfer_leadership()


# -- status


async def test_only_a_leader_reports_the_lag_and_the_last_answer_of_others(three, autojump_clock):
    a, b, _ = three.members.values()
    await three.isolate("c")
    await a.propose(b"x")
    assert [(m.lag, m.answered_at == math.inf) for m in a.members()] == [
        (0, True),
        (0, False),
        (1, False),
    ]
    assert {m.lag for m in b.members()} == {0}


async def test_only_a_voter_reports_that_nobody_can_dial_it(three, autojump_clock):
    a, b, c = three.members.values()
    await three.close_port("c")
    await trio.sleep(1)
    assert (b.is_dialable(), c.is_dialable()) == (True, False)
    d = await three.start("d", None)
    d._core.is_dialable = lambda _: False
    assert (a.is_dialable(), d.is_dialable()) == (True, True)


async def test_while_led_by_is_cancelled_when_the_leader_changes_and_not_before(
    three, autojump_clock
):
    a, _, c = three.members.values()

    async def work_for(leader):
        with c.while_led_by(leader):
            await trio.Event().wait()

    for_a, for_b = Call(three, work_for, "a"), Call(three, work_for, "b")
    change = Call(three, c.wait_leadership_change, math.inf)
    await a.propose(b"x")
    await trio.sleep(1)
    assert (for_a.is_done, for_b.is_done, change.is_done) == (False, True, False)
    await a.transfer_leadership("b")
    await for_a.wait()
    await change.wait()
    assert not c._leadership._leader_scopes


async def test_while_led_by_is_not_cancelled_when_the_same_leader_becomes_ready():
    notifier = LeadershipNotifier(Leadership(2, leader="a", is_leader=False))
    with notifier.while_led_by("a"):
        notifier.publish(Leadership(2, leader="a", is_leader=True))
        assert trio.current_effective_deadline() == math.inf


async def test_a_member_that_accepts_connections_but_sends_nothing_is_not_reachable(
    three, autojump_clock
):
    """The daemon of a stopped manager still completes each handshake."""
    a, b, c = three.members.values()
    await three.stop("c")
    three.members["c"] = c
    c.serve_peer = lambda *_: trio.Event().wait()
    await trio.sleep(1)
    for member in (a, b):
        assert [m.id for m in member.members() if m.reachable] == ["a", "b"]


async def test_a_member_is_reachable_by_a_stream_in_either_direction(three, autojump_clock):
    await three.close_port("c")
    await trio.sleep(1)
    for member in three.members.values():
        assert all(m.reachable for m in member.members())
