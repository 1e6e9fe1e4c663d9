"""When members campaign, and how an election after a lost leader is kept short."""

import pytest
from swarmlet.consensus.core.messages import (
    PreVote,
    PreVoteReply,
    StaleTerm,
    VoteGranted,
    VoteRequest,
)
from swarmlet.consensus.interface import LAN

from tests.sim.lab import Lab, led


@pytest.mark.parametrize("ids", ["abc", "abcde"])
def test_followers_campaign_soon_after_the_shortest_timeout(ids):
    lab = led(ids)
    for _ in range(20):
        lab.beat()
        for member in ids[1:]:
            assert 0 <= lab.cores[member].deadline - lab.now - LAN.election_min < 0.03


def test_repeated_campaigns_are_spread_over_the_whole_range_of_timeouts():
    lab = led("abc")
    lab.isolate("b")
    timeouts = []
    for _ in range(20):
        lab.now += LAN.election_max + 0.01
        lab.round("b")
        timeouts.append(lab.cores["b"].deadline - lab.now)
    assert max(timeouts) - min(timeouts) > (LAN.election_max - LAN.election_min) / 2


@pytest.mark.parametrize("ids", ["abc", "abcde"])
def test_followers_that_time_out_together_elect_a_leader_in_one_term(ids):
    lab = led(ids)
    term = lab.cores["a"].term
    lab.isolate("a")
    lab.now += LAN.election_max + 0.01
    for member in ids[1:]:
        lab.round(member)
    lab.settle()
    assert [(lab.cores[m].leader_id, lab.cores[m].term) for m in ids[1:]] == [
        ("b", term + 1)
    ] * len(ids[1:])


def test_follower_with_a_longer_log_wins_against_an_earlier_name():
    lab = led("abc")
    lab.isolate("b")
    lab.put("a", 2)
    lab.beat()
    lab.cut.clear()
    lab.isolate("a")
    lab.now += LAN.election_max + 0.01
    for member in "bc":
        lab.round(member)
    lab.settle()
    assert lab.cores["c"].is_leader


def test_a_member_campaigns_right_after_its_start_only_in_a_cluster_of_one():
    pair = Lab("ab")
    pair.round("a")
    assert not pair.queues
    alone = Lab("a")
    alone.round("a")
    assert alone.leaders() == "a"


def test_members_that_start_or_fail_together_do_not_campaign_together():
    lab = Lab("abcde")
    deadlines = [core.deadline for core in lab.cores.values()]
    assert max(deadlines) - min(deadlines) > 0.1
    lab.elect("a")
    lab.now += LAN.election_max
    for member in "bcde":
        lab.round(member)
    deadlines = [lab.cores[member].deadline for member in "bcde"]
    assert max(deadlines) - min(deadlines) > 0.1
    assert {lab.cores[member].leader_id for member in "bcde"} == {None}


def test_a_leader_that_loses_its_majority_does_not_start_an_election_at_once():
    lab = led("abc")
    lab.beat(8)
    assert lab.cores["a"].leader_id == "a"
    while lab.leaders():
        lab.beat(ids="a", among="a")
    lab.round("a")
    assert not any(isinstance(message, PreVote) for message in lab.queues["a", "b"])


def test_a_vote_request_after_a_timeout_is_not_marked_as_a_leadership_transfer():
    """Members vote for a successor even while their leader has a lease."""
    lab = led("abc")
    lab.now += LAN.election_max
    lab.round("b")
    lab.flow("b", "c")
    lab.flow("c", "b")
    assert [m.transfer for m in lab.queues["b", "c"] if isinstance(m, VoteRequest)] == [False]


def test_a_restarted_candidate_ignores_the_answers_to_its_earlier_campaign():
    lab = led("abc")
    lab.campaign("b")
    b = lab.start("b")
    term = b.term
    for voter in "ac":
        b.deliver(voter, VoteGranted(term), lab.now)
        b.deliver(voter, PreVoteReply(term + 1, granted=True, current=term), lab.now)
    lab.round("b")
    assert (b.is_leader, b.term) == (False, term)


def test_a_former_leader_can_win_a_later_election():
    lab = led("abc")
    assert lab.elect("b").is_leader
    assert lab.wins("a", asking="c")


def test_a_vote_request_of_an_old_term_is_answered_with_the_current_term():
    lab = led("abc")
    c = lab.cores["c"]
    c.deliver("b", VoteRequest(c.term - 1, c.wal.last, c.term, transfer=True), lab.now)
    assert lab.round("c").now == [("b", StaleTerm(c.term))]


def test_of_two_simultaneous_pre_votes_only_that_of_the_lower_name_starts_an_election():
    lab = led("abc")
    term = lab.cores["a"].term
    lab.now += LAN.election_max
    for member in "bc":
        lab.round(member)
    lab.flow("c", "b")
    lab.flow("b", "c")
    assert lab.cores["c"].term == term
    lab.flow("c", "b")
    assert lab.cores["b"].term == term + 1
