"""What a member sends and writes in a round, and when it needs one."""

import pytest
from swarmlet.consensus.core import raft, replication
from swarmlet.consensus.core.entries import TooNew
from swarmlet.consensus.core.messages import (
    AppendEntries,
    AppendResponse,
    RaftHeartbeat,
    RaftHeartbeatResponse,
    StaleTerm,
)

from tests.sim.lab import Lab, led
from tests.sim.raft import KEY


def kinds(messages) -> list[tuple[str, type]]:
    return [(to, type(message)) for to, message in messages]


# -- the disk


def test_only_a_leaders_appends_are_sent_before_the_sync_to_disk():
    lab = led("abc")
    lab.put("a", 2)
    lab.cores["a"].deliver("c", AppendEntries(0, 0, 1, 0, [], lab.now), lab.now)
    done = lab.round("a")
    assert kinds(done.now) == [("b", AppendEntries), ("c", AppendEntries)]
    assert kinds(done.later) == [("c", StaleTerm)]
    lab.cores["b"].deliver("a", lab.queues["a", "b"].pop(), lab.now)
    done = lab.round("b")
    assert (done.now, kinds(done.later)) == ([], [("a", AppendResponse)])


def test_a_restarted_member_applies_what_it_knew_as_committed_and_no_more():
    lab = led("abc")
    lab.write("a", 2, among="a")
    lab.start("a")
    lab.round("a")
    assert lab.values("a") == {"k": 1}


def test_a_rekey_with_the_current_key_rewrites_no_file():
    lab = led("a")
    lab.cores["a"].rekey(KEY)
    assert lab.round("a").jobs == []


# -- writes


def test_entries_that_are_proposed_together_each_report_their_own_index():
    lab = led("a")
    a, last = lab.cores["a"], lab.cores["a"].wal.last
    first, second = a.propose([]), a.propose([])
    indexes = {entry.ticket: entry.index for entry in lab.round("a").appended}
    assert (indexes[first], indexes[second]) == (last + 1, last + 2)


def test_followers_learn_of_a_commit_before_the_next_heartbeat():
    lab = led("abc")
    lab.write("a", 2)
    assert lab.shown() == {2}


def test_an_acknowledgement_makes_the_leader_send_the_next_entry_to_a_slow_follower(monkeypatch):
    monkeypatch.setattr(replication, "WINDOW_MESSAGES", 1)
    lab = led("abc")
    lab.write("a", 2, 3, among="ab")
    lab.settle()
    assert lab.values("c") == {"k": 3}


def test_a_rejected_append_resets_the_window_of_entries_in_flight(monkeypatch):
    monkeypatch.setattr(replication, "WINDOW_MESSAGES", 1)
    lab = led("abc")
    lab.write("a", 2, among="ab")
    lab.queues.clear()
    lab.beat()
    assert lab.values("c") == {"k": 2}


def test_an_append_that_does_not_match_the_log_gets_one_rejection_and_no_acknowledgement():
    lab = led("abc")
    c = lab.cores["c"]
    c.deliver("a", AppendEntries(c.term, 0, c.wal.last + 1, c.term + 1, [], lab.now), lab.now)
    assert [(m.matched, m.next_index) for _, m in lab.round("c").now] == [(False, c.wal.last + 1)]


@pytest.mark.parametrize(("wanted", "resent"), [([6], 6), ([5, 7], 5), ([2], 4)])
def test_a_leader_resends_from_the_lowest_rejected_index_but_no_acknowledged_entry(wanted, resent):
    lab = led("abc")
    a = lab.cores["a"]
    lab.write("a", 4, 5, 6, 7, among="ab")  # each value is the index of its entry
    for index in wanted:
        a.deliver("c", AppendResponse(a.term, index, matched=False, sent=lab.now), lab.now)
    ((_, append),) = lab.round("a").now
    assert [index for _, index, _ in append.entries] == list(range(resent, 8))
    assert a.lag("c") == 4


def test_a_round_applies_only_as_much_as_its_budget_allows(monkeypatch):
    lab = led("abc")
    monkeypatch.setattr(raft, "APPLY_AT_ONCE", 2)  # an entry and its one write
    lab.write("a", 2, 3, among="a")
    lab.flow("a", "b")
    lab.flow("b", "a")
    assert lab.answers == [1, 2]


