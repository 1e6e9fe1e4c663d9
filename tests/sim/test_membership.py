"""Changes of the list of voters never allow two majorities that do not overlap."""

import pytest
from swarmlet.consensus.core.messages import AppendEntries, MemberRemoved, PreVote, RaftHeartbeat

from tests.sim.lab import SMALL, Lab, led


def voters(lab: Lab, i: str) -> str:
    return "".join(lab.cores[i].configuration.members)


@pytest.mark.parametrize("members", ["a", "abcde", "abd", "abc", "bc"])
def test_a_change_adds_or_removes_exactly_one_member_other_than_the_leader(members):
    lab = led("abc")
    assert not lab.reconfigure("a", members)
    assert voters(lab, "a") == "abc"


def test_a_follower_refuses_a_membership_change():
    assert not led("abc").reconfigure("b", "ab")


def test_a_second_membership_change_waits_until_the_first_is_committed():
    """Otherwise two of five could shrink the cluster until they are its majority."""
    lab = led("abcde")
    assert lab.reconfigure("a", "abcd", among="ab")
    assert not lab.reconfigure("a", "abc", among="ab")
    lab.write("a", 2, among="ab")
    assert lab.answers == [1]
    lab.settle()
    assert lab.reconfigure("a", "abc")


def test_of_two_simultaneous_membership_changes_only_one_is_appended():
    lab = led("abc")
    for members in ("ab", "a"):
        lab.cores["a"].change_members(set(members))
    lab.round("a")
    assert voters(lab, "a") == "ab"


def test_a_new_leader_changes_no_members_before_it_has_committed_an_entry():
    """The correction of 2015 to the dissertation: two changes of one list may not overlap.

    ``a`` has begun to add ``e``. If ``b`` could remove ``a``, then ``b`` and ``c`` would be a
    majority, and so would the other three.
    """
    lab = led("abcd")
    lab.add_learner("a", "e")
    assert lab.reconfigure("a", "abcde", among="ae")
    assert lab.wins("b", asking="cd")
    assert not lab.reconfigure("b", "bcd", among="bc")
    lab.write("b", 2, among="bc")
    assert lab.answers == [1]
    lab.start("a")
    assert lab.wins("a", asking="de")
    lab.write("a", 3)
    assert (lab.answers, lab.shown()) == ([1, 3], {3})


def test_an_added_member_counts_before_the_change_is_committed():
    lab = led("abc")
    lab.add_learner("a", "d")
    assert lab.reconfigure("a", "abcd", among="ab")
    lab.write("a", 2, among="ab")
    assert lab.answers == [1]
    lab.settle("ad")
    assert lab.answers == [1, 2]


def test_a_removed_member_does_not_count_even_before_the_change_is_committed():
    lab = led("abc")
    lab.write("a", 2, among="a")
    assert lab.reconfigure("a", "ab", among="ac")
    assert lab.answers == [1]
    lab.settle("ab")
    assert lab.answers == [1, 2]


def test_a_removal_commits_the_writes_that_waited_for_the_removed_member():
    lab = led("ab")
    lab.write("a", 2, among="a")
    assert lab.reconfigure("a", "a", among="a")
    lab.round("a")
    assert lab.answers == [1, 2]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_candidate_needs_a_majority_of_the_newest_configuration_in_its_log(restarts):
    lab = led("abc")
    lab.add_learner("a", "d")
    assert lab.reconfigure("a", "abcd", among="ab")
    lab.stop("a")
    if restarts:
        lab.start("b")
    assert not lab.wins("b", asking="c")
    assert lab.wins("b", asking="cd")


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("way", ["entries", "snapshot"])
def test_an_uncommitted_configuration_is_undone_when_its_entry_is_truncated(way, restarts):
    """With the list of two, ``a`` would need ``b`` for each write, and would not count ``c``."""
    lab = led("abc", settings=SMALL)
    assert lab.reconfigure("a", "ab", among="a")
    assert lab.wins("b", asking="c")
    lab.write("b", *range(1 if way == "entries" else 45), among="bc")
    lab.queues.clear()
    lab.beat(3, ids="b")
    lab.stop("b")
    if restarts:
        lab.start("a")
    assert voters(lab, "a") == "abc"
    assert lab.wins("a", asking="c")
    lab.write("a", 77)
    assert lab.shown() == {77}


def test_a_candidate_does_not_count_votes_by_a_configuration_that_was_truncated():
    """By the truncated list of three, the vote of ``b`` would have been enough."""
    lab = led("abcde")
    assert lab.reconfigure("a", "abcd")
    assert lab.reconfigure("a", "abc", among="a")
    assert lab.wins("b", asking="cd")
    lab.settle()
    assert voters(lab, "a") == "abcd"
    assert not lab.wins("a", asking="b")


