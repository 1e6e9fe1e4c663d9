"""When an entry is committed, and what happens to entries that are not."""

import pytest
from swarmlet.consensus.core import raft, replication
from swarmlet.consensus.core.entries import NO_OP_COMMAND
from swarmlet.consensus.core.messages import AppendEntries

from tests.sim.lab import Lab, led


@pytest.fixture
def single_entries(monkeypatch):
    """Each message carries one entry, so that a story can deliver a part of a log."""
    monkeypatch.setattr(raft, "MESSAGE_BYTES", 1)


def log(lab: Lab, i: str) -> list[tuple[bytes, int, int]]:
    return lab.cores[i].wal[:]


def copy_up_to(lab: Lab, leader: str, follower: str, index: int) -> None:
    """Deliver messages until the leader knows that the follower has its log up to ``index``."""
    core = lab.cores[leader]
    for _ in range(20):
        lab.flow(leader, follower, 1)
        lab.flow(follower, leader)
        if core.wal.last - core.lag(follower) == index:
            return
    raise AssertionError(f"{follower} did not get entry {index}")


@pytest.mark.parametrize(
    ("ids", "needed"), [("ab", 1), ("abc", 1), ("abcd", 2), ("abcde", 2), ("abcdef", 3)]
)
def test_a_write_is_acknowledged_once_more_than_half_of_the_members_have_it(ids, needed):
    lab = led(ids)
    lab.write("a", 2, among="a")
    for follower in ids[1 : needed + 1]:
        assert (lab.answers, lab.shown()) == ([1], {1})
        lab.settle("a" + follower)
    assert lab.answers == [1, 2]


def test_only_the_writes_that_a_majority_has_are_acknowledged():
    lab = led("abc")
    lab.write("a", 2, 3, among="a")
    lab.flow("a", "b", 1)
    lab.flow("b", "a")
    assert lab.answers == [1, 2]


def test_an_acknowledgement_that_arrives_twice_counts_once():
    lab = led("abcde")
    lab.write("a", 2, among="a")
    lab.flow("a", "b")
    lab.queues["b", "a"] *= 2
    lab.flow("b", "a")
    assert lab.answers == [1]


def test_a_rejected_append_does_not_count_towards_the_commit():
    """The follower's log is as long as the leader's, but ends with other entries."""
    lab = led("abc")
    lab.write("a", 2, 3, 4, 5, among="a")
    assert lab.wins("b", asking="c")
    lab.write("b", 6, 7, among="b")
    lab.queues["b", "a"].clear()
    lab.write("b", 8, among="b")
    lab.flow("b", "a")
    lab.flow("a", "b")
    assert (lab.answers, lab.shown()) == ([1], {1})


def old_entry_on_a_majority() -> Lab:
    """Figure 8 of the Raft paper: ``a`` leads again and has copied its old write to a majority.

    In between, ``e`` led and appended entries that only it has.
    """
    lab = led("abcde")
    lab.write("a", 2, among="ab")
    index = lab.cores["a"].wal.last
    assert lab.wins("e", asking="cd")
    lab.write("e", 3, among="e")
    lab.start("a")
    assert lab.wins("a", asking="bc")
    lab.queues["a", "b"].clear()
    lab.post("a", [("b", AppendEntries(lab.cores["a"].term, 0, index, 1, [], lab.now))])
    for follower in "bc":
        copy_up_to(lab, "a", follower, index)
    return lab


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting_its_copies(single_entries):
    """A member without it can still be elected, and replaces it."""
    lab = old_entry_on_a_majority()
    assert lab.shown() == {1}
    lab.stop("a")
    lab.start("e")
    assert lab.wins("e", asking="bcd")
    lab.start("a")
    lab.beat(2)
    assert lab.shown() == {3}


def test_an_entry_of_an_earlier_term_is_committed_along_with_one_of_the_current_term(
    single_entries,
):
    lab = old_entry_on_a_majority()
    lab.beat(ids="a", among="abc")
    assert lab.values("a") == {"k": 2}
    lab.stop("a")
    lab.start("e")
    assert not lab.wins("e", asking="bcd")
    lab.beat(12)
    assert lab.shown() == {2}


def test_a_new_leader_commits_what_its_predecessor_acknowledged_without_a_further_write():
    lab = led("abc")
    lab.write("a", 2, among="a")
    lab.flow("a", "b")
    lab.flow("b", "a")
    lab.stop("a")
    assert (lab.answers, lab.shown()) == ([1, 2], {1})
    assert lab.wins("b", asking="c")
    lab.settle()
    assert lab.shown() == {2}