def test_an_entry_of_an_unknown_kind_stops_the_member_that_would_apply_it():
    lab = led("ab")
    b = lab.cores["b"]
    last = b.wal.last
    entry = (b"\x09\1", last + 1, b.term)
    b.deliver("a", AppendEntries(b.term, last + 1, last, b.term, [entry], lab.now), lab.now)
    with pytest.raises(TooNew, match="kind 9"):
        lab.round("b")
    assert b.applied_index == last


def test_only_a_leader_delays_proposals_until_its_last_entry_is_acknowledged():
    lab = led("abc")
    lab.write("a", 2, among="a")
    assert [core.awaits_majority for core in lab.cores.values()] == [True, False, False]


# -- heartbeats


def test_a_read_costs_one_heartbeat_and_none_if_a_commit_is_being_announced():
    lab = led("abc")
    a = lab.cores["a"]
    a.request_quorum_check()
    assert [len(lab.round("a").now) for _ in range(2)] == [1, 0]
    lab.write("a", 2, among="a")
    lab.flow("a", "b")
    a.request_quorum_check()
    a.deliver("b", lab.queues["b", "a"].pop(), lab.now)
    assert [to for to, _ in lab.round("a").now] == ["b", "c"]


def test_a_heartbeat_between_rounds_is_answered_and_postpones_the_election():
    lab = led("abc")
    b, now = lab.cores["b"], lab.now + 0.5
    answers = b.answer_heartbeat("a", RaftHeartbeat(b.term, 7.0), now)
    assert answers == [("a", RaftHeartbeatResponse(b.term, 7.0))]
    assert b.next_deadline >= now + lab.settings.election_min


@pytest.mark.parametrize(("sender", "ahead"), [("a", 1), ("c", 0)])
def test_a_member_acknowledges_only_heartbeats_from_the_leader_of_its_current_term(sender, ahead):
    """The answer gives the sender a lease, which a member in another term would not respect."""
    lab = led("abc")
    b = lab.cores["b"]
    assert b.answer_heartbeat(sender, RaftHeartbeat(b.term + ahead, lab.now), lab.now) == []


def test_a_heartbeat_of_a_replaced_leader_is_answered_with_the_new_term():
    lab = led("abc")
    b = lab.elect("b")
    answers = b.answer_heartbeat("a", RaftHeartbeat(b.term - 1, lab.now), lab.now)
    assert answers == [("a", StaleTerm(b.term))]


# -- an idle leader


def test_an_append_response_is_urgent_unless_it_acknowledges_a_fully_committed_log():
    lab = led("abc")
    a, last = lab.cores["a"], lab.cores["a"].wal.last

    def is_urgent(next_index, *, matched=True):
        return a.is_urgent(AppendResponse(a.term, next_index, matched, lab.now))

    assert not is_urgent(last + 1)
    assert is_urgent(last)
    assert is_urgent(last + 1, matched=False)
    lab.write("a", 2, among="a")
    assert is_urgent(last + 2)


def idle() -> Lab:
    """A cluster whose leader has just run a whole round, and has nothing to do."""
    lab = led("abc")
    lab.now = 1002.0 - lab.settings.election_min
    lab.beat(3)
    return lab


def test_an_idle_leader_only_sends_heartbeats_until_a_whole_round_is_due():
    lab = idle()
    a, sent = lab.cores["a"], []
    for _ in range(raft.BEATS_PER_ROUND):
        assert 0 < a.next_deadline - lab.now <= lab.settings.heartbeat
        lab.now = a.next_deadline + 0.001
        lab.post("a", heartbeats := a.idle_heartbeats(lab.now))
        sent.append(len(heartbeats))
        lab.flow("a", "b")
        while lab.queues["b", "a"]:
            a.deliver("b", lab.queues["b", "a"].pop(), lab.now)
    assert sent == [2, 2, 2, 0]


@pytest.mark.parametrize(
    ("message", "needs_round"),
    [
        (AppendResponse(1, 4, matched=True, sent=1002.0), False),
        (AppendResponse(1, 4, matched=False, sent=1002.0), True),
        (RaftHeartbeat(0, 1002.0), True),
    ],
)
def test_an_idle_leader_runs_a_round_for_a_message_that_needs_an_answer(message, needs_round):
    lab = idle()
    lab.cores["a"].deliver("b", message, lab.now)
    assert (lab.cores["a"].idle_heartbeats(lab.now) == []) is needs_round


def test_a_leader_is_not_idle_without_a_lease_or_with_a_write_to_commit():
    lab = led("ab")
    assert not lab.cores["a"].is_idle_leader(lab.now + lab.settings.election_min)
    lab = led("a")
    lab.write("a", 2)
    assert not lab.cores["a"].is_idle_leader(lab.now)
