"""Who may become the leader: one member a term, and only one that has all committed entries."""

import pytest
from swarmlet.consensus.core.messages import PreVote, PreVoteReply, StaleTerm, VoteGranted

from tests.sim.lab import SMALL, Lab, led


def time_out(lab: Lab, i: str) -> None:
    """Let an election timeout pass, which only this member notices."""
    lab.now += lab.settings.election_max + 0.01
    lab.round(i)


def terms(lab: Lab) -> set[int]:
    return {core.term for core in lab.cores.values()}


@pytest.mark.parametrize(
    ("ids", "needed"), [("a", 0), ("ab", 1), ("abc", 1), ("abcd", 2), ("abcde", 2), ("abcdef", 3)]
)
def test_a_candidate_needs_more_than_half_of_the_votes(ids, needed):
    lab = Lab(ids)
    lab.campaign("a")
    for voter in ids[1 : needed + 1]:
        assert lab.leaders() == ""
        lab.settle("a" + voter)
    assert lab.leaders() == "a"


@pytest.mark.parametrize("restarts", [0, 1, 2])
def test_a_member_votes_for_one_of_two_candidates_of_a_term(restarts):
    lab = Lab("abc")
    lab.round("b")
    lab.campaign("a")
    lab.campaign("c")
    lab.flow("a", "b")
    for _ in range(restarts):
        lab.start("b")
        lab.round("b")
    lab.settle("bc")
    lab.flow("b", "a")
    assert lab.leaders() == "a"


@pytest.mark.parametrize("restarts", [False, True])
def test_a_candidate_does_not_vote_for_a_rival_in_the_same_term(restarts):
    lab = Lab("abc")
    lab.campaign("a")
    lab.campaign("c")
    if restarts:
        lab.start("a")
    lab.flow("c", "a")
    lab.flow("a", "c")
    assert lab.leaders() == ""


@pytest.mark.parametrize("writes", [0, 25], ids=["entries", "snapshot"])
def test_a_member_keeps_its_vote_while_it_follows_the_winner(writes):
    lab = Lab("abc", settings=SMALL)
    lab.campaign("c")
    lab.campaign("a")
    lab.settle("ab")
    lab.write("a", *range(writes), among="ab")
    for restarted in (lab.cores["b"], lab.start("b")):
        assert (restarted.wal.term, restarted.wal.vote) == (1, "a")


def test_a_vote_is_not_given_before_the_disk_has_it():
    """The voter loses power during the write, and then votes for the rival."""
    lab = Lab("abc")
    lab.round("b")
    lab.campaign("a")
    lab.campaign("c")
    b = lab.cores["b"]
    b.deliver("a", lab.queues["a", "b"].popleft(), lab.now)
    lab.post("b", b.round(lab.now).now)
    lab.start("b")
    lab.flow("b", "a")
    lab.settle("bc")
    assert lab.leaders() == "c"


def test_a_member_can_vote_again_in_the_next_term():
    lab = Lab("abc")
    assert lab.wins("a", asking="b")
    assert lab.wins("c", asking="b")
    assert lab.cores["c"].term == lab.cores["a"].term + 1


def test_a_repeated_vote_request_is_granted_again_if_the_first_answer_was_lost():
    lab = Lab("abc")
    lab.campaign("a")
    request = lab.queues["a", "b"][0]
    lab.flow("a", "b")
    lab.queues.clear()
    lab.post("a", [("b", request)])
    lab.settle("ab")
    assert lab.leaders() == "a"


def test_a_vote_from_an_earlier_election_does_not_count():
    lab = Lab("abc")
    lab.campaign("a")
    lab.flow("a", "b")
    lab.campaign("a")
    lab.flow("b", "a")
    assert lab.leaders() == ""
    lab.settle("ab")  # nor does it use up that member's vote in this election
    assert lab.leaders() == "a"


def test_votes_of_two_elections_do_not_add_up():
    lab = Lab("abcde")
    for voter in "bc":
        lab.queues.clear()
        lab.campaign("a")
        lab.settle("a" + voter)
    assert lab.leaders() == ""
    lab.settle("ab")
    assert lab.leaders() == "a"


def test_a_vote_from_outside_the_configuration_does_not_count():
    lab = Lab("abc")
    lab.campaign("a")
    lab.post("d", [("a", VoteGranted(lab.cores["a"].term))])
    lab.flow("d", "a")
    assert lab.leaders() == ""


def test_a_candidate_that_follows_the_winner_ignores_late_votes():
    lab = Lab("abcde")
    lab.campaign("a")
    lab.campaign("b")
    lab.settle("bcd")
    lab.settle("ab")
    assert lab.cores["a"].leader_id == "b"
    for voter in "de":
        lab.post(voter, [("a", VoteGranted(lab.cores["a"].term))])
        lab.flow(voter, "a")
    assert lab.leaders() == "b"


