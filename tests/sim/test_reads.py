"""How a leader confirms that it still leads before it answers a read."""

import pytest
from swarmlet.consensus.core import raft
from swarmlet.consensus.core.messages import VoteRequest
from swarmlet.consensus.interface import ReadRequester

from tests.sim.lab import Lab, led


def ask(lab: Lab) -> tuple[float, set[str]]:
    """Begin a read at the leader; returns the time, and the members that it contacts."""
    lab.now += 0.01
    lab.cores["a"].request_quorum_check()
    return lab.now, {to for to, _ in lab.round("a").now}


def test_a_linearizable_read_contacts_only_a_majority_of_members():
    for members, needed in (("a", 0), ("ab", 1), ("abc", 1), ("abcd", 2), ("abcde", 2)):
        lab = led(members)
        begun, contacted = ask(lab)
        lab.settle()
        assert len(contacted) == needed
        assert lab.cores["a"].last_quorum_contact() >= begun


def test_a_read_waits_for_a_silent_follower_only_until_the_next_heartbeat():
    lab = led("abc")
    _, contacted = ask(lab)
    lab.settle()
    (silent,) = contacted
    lab.isolate(silent)
    begun, _ = ask(lab)
    lab.settle()
    assert lab.cores["a"].last_quorum_contact() < begun
    lab.beat()
    assert lab.cores["a"].last_quorum_contact() >= begun
    begun, contacted = ask(lab)
    lab.settle()
    assert contacted == {"b", "c"} - {silent}
    assert lab.cores["a"].last_quorum_contact() >= begun


def test_a_lease_ends_before_another_member_can_be_elected():
    lab = led("abc")
    lab.beat()
    assert [core.has_lease(lab.now) for core in lab.cores.values()] == [True, False, False]
    assert not lab.cores["a"].has_lease(lab.now + 0.8 * lab.settings.election_min)


def test_a_leader_that_named_a_successor_has_no_lease():
    lab = led("abc")
    lab.beat()
    leader = lab.cores["a"]
    leader.start_transfer("b", until=lab.now + 1)
    lab.round("a")
    assert leader.is_leader
    assert not leader.has_lease(lab.now)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_leader_answers_no_read_before_it_has_committed_an_entry(restarts):
    """Until then it lacks a write that its predecessor acknowledged, though a majority answers."""
    lab = led("abc")
    if not restarts:
        lab.elect("b")  # its first entry of that term must not count
        lab.elect("a")
    lab.write("a", 2, among="a")
    lab.flow("a", "b")
    lab.flow("b", "a")
    lab.stop("a")
    b = lab.start("b") if restarts else lab.cores["b"]
    assert lab.wins("b", asking="c")
    lab.flow("b", "c")
    lab.flow("c", "b")  # an answer, but no copy: its log is too short
    assert b.last_quorum_contact() == lab.now
    assert (lab.answers[-1], lab.values("b")) == (2, {"k": 1})
    assert not b.may_read
    assert not b.has_lease(lab.now)
    lab.settle()
    assert (b.may_read, b.has_lease(lab.now), lab.values("b")) == (True, True, {"k": 2})


def test_a_former_leader_answers_no_read():
    lab = led("abc")
    assert lab.wins("b", asking="a")
    assert not lab.cores["a"].may_read
    assert not lab.cores["a"].has_lease(lab.now)


@pytest.mark.parametrize(("ids", "needed"), [("ab", 1), ("abc", 1), ("abcd", 2), ("abcde", 2)])
def test_a_read_needs_the_answers_of_more_than_half_of_the_members(ids, needed):
    lab = led(ids)
    lab.now += 0.01
    lab.post("a", lab.cores["a"].heartbeats(lab.now))
    for follower in ids[1 : needed + 1]:
        assert lab.cores["a"].last_quorum_contact() < lab.now
        lab.settle("a" + follower)
    assert lab.cores["a"].last_quorum_contact() == lab.now