def test_a_snapshot_holds_the_configuration_at_its_own_index():
    """A later list in the log may still be replaced."""
    lab = led("abc", settings=SMALL)
    lab.write("a", *range(17))
    lab.write("a", 17, among="a")
    lab.flow("a", "c")
    lab.flow("a", "b")
    assert lab.reconfigure("a", "ab", among="a")
    assert lab.cores["a"].snapshot_index == 1
    lab.flow("b", "a")
    assert lab.cores["a"].snapshot_index > 1
    assert lab.wins("c", asking="b")
    lab.settle()
    assert voters(lab, "a") == "abc"
    lab.start("a")
    assert voters(lab, "a") == "abc"


def test_a_member_learns_of_membership_changes_from_a_snapshot():
    lab = led("abcde", settings=SMALL)
    assert lab.reconfigure("a", "abcd", among="abc")
    lab.write("a", *range(45), among="abc")
    lab.queues.clear()
    lab.beat(3, ids="a")
    assert voters(lab, "d") == "abcd"
    for i in "ad":
        lab.start(i)
        assert voters(lab, i) == "abcd"


# -- learners


def test_a_learners_copy_does_not_commit_a_write():
    lab = led("abc")
    lab.add_learner("a", "d")
    lab.write("a", 2, among="ad")
    assert lab.cores["a"].lag("d") == 0
    assert lab.answers == [1]


def test_a_learners_answers_count_neither_for_the_quorum_check_nor_for_the_lease():
    lab = led("abc")
    lab.add_learner("a", "d")
    lab.isolate("ad")
    lab.beat(3, ids="ad")
    assert not lab.cores["a"].has_lease(lab.now)
    lab.beat(2, ids="ad")
    assert not lab.cores["a"].is_leader


def test_a_learner_does_not_campaign():
    lab = led("abc")
    lab.add_learner("a", "d")
    term = lab.cores["d"].term
    lab.stop("a")
    lab.beat(12, ids="d")
    assert lab.cores["d"].term == term


def test_a_learner_has_caught_up_only_when_it_lacks_few_entries():
    lab = led("abc")
    a = lab.cores["a"]
    a.add_learner("d")
    assert not a.has_caught_up("d")
    lab.add_learner("a", "d")
    lab.write("a", *range(10), among="abc")
    assert a.has_caught_up("d")
    lab.write("a", 10, among="abc")
    assert not a.has_caught_up("d")


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_voter_that_does_not_know_of_its_promotion_votes(restarts):
    """The only manager cannot lead without the second one, once it has appended the change."""
    lab = led("a")
    lab.add_learner("a", "b")
    assert lab.reconfigure("a", "ab", among="a")
    lab.queues.clear()
    for i in "ab" if restarts else "a":
        lab.start(i)
    lab.beat(12)
    assert lab.leaders() == "a"
    lab.write("a", 2)
    assert lab.shown() == {2}


def test_a_member_that_missed_a_promotion_votes_for_the_new_voter():
    """Only the new voter has the longest log, and it needs the votes of both others."""
    lab = led("abc")
    lab.add_learner("a", "d")
    assert lab.reconfigure("a", "abcd", among="abd")
    lab.write("a", 2, among="ad")
    lab.stop("a")
    lab.queues.clear()
    lab.beat(12)
    assert (lab.leaders(), lab.shown()) == ("d", {2})


# -- removed members


def test_a_removed_member_is_not_elected_while_the_others_have_no_leader():
    lab = led("abc")
    assert lab.reconfigure("a", "ab")
    lab.stop("a")
    term = lab.cores["b"].term
    assert not lab.wins("c", asking="b")
    lab.start("a")
    lab.beat(20)
    assert lab.cores["c"].removed
    assert lab.leaders() in {"a", "b"}
    assert lab.cores["b"].term > term


def test_a_member_is_not_told_of_a_removal_that_may_still_be_undone():
    lab = led("abc")
    assert lab.reconfigure("a", "ab", among="a")
    lab.queues.clear()
    lab.beat(4, ids="c")
    assert not lab.cores["c"].removed
    assert lab.wins("c", asking="b")
    lab.settle()
    assert voters(lab, "a") == "abc"


def test_a_member_that_was_added_again_ignores_the_notice_of_its_earlier_removal():
    lab = led("abc")
    assert lab.reconfigure("a", "ab")
    notice = lab.cores["a"].removal_notice("c")
    lab.add_learner("a", "c")
    assert lab.cores["a"].removal_notice("c") is None
    for _ in ("as a learner", "as a voter"):
        lab.post("b", [("c", notice)])
        lab.flow("b", "c")
        assert not lab.cores["c"].removed
        lab.reconfigure("a", "abc")


def test_a_member_with_its_uncommitted_removal_in_its_log_asks_whether_it_was_removed():
    lab = led("abc")
    a = lab.cores["a"]
    assert lab.reconfigure("a", "ab")
    removal = AppendEntries(a.term, 0, a.wal.last - 1, a.term, [a.wal[-1]], lab.now)
    lab.post("a", [("c", removal)])
    lab.beat(6)
    assert lab.cores["c"].removed


def test_a_member_without_a_configuration_sends_no_removal_notice():
    assert led("a").join("b").removal_notice("a") is None


def test_a_voter_does_not_become_a_learner():
    a = led("abc").cores["a"]
    for member in "ab":
        a.add_learner(member)
    assert a.learner_ids() == []