def test_a_candidate_of_an_old_term_gets_no_vote_and_learns_the_term():
    lab = led("abc")
    lab.campaign("c")
    late = lab.queues["c", "b"].pop()
    lab.queues.clear()
    for _ in range(2):
        lab.campaign("b")
    lab.queues.clear()
    lab.post("c", [("b", late)])
    lab.settle("bc")
    assert not lab.cores["c"].is_leader
    assert lab.cores["c"].term == lab.cores["b"].term


def test_a_member_that_lacks_an_acknowledged_write_is_not_elected():
    lab = led("abc")
    lab.write("a", 2, among="ab")
    assert lab.answers == [1, 2]
    lab.stop("a")
    assert not lab.wins("c", asking="b")
    lab.beat(12)
    assert (lab.leaders(), lab.shown()) == ("b", {2})


def test_a_long_log_of_an_old_term_loses_against_a_short_one_of_a_later_term():
    lab = led("abc")
    lab.write("a", 2, 3, 4, 5, among="a")
    assert lab.wins("b", asking="c")
    lab.write("b", 6, among="bc")
    lab.stop("b")
    lab.start("a")
    assert not lab.wins("a", asking="c")
    assert lab.wins("c", asking="a")
    lab.beat(2)
    assert (lab.answers, lab.shown()) == ([1, 6], {6})


def test_a_member_whose_log_is_only_a_snapshot_refuses_a_candidate_that_lacks_it():
    lab = led("abc", settings=SMALL)
    lab.write("a", *range(40), among="ab")
    lab.stop("a")
    lab.start("b")
    assert not lab.wins("c", asking="b")


def test_a_leader_steps_down_for_a_candidate_of_a_later_term():
    lab = led("abc")
    lab.campaign("b")
    lab.flow("b", "a")
    assert (lab.leaders(), lab.cores["a"].leader_id) == ("", None)
    lab.flow("a", "b")
    assert lab.leaders() == "b"


@pytest.mark.parametrize("message", ["entries", "heartbeat"])
def test_a_replaced_leader_steps_down_at_the_first_response_with_a_later_term(message):
    lab = led("abc")
    assert lab.wins("b", asking="c")
    lab.queues.clear()
    if message == "entries":
        lab.write("a", 2, among="a")
    else:
        lab.post("a", lab.cores["a"].heartbeats(lab.now))
    lab.settle("ac")
    assert (lab.leaders(), lab.cores["a"].leader_id) == ("b", None)
    assert terms(lab) == {lab.cores["b"].term}


def test_a_replaced_leader_follows_its_successor_at_the_first_message():
    lab = led("abc")
    assert lab.wins("b", asking="c")
    lab.queues["b", "a"].popleft()  # the request for its vote
    lab.flow("b", "a")
    assert (lab.leaders(), lab.cores["a"].leader_id) == ("b", "b")
    assert terms(lab) == {lab.cores["b"].term}


@pytest.mark.parametrize(
    ("ids", "answering", "stays"),
    [("ab", "a", False), ("abc", "ab", True), ("abcd", "ab", False), ("abcd", "abc", True)],
)
def test_a_leader_stays_only_while_a_majority_answers(ids, answering, stays):
    lab = led(ids)
    lab.isolate(answering)
    lab.beat(5, ids=answering)
    assert lab.cores["a"].is_leader is stays
    assert lab.cores["a"].leader_id == ("a" if stays else None)


def test_granting_a_vote_resets_the_election_timer():
    lab = led("abc")
    lab.now += 0.7
    assert lab.wins("b", asking="c")
    assert lab.cores["c"].leader_id is None
    assert lab.cores["c"].deadline >= lab.now + lab.settings.election_min


def test_a_candidate_knows_no_leader_and_waits_a_whole_timeout_for_votes():
    lab = led("abc")
    lab.campaign("b")
    assert lab.cores["b"].leader_id is None
    assert lab.cores["b"].deadline >= lab.now + lab.settings.election_min


def test_heartbeats_reset_the_election_timer_of_a_successor_that_lost_its_election():
    lab = led("abc")
    lab.cores["a"].start_transfer("b", until=lab.now + 0.1)
    lab.round("a")
    lab.flow("a", "b")
    lab.campaign("c")
    lab.settle("ac")
    lab.settle()
    lab.now += 0.7
    lab.write("c", 2)
    assert lab.cores["b"].deadline >= lab.now + lab.settings.election_min


def test_a_member_that_hears_the_winner_of_its_term_keeps_its_vote():
    """Else a late request of the rival would get it."""
    lab = Lab("abc")
    lab.campaign("c")
    late = lab.queues["c", "b"].pop()
    lab.campaign("a")
    lab.settle("ab")
    lab.post("c", [("b", late)])
    lab.settle("bc")
    assert lab.leaders() == "a"


@pytest.mark.parametrize("behind", [0, 1])
@pytest.mark.parametrize("kind", ["entries", "pre-vote"])
def test_a_late_rejection_neither_lowers_the_term_nor_clears_the_vote(kind, behind):
    lab = Lab("abc")
    lab.campaign("c")
    lab.campaign("a")
    lab.settle("ab")
    term = lab.cores["b"].term - behind
    late = StaleTerm(term) if kind == "entries" else PreVoteReply(term, granted=False, current=term)
    lab.cores["b"].deliver("c", late, lab.now)
    assert (lab.cores["b"].wal.term, lab.cores["b"].wal.vote) == (1, "a")