def test_the_write_of_a_replaced_leader_is_neither_acknowledged_nor_kept():
    lab = led("abc")
    assert lab.wins("b", asking="c")
    lab.queues.clear()
    lab.start("c")  # its term is on its disk
    lab.write("a", 2, 3, among="ac")
    assert lab.answers == [1]
    lab.write("b", 4)
    assert (lab.answers, lab.shown()) == ([1, 4], {4})


def test_a_late_append_from_a_deposed_leader_is_not_mistaken_for_lost_data():
    """It contradicts what is committed, as the append of a leader on an old disk would."""
    lab = led("abc")
    lab.write("a", 2, among="a")
    late = lab.queues["a", "c"].pop()
    assert lab.wins("b", asking="c")
    lab.write("b", 3, among="bc")
    lab.post("a", [("c", late)])
    lab.settle()
    assert (lab.leaders(), lab.shown()) == ("b", {3})


def test_a_follower_sends_no_heartbeats():
    lab = led("abc")
    assert lab.cores["b"].heartbeats(lab.now) == []


def test_a_follower_does_not_append_a_clients_proposal():
    lab = led("abc")
    lab.put("b", 2)
    assert [entry.index for entry in lab.round("b").appended] == [None]
    assert log(lab, "b") == log(lab, "a")


def test_a_reelected_leader_forgets_the_match_indexes_of_its_earlier_term():
    """``b`` had acknowledged entries at these indexes, but another leader replaced them."""
    lab = led("abcde")
    lab.write("a", 2, 3, 4, 5, among="ab")
    assert lab.wins("c", asking="de")
    lab.settle("acde")
    assert lab.wins("a", asking="de")
    lab.write("a", 6, among="ad")
    assert (lab.answers, lab.shown()) == ([1], {1})


def test_a_reelected_leader_ignores_an_acknowledgement_from_its_earlier_term():
    lab = led("abcde")
    lab.write("a", 2, 3, 4, 5, among="a")
    lab.flow("a", "b")
    late = lab.queues["b", "a"][-1]
    assert lab.wins("c", asking="de")
    lab.settle("acde")
    assert lab.wins("a", asking="de")
    lab.write("a", 6, among="ad")
    lab.post("b", [("a", late)])
    lab.flow("b", "a")
    assert (lab.answers, lab.shown()) == ([1], {1})


def test_a_follower_commits_only_entries_that_are_known_to_match_the_leaders():
    """The message proves only that the logs are equal before those entries."""
    lab = led("abc")
    shared = lab.cores["a"].wal.last
    lab.write("a", 2, 3, among="a")
    assert lab.wins("b", asking="c")
    lab.write("b", 4, among="bc")
    b = lab.cores["b"]
    lab.queues.clear()
    lab.post("b", [("a", AppendEntries(b.term, b.commit, shared, 1, [], lab.now))])
    lab.flow("b", "a")
    assert lab.values("a") == {"k": 1}
    lab.beat(2)
    assert lab.shown() == {4}


def test_a_follower_applies_an_entry_only_after_the_leader_has_committed_it():
    lab = led("abcde")
    lab.write("a", 2, among="ab")
    lab.beat(ids="a", among="ab")
    assert lab.shown() == {1}


@pytest.mark.parametrize("order", [(0, 1, 2, 0), (2, 1, 0, 1, 2), (1, 0, 0, 2, 1, 2, 1)], ids=str)
def test_late_and_repeated_appends_do_not_truncate_acknowledged_entries(order):
    lab = led("abc")
    lab.write("a", 2, 3, 4, among="a")
    sent = list(lab.queues.pop(("a", "b")))
    lab.post("a", [("b", sent[position]) for position in order])
    lab.flow("a", "b")
    lab.flow("b", "a")
    assert lab.answers == [1, 2, 3, 4]
    lab.stop("a")
    assert lab.wins("b", asking="c")
    lab.settle()
    assert lab.shown() == {4}


def test_a_late_append_does_not_lower_a_followers_commit_index():
    lab = led("abc")
    lab.write("a", 2, among="a")
    late = lab.queues["a", "b"][0]
    lab.write("a", 3)
    lab.post("a", [("b", late)])
    lab.flow("a", "b")
    assert lab.cores["b"].commit == lab.cores["a"].commit


def test_a_late_acknowledgement_does_not_lower_the_match_index():
    lab = led("abcde")
    lab.write("a", 2, 3, among="a")
    lab.flow("a", "b")
    lab.queues["b", "a"].reverse()
    lab.flow("b", "a")
    lab.settle("ac")
    assert lab.answers == [1, 2, 3]