def test_a_delayed_heartbeat_response_confirms_neither_a_later_read_nor_a_lease():
    """The follower has elected another leader since it answered."""
    lab = led("abc")
    a = lab.cores["a"]
    lab.post("a", a.heartbeats(lab.now))
    lab.flow("a", "c")
    late = lab.queues["c", "a"].pop()
    lab.now += lab.settings.election_min
    assert lab.wins("b", asking="c")
    lab.write("b", 2, among="bc")
    a.deliver("c", late, lab.now)
    assert (lab.answers[-1], lab.values("a")) == (2, {"k": 1})
    assert a.last_quorum_contact() < lab.now
    assert not a.has_lease(lab.now)


def test_a_learner_that_asks_for_a_read_index_does_not_count_towards_its_quorum():
    lab = led("abc")
    lab.add_learner("a", "d")
    lab.now += 0.01
    a = lab.cores["a"]
    assert a.last_quorum_contact(ReadRequester("d", a.term)) < lab.now


@pytest.mark.parametrize("message", ["entries", "heartbeat", "entries that do not fit", "restart"])
def test_a_follower_gives_no_vote_during_the_lease_that_it_has_confirmed(message):
    lab = led("abc")
    a, c = lab.cores["a"], lab.cores["c"]
    if message == "entries that do not fit":
        lab.write("a", 2, among="ac")
        lab.queues.clear()
    lab.now += 0.7
    if message == "heartbeat":
        lab.post("a", a.heartbeats(lab.now))
    else:
        lab.round("a")
    lab.flow("a", "b")
    lab.flow("b", "a")
    if message == "restart":
        lab.start("b")
    lab.now += 0.55
    assert a.has_lease(lab.now)
    lab.post("c", [("b", VoteRequest(c.term + 1, c.wal.last, c.term, transfer=False))])
    lab.flow("c", "b")
    assert not lab.queues["b", "c"]


def test_a_leader_has_no_lease_while_it_has_yet_to_apply_committed_writes(monkeypatch):
    """A follower may have applied them, and shown them to a client."""
    lab = led("abc")
    monkeypatch.setattr(raft, "APPLY_AT_ONCE", 1)
    lab.write("a", 2, 3, among="a")
    lab.flow("a", "b")
    lab.flow("b", "a")
    assert lab.values("a") == {"k": 2}
    assert not lab.cores["a"].has_lease(lab.now)
    lab.round("a")
    assert lab.cores["a"].has_lease(lab.now)


def test_a_leader_has_no_lease_after_a_failed_transfer_as_timeout_now_may_still_arrive():
    lab = led("abc")
    a = lab.cores["a"]
    a.start_transfer("b", until=lab.now + 0.1)
    lab.round("a")
    late = lab.queues["a", "b"].pop()
    lab.beat(3, ids="a", among="ac")
    assert not a.transferring
    lab.queues.clear()
    lab.post("a", [("b", late)])
    lab.flow("a", "b")
    lab.settle("bc")
    lab.write("b", 2, among="bc")
    assert (lab.leaders(), lab.answers) == ("ab", [1, 2])
    assert not a.has_lease(lab.now)


def test_a_read_sends_heartbeats_to_all_voters_if_only_a_learner_has_answered_so_far():
    lab = led("abc")
    lab.add_learner("a", "d")
    lab.beat(ids="a", among="ad")
    assert ask(lab)[1] == {"b", "c"}


@pytest.mark.parametrize("work", ["write", "learner", "transfer"])
def test_a_leader_with_work_does_not_count_as_idle(work):
    lab = led("abc")
    a = lab.cores["a"]
    lab.beat()
    assert a.is_idle_leader(lab.now)
    if work == "write":
        lab.write("a", 2, among="ab")
    elif work == "learner":
        lab.add_learner("a", "d")
    else:
        a.start_transfer("d", until=lab.now + 1)
    assert not a.is_idle_leader(lab.now)
    assert a.idle_heartbeats(lab.now) == []


def test_a_read_asks_a_majority_of_distinct_followers_even_if_one_has_answered_twice():
    lab = led("abcde")
    lab.beat(ids="a", among="ab")
    lab.post("a", lab.cores["a"].heartbeats(lab.now))
    lab.settle("ab")
    lab.settle("ac")
    assert ask(lab)[1] == {"b", "c"}