def test_a_member_that_learns_of_a_later_term_waits_a_whole_timeout_for_its_leader():
    lab = led("abc")
    b = lab.cores["b"]
    b.deliver("c", StaleTerm(b.term + 1), lab.now + 0.7)
    assert b.deadline >= lab.now + 0.7 + lab.settings.election_min


# -- pre-votes


def test_a_member_that_granted_a_pre_vote_refuses_the_vote_after_a_new_heartbeat():
    lab = led("abc")
    time_out(lab, "c")
    lab.flow("c", "b")
    lab.flow("b", "c")
    lab.post("a", lab.cores["a"].heartbeats(lab.now))
    lab.flow("a", "b")
    lab.settle("bc")
    assert lab.leaders() == "a"


def test_a_member_without_a_configuration_grants_no_pre_vote():
    lab = led("abc")
    lab.join("b")
    time_out(lab, "c")
    lab.flow("c", "b")
    assert not lab.queues["b", "c"]


@pytest.mark.parametrize(("ahead", "granted"), [(0, False), (1, True)])
def test_a_pre_vote_is_granted_only_for_a_later_term(ahead, granted):
    lab = led("abc")
    b = lab.cores["b"]
    b.deliver("c", PreVote(b.term + ahead, b.wal.last, b.term), lab.now + 0.77)
    assert [reply.granted for _, reply in b.round(lab.now).now] == [granted]


@pytest.mark.parametrize(("ids", "minority"), [("abc", "c"), ("abcd", "cd"), ("abcde", "de")])
def test_members_without_a_majority_do_not_raise_their_term(ids, minority):
    lab = led(ids)
    before = terms(lab)
    lab.isolate(minority)
    lab.beat(12)
    assert terms(lab) == before
    assert {lab.cores[i].leader_id for i in minority} == {None}


@pytest.mark.parametrize("asked", ["a", "b"], ids=["leader", "follower"])
def test_a_member_that_alone_misses_the_heartbeats_gets_no_pre_vote(asked):
    lab = led("abc")
    before = terms(lab)
    lab.beat(5, ids="a")
    lab.cores["c"].deadline = lab.now - 1
    lab.round("c")
    lab.settle("c" + asked)
    assert (lab.leaders(), terms(lab)) == ("a", before)


def test_a_member_that_cannot_win_does_not_raise_its_term():
    lab = led("abc")
    lab.write("a", 2, among="ab")
    lab.stop("a")
    lab.cores["b"].deadline += 10
    before = terms(lab)
    lab.queues.clear()
    time_out(lab, "c")
    lab.settle()
    assert terms(lab) == before


@pytest.mark.parametrize("lags", [False, True])
def test_a_pre_vote_ends_when_the_leader_is_heard_again(lags):
    lab = led("abc")
    if lags:
        lab.write("a", 2, among="ab")
        lab.queues.clear()
    a, c = lab.cores["a"], lab.cores["c"]
    lab.write("a", 3, among="a")
    time_out(lab, "c")
    lab.flow("a", "c")
    lab.post("b", [("c", PreVoteReply(c.term + 1, granted=True, current=c.term))])
    lab.flow("b", "c")
    assert (c.term, c.leader_id) == (a.term, "a")


@pytest.mark.parametrize(("sender", "ahead"), [("b", 0), ("d", 1)], ids=["old term", "no voter"])
def test_a_pre_vote_counts_only_from_a_voter_and_for_the_next_term(sender, ahead):
    lab = led("abc")
    c, before = lab.cores["c"], terms(lab)
    time_out(lab, "c")
    lab.post(sender, [("c", PreVoteReply(c.term + ahead, granted=True, current=c.term - 1))])
    lab.flow(sender, "c")
    assert terms(lab) == before


def test_the_member_with_the_best_log_is_elected_though_its_term_is_behind():
    lab = led("abc")
    lab.write("a", 2, among="ab")
    for _ in range(5):
        lab.campaign("c")
    lab.queues.clear()
    lab.stop("a")
    lab.beat(12)
    assert (lab.leaders(), lab.shown()) == ("b", {2})


def test_a_member_with_a_higher_term_than_the_leader_rejoins_the_cluster():
    lab = led("abc")
    lab.campaign("c")
    lab.queues.clear()
    lab.beat(12)
    lab.write(lab.leaders(), 2)
    assert lab.shown() == {2}


def test_a_member_that_is_disconnected_after_winning_a_pre_vote_waits_for_a_new_timeout():
    """A deadline that stays in the past would keep its processor busy."""
    lab = led("abc")
    lab.stop("a")
    time_out(lab, "b")
    lab.flow("b", "c")
    b = lab.cores["b"]
    for other in "abc":
        b.set_streams(other, dials=False, dialled=False)
    term = b.term
    lab.flow("c", "b")
    lab.round("b")
    assert (b.next_deadline > lab.now, b.term) == (True, term)