def test_a_learner_gets_no_snapshot_that_is_older_than_the_newest_configuration():
    lab = led("abc")
    lab.write("a", 2)
    assert lab.reconfigure("a", "ab", among="a")
    lab.join("d")
    lab.cores["a"].add_learner("d")
    lab.beat(2, ids="a", among="ad")
    assert (lab.cores["a"].snapshot_index, voters(lab, "d")) == (1, "")
    lab.beat(2)
    assert voters(lab, "d") == "ab"


def test_the_first_configuration_does_not_depend_on_the_order_of_the_bootstrap_names():
    assert voters(Lab("cab"), "a") == "abc"


def test_a_former_leader_may_not_begin_a_membership_change():
    lab = led("abc")
    assert lab.wins("b", asking="a")
    assert not lab.cores["a"].may_change


def test_a_learner_catches_up_without_waiting_for_a_heartbeat():
    lab = led("abc")
    assert lab.reconfigure("a", "ab")
    lab.join("d")
    lab.cores["a"].add_learner("d")
    lab.round("a")
    lab.round("a")
    lab.settle()
    assert lab.cores["a"].has_caught_up("d")


def test_a_learner_that_was_dropped_must_catch_up_again():
    lab = led("abc")
    a = lab.cores["a"]
    lab.add_learner("a", "d")
    a.drop_learner("d")
    a.add_learner("d")
    assert not a.has_caught_up("d")


def test_a_promoted_member_is_not_listed_among_the_learners():
    lab = led("a")
    a = lab.cores["a"]
    for member in "pg":
        a.add_learner(member)
    lab.add_learner("a", "j")
    assert lab.reconfigure("a", "aj")
    assert a.learner_ids() == ["g", "p"]


def test_a_voter_that_was_never_a_learner_starts_with_match_index_zero():
    lab = led("a")
    assert lab.reconfigure("a", "ab")
    lab.write("a", 2)
    lab.beat()
    assert (lab.leaders(), lab.answers) == ("a", [1])


def test_a_learner_gets_only_heartbeats_while_its_snapshot_cannot_be_taken():
    lab = led("abc")
    assert lab.reconfigure("a", "ab", among="a")
    lab.join("d")
    lab.cores["a"].add_learner("d")
    lab.write("a", 2, among="a")
    lab.beat(ids="a", among="a")
    assert [type(message) for message in lab.queues["a", "d"]] == [RaftHeartbeat]


def test_a_member_dials_a_leader_that_is_not_in_its_configuration():
    lab = led("abc")
    c = lab.cores["c"]
    c.deliver("d", AppendEntries(c.term + 1, 0, c.wal.last, c.term, [], lab.now), lab.now)
    assert c.contact_ids() == {"a", "b", "d"}


def test_the_pre_vote_of_a_removed_member_is_answered_with_a_removal_notice():
    lab = led("abc")
    assert lab.reconfigure("a", "ab")
    b = lab.cores["b"]
    b.deliver("c", PreVote(b.term + 1, b.wal.last, b.term), lab.now)
    assert [type(message) for _, message in lab.round("b").now] == [MemberRemoved]


def test_neither_a_learner_nor_a_member_that_knows_of_its_removal_asks_for_votes():
    lab = led("abc")
    lab.add_learner("a", "d")
    assert lab.reconfigure("a", "ab")
    lab.cores["c"].deliver("a", lab.cores["a"].removal_notice("c"), lab.now)
    lab.now += 2 * lab.settings.election_max
    assert lab.round("c").now == lab.round("d").now == []


def test_a_late_notice_of_an_earlier_removal_does_not_undo_the_latest_removal():
    lab = led("abc")
    notices = []
    for _ in range(2):
        lab.add_learner("a", "d")
        assert lab.reconfigure("a", "abcd")
        assert lab.reconfigure("a", "abc")
        notices.append(lab.cores["a"].removal_notice("d"))
    for notice in reversed(notices):
        lab.cores["d"].deliver("a", notice, lab.now)
    assert lab.cores["d"].removed


def test_a_member_ignores_a_removal_notice_that_is_older_than_its_configuration():
    lab = led("abcd")
    assert lab.reconfigure("a", "abc")
    c = lab.cores["c"]
    c.deliver("b", MemberRemoved(c.term, c.configuration.index - 1), lab.now)
    assert not c.removed


def test_a_member_that_knew_of_its_removal_takes_part_once_it_is_added_again():
    lab = led("abc")
    a, c = lab.cores["a"], lab.cores["c"]
    assert lab.reconfigure("a", "ab")
    c.deliver("a", a.removal_notice("c"), lab.now)
    a.add_learner("c")
    lab.beat(3)
    assert lab.reconfigure("a", "abc")
    assert not c.removed


def test_a_leader_keeps_no_record_of_a_removed_member_whose_stream_closes():
    lab = led("abc")
    assert lab.reconfigure("a", "ab")
    lab.cores["a"].set_streams("c", dials=False, dialled=False)
    assert [peer.id for peer in lab.cores["a"]._progress] == ["b"]
