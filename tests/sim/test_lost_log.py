"""A Raft member that lost acknowledged entries reports it and stops; no other member does."""

import pytest
from swarmlet.consensus.core.entries import NO_OP_COMMAND
from swarmlet.consensus.core.messages import AppendEntries, AppendResponse
from swarmlet.errors import AFTER_ROLLBACK, RolledBack

from tests.sim.lab import SMALL, Lab, led


def copied(lab: Lab, i: str) -> dict[str, bytearray]:
    """Return a copy of the files on a member's disk."""
    return {name: bytearray(data) for name, data in lab.disks[i].files.items()}


def restored(lab: Lab, i: str, files: dict[str, bytearray]) -> None:
    """Start a member on an older copy of its disk."""
    lab.disks[i].files = files
    lab.start(i)


def write(lab: Lab, count: int, *, through: str = "a") -> None:
    for value in range(count):
        lab.put(through, value)
        lab.beat()


def test_a_member_on_an_old_copy_of_its_disk_stops_with_advice():
    """Its leader records the regression, and it stops again after each restart."""
    lab = led("abc")
    files = copied(lab, "b")
    write(lab, 5)
    for _ in range(2):
        restored(lab, "b", {name: bytearray(data) for name, data in files.items()})
        behind = lab.cores["b"].applied_index
        with pytest.raises(RolledBack, match="acknowledged") as caught:
            lab.beat(10)
        assert caught.value.advice == AFTER_ROLLBACK
        assert lab.cores["b"].applied_index <= behind + 1
        assert lab.cores["a"].regressed_ids() == ["b"]
    del lab.cores["b"]
    write(lab, 1)  # the others go on
    assert lab.values("c") == lab.values("a")


def test_a_member_whose_disk_was_emptied_gets_no_entries_again():
    """Under its old name, it could vote twice in a term."""
    lab = led("abc")
    lab.disks["b"].files.clear()
    b = lab.start("b", bootstrap="abc")
    with pytest.raises(RolledBack, match="acknowledged"):
        lab.beat(40)
    assert b.applied_index == 1
    assert lab.cores["a"].regressed_ids() == ["b"]


def test_a_late_append_for_an_earlier_member_of_the_same_name_is_not_a_rollback():
    """The leader's record of the current member shows that it has lost nothing."""
    lab = led("abc")
    a = lab.cores["a"]
    late = AppendEntries(
        a.term, a.commit, a.wal.last, a.wal.last_term, [], lab.now, acked=a.wal.last
    )
    a.change_members({"a", "b"})
    lab.beat(3)
    lab.queues.clear()
    c = lab.join("c")
    a.add_learner("c")
    for _ in range(10):
        c.deliver("a", late, lab.now)
        lab.beat()
    assert a.has_caught_up("c")
    assert a.regressed_ids() == []


@pytest.mark.parametrize("settings", [None, SMALL], ids=["entries", "snapshot"])
def test_a_member_that_was_away_for_long_is_not_mistaken_for_a_rolled_back_one(settings):
    """It was isolated or restarted on its own disk, and catches up by entries or a snapshot."""
    lab = led("abc", settings=settings)
    write(lab, 5)
    lab.isolate("b")
    write(lab, 60)
    lab.cut.clear()
    lab.beat(10)
    lab.isolate("c")
    write(lab, 60)
    lab.cut.clear()
    lab.start("c")
    lab.beat(20)
    assert lab.cores["a"].regressed_ids() == []
    assert lab.values("b") == lab.values("c") == lab.values("a")


def test_a_learners_progress_from_an_earlier_leadership_is_discarded():
    """The entries that it acknowledged then were overwritten, so they must not count."""
    lab = led("abc")
    a = lab.cores["a"]
    d = lab.join("d")
    a.add_learner("d")
    write(lab, 5)
    lab.cut = {(i, j) for i in "ad" for j in "bc"} | {(j, i) for i in "ad" for j in "bc"}
    for value in range(30):
        lab.put("a", value)
    lab.beat(1, ids="ad")
    assert a.lag("d") == 0
    lab.beat(12, ids="ad")
    assert not a.is_leader
    lab.elect("b")
    lab.cut.clear()
    write(lab, 5, through="b")
    lab.elect("a")
    a.add_learner("d")
    assert not a.has_caught_up("d")
    lab.beat(5)
    assert a.has_caught_up("d")
    assert lab.values("d") == lab.values("a")
    assert a.regressed_ids() == []
    assert d.wal.last == a.wal.last