@pytest.mark.parametrize(
    "terms",
    ["", "11", "11335", "113355", "1133556", "11333333", "112222244", "1111111111"],
    ids=lambda terms: terms or "empty",
)
def test_a_new_leader_makes_each_log_equal_to_its_own(terms):
    """As in figure 7 of the Raft paper, a log lacks entries, has others, or both."""
    lab = Lab("abc")
    for i, own in (("a", "11335"), ("b", terms)):
        entries = [(NO_OP_COMMAND, index, int(term)) for index, term in enumerate(own, 2)]
        lab.post("c", [(i, AppendEntries(7, 1, 1, 0, entries, lab.now))])
        lab.flow("c", i)
    assert lab.wins("a", asking="c")
    own = log(lab, "a")
    lab.write("a", 2)
    assert log(lab, "a")[:-1] == own
    assert log(lab, "a") == log(lab, "b") == log(lab, "c")
    assert lab.start("b").wal[:] == log(lab, "a")


def test_a_followers_log_is_repaired_when_several_rejections_arrive_together(single_entries):
    """Only the first one names the conflict; the others say where that log ends."""
    lab = led("abc")
    lab.write("a", 2, among="a")
    assert lab.wins("b", asking="c")
    lab.write("b", 3, 4, 5, among="bc")
    lab.queues.clear()
    lab.beat(ids="b")
    assert lab.shown() == {5}


# -- disks


def test_a_followers_copy_counts_only_once_it_is_on_its_disk():
    lab = led("abc")
    lab.write("a", 2, among="a")
    b = lab.cores["b"]
    b.deliver("a", lab.queues["a", "b"].popleft(), lab.now)
    lab.post("b", b.round(lab.now).now)  # the power fails before the write
    lab.flow("b", "a")
    assert lab.answers == [1]


def test_a_leader_replicates_an_entry_before_its_own_sync_and_may_lose_it_in_a_crash():
    lab = led("abc")
    lab.put("a", 2)
    lab.post("a", lab.cores["a"].round(lab.now).now)
    lab.start("a")
    lab.flow("a", "b")
    lab.flow("a", "c")
    assert not lab.wins("a", asking="bc")
    lab.beat(12)
    assert lab.shown() == {2}


@pytest.mark.parametrize("ids", ["a", "ab", "abc"])
def test_acknowledged_writes_survive_a_power_cut_of_all_members(ids):
    lab = led(ids)
    lab.write("a", 2, 3)
    lab.round("a")
    assert lab.answers == [1, 2, 3]
    lab.queues.clear()
    for i in ids:
        lab.start(i)
    lab.beat(12)
    assert lab.shown() == {3}


def test_a_restarted_member_does_not_apply_entries_that_were_never_committed():
    lab = led("abc")
    lab.write("a", 2, 3, among="a")
    lab.start("a")
    lab.round("a")
    assert lab.shown() == {1}


# -- followers that lag


@pytest.mark.parametrize("then", ["answers", "connects again"])
def test_a_leader_limits_the_entries_in_flight_to_a_silent_follower(monkeypatch, then):
    monkeypatch.setattr(replication, "WINDOW_MESSAGES", 3)
    lab = led("abc")
    lab.write("a", *range(2, 10), among="ab")
    assert sum(len(message.entries) for message in lab.queues["a", "c"]) == 3
    if then == "connects again":
        lab.queues.clear()
        lab.start("c")
        lab.write("a", 9, among="ab")
        assert any(message.entries for message in lab.queues["a", "c"])
    lab.settle()
    assert lab.shown() == {9}


def test_a_disconnected_follower_gets_its_entries_when_it_reconnects():
    lab = led("abc")
    lab.cores["a"].set_streams("c", dials=False, dialled=False)
    lab.write("a", 2)
    assert lab.values("c") == {"k": 1}
    lab.cores["a"].set_streams("c", dials=False, dialled=True)
    lab.beat()
    assert lab.shown() == {2}


def test_replaced_entries_do_not_count_towards_the_size_of_the_log():
    lab = led("abc")
    lab.write("a", 2, 3, among="a")
    assert lab.wins("b", asking="c")
    lab.settle()
    assert lab.cores["a"].wal.size == lab.cores["b"].wal.size


def test_a_follower_commits_no_further_than_the_leaders_commit_index():
    lab = led("abc")
    lab.write("a", 2, among="a")
    lab.flow("a", "b")
    lab.put("a", 3)
    lab.flow("b", "a")
    lab.flow("a", "b")
    assert (lab.answers, lab.values("b")) == ([1, 2], {"k": 2})


def test_a_new_leader_sends_its_no_op_entry_at_once_and_no_older_entry():
    """This holds even if it sent a heartbeat in an earlier term a moment ago."""
    lab = led("abc")
    assert lab.wins("b", asking="a")
    lab.settle()
    assert lab.wins("a", asking="b")
    (append,) = lab.queues["a", "b"]
    assert [index for _, index, _ in append.entries] == [lab.cores["a"].no_op_index]
