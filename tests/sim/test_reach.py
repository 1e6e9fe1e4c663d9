"""Raft members that accept no connections take part, but hand the lead to a reachable one."""

from itertools import pairwise

import pytest
from swarmlet.consensus.core.messages import PreVote, TimeoutNow

from tests.sim.lab import Lab, led

#: Heartbeats within which a leader is replaced once others cannot connect to it.
SOON = 8


def close(lab: Lab, member: str, *, to: str = "", noticed: bool = True) -> None:
    """Block connections to a member from all others, or from ``to``; its own streams stay.

    Without ``noticed``, the member still sees its incoming streams as open.
    """
    for other in to or set(lab.cores) - {member}:
        lab.cores[other].set_time(lab.now)
        lab.cores[other].set_streams(member, dials=False, dialled=True)
        lab.cores[member].set_streams(other, dials=True, dialled=not noticed)


def lose(lab: Lab, member: str) -> None:
    """Turn a member off, and close its streams."""
    del lab.cores[member]
    for core in lab.cores.values():
        core.set_time(lab.now)
        core.set_streams(member, dials=False, dialled=False)


@pytest.mark.parametrize("noticed", [True, False])
@pytest.mark.parametrize("ids", ["ab", "abc", "abcde"])
def test_a_leader_that_nobody_can_dial_hands_over(ids, *, noticed):
    """The next leader has all committed entries, and stays the leader."""
    lab = led(ids)
    close(lab, "a", noticed=noticed)
    lab.beat(SOON)
    after, term = lab.leaders(), lab.cores["a"].term
    assert after in set(ids) - {"a"}
    lab.put(after, 2)
    lab.beat(50)
    assert (lab.leaders(), lab.cores["a"].term) == (after, term)
    assert lab.values("a") == {"k": 2}


def test_a_leader_that_most_members_can_dial_stays_the_leader():
    """One blocked connection causes no transfer."""
    lab = led("abc")
    term = lab.cores["a"].term
    close(lab, "a", to="b")
    lab.beat(50)
    assert (lab.leaders(), lab.cores["a"].term) == ("a", term)


def test_an_unreachable_leader_stays_if_no_other_member_is_reachable_either():
    """Only the leader's outgoing connections work; the others cannot reach each other."""
    lab = led("abcde")
    close(lab, "a")
    for member in "bcde":
        for other in set("bcde") - {member}:
            lab.cores[member].set_streams(other, dials=False, dialled=False)
            lab.cut.add((member, other))
    term = lab.cores["a"].term
    lab.beat(50)
    assert (lab.leaders(), lab.cores["a"].term) == ("a", term)


def test_a_lost_leader_is_succeeded_by_a_member_that_can_be_dialled():
    """This holds even if the unreachable member would have campaigned first."""
    lab = led("abc")
    close(lab, "c")
    lab.beat(SOON)
    lose(lab, "a")
    term = lab.cores["b"].term
    lab.cores["b"].deadline += 1
    lab.beat(20)
    assert (lab.leaders(), lab.cores["b"].term) == ("b", term + 1)


def test_entries_that_only_an_unreachable_member_has_are_not_lost():
    """That member must lead first, and then hands over."""
    lab = led("abc")
    close(lab, "c")
    lab.cut |= {("a", "b"), ("b", "a")}
    lab.put("a", 2)
    lab.beat(2)
    assert (lab.values("b"), lab.values("c")) == ({"k": 1}, {"k": 2})
    lose(lab, "a")
    lab.beat(5)
    assert lab.values("b") == {"k": 2}
    lab.beat(15)
    assert (lab.leaders(), lab.values("b")) == ("b", {"k": 2})


def test_a_leader_that_nobody_can_dial_tries_each_successor_with_growing_pauses():
    lab = led("abc")
    close(lab, "a")
    attempts = []
    for _ in range(60):
        lab.now += lab.settings.heartbeat + 0.01
        was_transferring = lab.cores["a"].transferring
        for to, message in lab.round("a").now:
            if isinstance(message, TimeoutNow):
                lab.queues["a", to].remove(message)
                attempts += [] if was_transferring else [(to, lab.now)]
        for follower in "bc":
            lab.flow("a", follower)
            while lab.queues[follower, "a"]:
                lab.cores["a"].deliver(follower, lab.queues[follower, "a"].popleft(), lab.now)
    successors, times = zip(*attempts, strict=True)
    assert successors == ("b", "c", "b")
    assert [round(later - earlier) for earlier, later in pairwise(times)] == [4, 8]


def test_the_best_successor_can_be_dialled_and_lags_least():
    lab = led("abcde")
    close(lab, "b")
    lab.cores["a"].set_streams("e", dials=False, dialled=False)
    lab.beat(4)
    lab.write("a", 2, among="abd")
    assert lab.cores["a"].successors() == ["d", "c", "b"]