def test_a_learner_that_restarts_with_an_empty_disk_catches_up_again():
    """No commit depends on a learner, and a node may be demoted while it catches up."""
    lab = led("abc")
    a = lab.cores["a"]
    lab.join("d")
    a.add_learner("d")
    write(lab, 5)
    assert a.has_caught_up("d")
    lab.join("d")
    lab.beat(2)
    write(lab, 5)
    assert a.regressed_ids() == []
    assert lab.values("d") == lab.values("a")


def test_a_removed_members_acknowledgements_do_not_count_for_its_successor():
    """A node that is demoted and promoted again joins under its name with an empty log."""
    lab = led("abc")
    a, c = lab.cores["a"], lab.cores["c"]
    late = AppendResponse(a.term, a.wal.last + 1, matched=True, sent=lab.now)
    a.change_members({"a", "b"})
    lab.beat(3)
    del lab.cores["c"]
    lab.queues.clear()
    write(lab, 3)
    a.add_learner("c")
    a.deliver("c", late, lab.now)
    assert a.match_index[next(p for p in a.learners if p.id == "c")] == 0
    lab.join("c")
    lab.beat(5)
    assert lab.cores["c"] is not c
    assert a.has_caught_up("c")
    assert a.regressed_ids() == []


def test_a_former_leader_stops_reporting_the_lost_entries_of_a_member_that_has_caught_up():
    lab = led("abc")
    files = copied(lab, "c")
    write(lab, 5)
    restored(lab, "c", files)
    with pytest.raises(RolledBack):
        lab.beat(10)
    lab.start("c")
    lab.queues.clear()
    lab.elect("b")
    assert lab.values("c") == lab.values("b")
    assert [core.regressed_ids() for core in lab.cores.values()] == [[], [], []]


def test_lost_entries_are_not_reported_once_the_member_has_its_current_disk_back():
    lab = led("abc")
    old = copied(lab, "c")
    write(lab, 5)
    right = copied(lab, "c")
    restored(lab, "c", old)
    with pytest.raises(RolledBack):
        lab.beat(10)
    restored(lab, "c", right)
    lab.beat(2)
    assert lab.cores["a"].regressed_ids() == []


def test_a_member_that_lost_entries_stops_though_its_answers_are_slow():
    """Each message of the leader repeats a report that is one message old."""
    lab = led("abc")
    files = copied(lab, "c")
    write(lab, 5)
    restored(lab, "c", files)
    for _ in range(2):
        lab.beat(ids="a", among="ab")
        lab.flow("a", "c")
    lab.flow("c", "a", 1)
    lab.beat(ids="a", among="ab")
    with pytest.raises(RolledBack):
        lab.flow("a", "c")


def test_an_append_with_a_loss_report_about_an_earlier_member_of_the_same_name_is_ignored():
    lab = led("abc")
    a, c = lab.cores["a"], lab.cores["c"]
    last = c.wal.last
    entries = [(NO_OP_COMMAND, last + 1, a.term)]
    late = AppendEntries(a.term, a.commit, last, a.term, entries, lab.now, acked=last + 1, lost=1.0)
    c.deliver("a", late, lab.now)
    assert c.wal.last == last


def test_a_member_stops_if_a_majority_restored_from_old_disks_has_reused_its_term():
    """Index and term then agree, so only the checksum shows that the entries differ."""
    lab = Lab("abc")
    old = {i: copied(lab, i) for i in "ab"}
    lab.elect("a")
    lab.write("a", 1)
    lab._ledger = None  # these two break its rules
    for i, files in old.items():
        restored(lab, i, files)
    assert lab.wins("a", asking="b")
    lab.write("a", 2, among="ab")
    assert lab.wins("b", asking="a")
    with pytest.raises(RolledBack, match="same index and term"):
        lab.flow("b", "c")


def test_members_that_lost_entries_get_no_more_and_are_reported_until_they_are_removed():
    lab = led("abcde")
    a = lab.cores["a"]
    lab.write("a", 2, among="abc")
    for member in "ed":
        a.deliver(member, AppendResponse(a.term, 2, False, lab.now, lost=lab.now), lab.now)
    assert (lab.round("a").now, a.regressed_ids()) == ([], ["d", "e"])
    assert lab.reconfigure("a", "abcd", among="a")
    assert a.regressed_ids() == ["d"]


def test_members_that_lost_entries_are_listed_by_name():
    lab = led("bcd")
    lab.add_learner("b", "a")
    leader = lab.cores["b"]
    for member in "ca":
        report = AppendResponse(leader.term, 2, matched=False, sent=lab.now, lost=lab.now)
        leader.deliver(member, report, lab.now)
    assert leader.regressed_ids() == ["a", "c"]