def test_a_former_leader_counts_as_dialable_once_the_others_dial_it_again():
    """The followers' reports to it ended with its leadership."""
    lab = led("abc")
    close(lab, "a", noticed=False)
    lab.beat(SOON)
    assert lab.leaders() != "a"
    assert lab.cores["a"].is_dialable("a")


def test_a_former_leader_does_not_report_its_former_followers_as_responsive():
    lab = led("abc")
    assert lab.cores["a"].is_responsive("c")
    assert lab.wins("b", asking="a")
    assert not lab.cores["a"].is_responsive("c")


def test_a_leader_has_quorum_contact_only_while_a_majority_answers_and_can_dial_it():
    lab = led("abc")
    a = lab.cores["a"]
    assert [core.has_quorum_contact(lab.now) for core in lab.cores.values()] == [True, False, False]
    assert not a.has_quorum_contact(lab.now + lab.settings.election_max)
    close(lab, "a")
    assert not a.has_quorum_contact(lab.now)


def test_an_unreachable_member_is_elected_if_the_reachable_one_does_not_campaign():
    lab = led("abc")
    close(lab, "c")
    lab.beat(SOON)
    lose(lab, "a")
    term = lab.cores["c"].term
    for _ in range(20):
        lab.cores["b"].deadline = lab.now + 1
        lab.beat()
    assert lab.cores["c"].term > term


@pytest.mark.parametrize("asked", ["c", "f"], ids=["undialable", "learner"])
def test_a_learner_or_an_undialable_member_grants_a_pre_vote_to_an_undialable_candidate(asked):
    lab = led("abcde")
    lab.add_learner("a", "f")
    close(lab, "c")
    close(lab, "b", to=asked)
    core = lab.cores[asked]
    lab.now += lab.settings.election_min + 0.001
    core.deadline = lab.now + 1
    core.deliver("b", PreVote(core.term + 1, core.wal.last, core.term), lab.now)
    assert [reply.granted for _, reply in lab.round(asked).now] == [True]


def test_no_member_counts_as_undialable_just_because_others_are_down():
    lab = led("abc")
    lose(lab, "b")
    lose(lab, "c")
    lab.beat(SOON)
    assert all(map(lab.cores["a"].is_dialable, "abc"))


def test_a_follower_notices_that_nobody_can_dial_it():
    lab = led("abc")
    close(lab, "c")
    lab.beat(SOON)
    assert not lab.cores["c"].is_dialable("c")


def test_a_leader_hands_over_after_the_removal_of_the_only_member_that_could_dial_it():
    lab = led("abc")
    close(lab, "a", to="c")
    lab.beat()
    assert lab.reconfigure("a", "ac")
    lab.beat(SOON)
    assert lab.leaders() == "c"


def test_a_leader_stays_if_the_others_can_soon_dial_it_again():
    lab = led("abc")
    close(lab, "a", noticed=False)
    lab.beat()
    for member in "bc":
        lab.cores[member].set_streams("a", dials=True, dialled=True)
    lab.beat(SOON)
    assert lab.leaders() == "a"


def test_an_undialable_leader_does_not_replace_a_requested_transfer_with_its_own():
    lab = led("abc")
    close(lab, "a")
    lab.cores["a"].start_transfer("c", until=lab.now + 2)
    lab.now += 0.75
    assert [to for to, m in lab.round("a").now if isinstance(m, TimeoutNow)] == ["c"]


def test_a_follower_that_the_leader_cannot_dial_is_the_last_choice_for_a_transfer():
    lab = led("abcde")
    close(lab, "b", to="a")
    lab.beat(4)
    assert lab.cores["a"].successors() == ["c", "d", "e", "b"]
    assert lab.cores["c"].successors() == ["a", "b", "d", "e"]


def test_a_member_that_waits_to_be_added_has_no_contact_with_a_majority():
    lab = led("a")
    assert not lab.join("b").has_quorum_contact(lab.now)


@pytest.mark.parametrize("call", ["heartbeats", "has_quorum_contact"])
def test_a_leader_whose_raft_loop_is_blocked_notices_that_a_follower_is_silent(call):
    lab = led("abc")
    getattr(lab.cores["a"], call)(lab.now + lab.settings.election_max)
    assert not lab.cores["a"].is_responsive("b")


def test_the_pause_between_transfers_ends_when_the_leader_can_be_dialled_again():
    lab = led("abc")
    a = lab.cores["a"]
    for _ in range(2):
        close(lab, "a")
        lab.beat(3, among="a")
        assert a.transferring
        a.start_transfer("b", until=0)  # the transfer times out
        lab.queues.clear()
        for member in "bc":
            a.set_streams(member, dials=True, dialled=True)
            lab.cores[member].set_streams("a", dials=True, dialled=True)
        lab.beat()


def test_equally_good_successors_are_ordered_by_name():
    assert led("abhp").cores["a"].successors() == ["b", "h", "p"]
