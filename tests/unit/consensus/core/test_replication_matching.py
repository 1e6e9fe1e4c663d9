"""How a leader's entries fit a follower's log."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.consensus.core.entries import LogEntry, encode_proposals
from swarmlet.consensus.core.messages import AppendEntries
from swarmlet.consensus.core.replication import (
    FORCED_TERM_GAP,
    entry_checksum,
    fork_term,
    has_lost_entries,
    has_own_writes,
    match_append,
)
from swarmlet.consensus.core.wal import LogPosition, Wal
from swarmlet.errors import RolledBack

from tests.unit.consensus.faults import KEY, MemoryDisk


def log(terms: list[int]) -> Wal:
    """A log with one entry of each term, the first at index 2, on an empty snapshot."""
    wal = Wal(MemoryDisk(), KEY)
    wal.anchor(LogPosition(1, 0))
    for index, term in enumerate(terms, 2):
        wal.add(b"\1", index, term)
    return wal


def entries(wal: Wal, start: int, stop: int) -> list[LogEntry]:
    return [entry for entry in wal[:] if start <= entry[1] < stop]


def append(wal: Wal, message: AppendEntries, commit: int) -> int | None:
    """Apply an append as the core does; return the acknowledged index, or None on a mismatch."""
    log_match = match_append(wal, commit, message)
    if log_match.hint is not None:
        return None
    if log_match.entries:
        if log_match.prev_index < wal.last:
            wal.deleteEntriesFrom(log_match.prev_index + 1 - wal.first)
        for entry in log_match.entries:
            wal.add(*entry)
    return log_match.matched


#: Terms never fall along a log; two logs agree up to a point, then each goes its own way.
common = st.lists(st.just(1), max_size=5)
mine = st.lists(st.sampled_from([2, 3]), max_size=5).map(sorted)
theirs = st.lists(st.sampled_from([4, 5]), max_size=5).map(sorted)


@given(common, mine, theirs, st.data())
def test_follower_acknowledges_only_entries_that_match_the_leaders(shared, own, new, data):
    """Whatever part of its log the leader sends, committed entries stay unchanged."""
    follower, leader = log(shared + own), log(shared + new)
    commit = data.draw(st.integers(1, 1 + len(shared)))
    prev = data.draw(st.integers(1, leader.last))
    stop = data.draw(st.integers(prev + 1, leader.last + 1))
    part = entries(leader, prev + 1, stop)
    message = AppendEntries(6, 0, prev, leader.at(prev)[2], part, 0.0)
    before = follower[:]
    acknowledged = append(follower, message, commit)
    assert follower[: commit - follower.first + 1] == before[: commit - follower.first + 1]
    if acknowledged is None:
        assert follower[:] == before
        return
    assert acknowledged <= leader.last
    assert entries(follower, 1, acknowledged + 1) == entries(leader, 1, acknowledged + 1)


@given(common, mine, theirs)
def test_repairing_a_followers_log_takes_about_one_round_trip_per_term(shared, own, new):
    """A leader that follows the hints makes both logs equal."""
    follower, leader = log(shared + own), log([*shared, *new, 6])
    prev, trips = leader.last, 0
    while True:
        part = entries(leader, prev + 1, leader.last + 1)
        message = AppendEntries(6, 0, prev, leader.at(prev)[2], part, 0.0)
        log_match = match_append(follower, 1, message)
        if log_match.hint is None:
            break
        prev, trips = log_match.hint - 1, trips + 1
    append(follower, message, 1)
    assert follower[:] == leader[:]
    assert trips <= 2 + len(set(own))


@given(common, st.data())
def test_a_late_append_changes_nothing(shared, data):
    """Any earlier message of the same leader, delivered again, leaves the log as it is."""
    follower = log(shared)
    prev = data.draw(st.integers(1, follower.last))
    stop = data.draw(st.integers(prev + 1, follower.last + 1))
    before = follower[:]
    part = entries(follower, prev + 1, stop)
    append(follower, AppendEntries(1, 0, prev, follower.at(prev)[2], part, 0.0), 1)
    assert follower[:] == before


def heartbeat(prev: int, prev_term: int, *, acked: int, term: int = 6) -> AppendEntries:
    """An AppendEntries message without entries."""
    return AppendEntries(term, 0, prev, prev_term, [], 0.0, acked)


def test_unacknowledged_entries_do_not_count_as_lost():
    """A follower may be behind, and differ in what it has beyond its acknowledgements."""
    mine = log([1, 1, 3])
    assert not has_lost_entries(mine, 5, heartbeat(9, 6, acked=0))  # a new leader knows nothing yet
    assert not has_lost_entries(mine, 6, heartbeat(9, 6, acked=3))
    assert not has_lost_entries(mine, 6, heartbeat(4, 6, acked=3))
    assert not has_lost_entries(mine, 6, heartbeat(3, 1, acked=3))
    assert not has_lost_entries(mine, 6, heartbeat(4, 3, acked=4))


def test_missing_or_different_acknowledged_entries_count_as_lost():
    mine = log([1, 1, 3])
    assert has_lost_entries(mine, 6, heartbeat(9, 6, acked=5))
    assert has_lost_entries(mine, 6, heartbeat(4, 6, acked=4))


def test_follower_whose_term_went_back_after_an_acknowledgement_has_lost_data():
    """Even if the log is complete, the member has lost its vote of that term."""
    assert has_lost_entries(log([1, 1, 3]), 5, heartbeat(4, 3, acked=4))


@pytest.mark.parametrize("prev", [1, 2, 3, 4])
def test_different_entries_with_the_same_index_and_term_stop_the_follower(prev):
    """A majority that started from old disk copies has elected a leader in a used term."""
    follower, leader = log([1, 2]), log([1, 2])
    follower.add(b"\1true", 4, 2)
    for index in (4, 5):
        leader.add(b"\1stale", index, 2)
    part, checksum = entries(leader, prev + 1, 6), entry_checksum(leader, prev)
    message = AppendEntries(2, 5, prev, leader.at(prev)[2], part, 0.0, prev_checksum=checksum)
    with pytest.raises(RolledBack, match="same index and term"):
        match_append(follower, 4, message)


def test_a_term_mismatch_at_an_acknowledged_snapshot_index_counts_as_lost_entries():
    mine = log([1, 1, 3])
    mine.trim(3, durable=LogPosition(3, 1))
    assert has_lost_entries(mine, 6, heartbeat(3, 6, acked=4))


@pytest.mark.parametrize(
    "message",
    [heartbeat(3, 6, acked=0), AppendEntries(6, 0, 2, 1, [(b"\1", 3, 6)], 0.0)],
    ids=["before the entries", "among the entries"],
)
def test_only_an_entry_that_is_not_committed_may_differ_from_the_leaders(message):
    mine = log([1, 1, 3])
    assert match_append(mine, 2, message).matched == 2 + len(message.entries)
    with pytest.raises(RolledBack, match="committed"):
        match_append(mine, 3, message)


@pytest.mark.parametrize(
    ("commit", "prev", "wanted"), [(1, 9, 7), (1, 6, 4), (1, 4, 4), (4, 6, 5), (1, 3, 2)]
)
def test_a_rejection_points_to_the_first_missing_or_uncommitted_conflicting_entry(
    commit, prev, wanted
):
    assert match_append(log([1, 1, 3, 3, 3]), commit, heartbeat(prev, 6, acked=0)).hint == wanted


def test_the_placeholder_entry_of_a_snapshot_is_not_compared_with_the_leaders_entry():
    follower, leader = log([]), log([1])
    follower.reset(LogPosition(3, 1))
    for index in (3, 4):
        leader.add(b"\1real", index, 1)
    for prev in (2, 3):
        part, checksum = entries(leader, prev + 1, 5), entry_checksum(leader, prev)
        message = AppendEntries(1, 4, prev, 1, part, 0.0, prev_checksum=checksum)
        assert match_append(follower, 3, message).entries == [leader[-1]]


def test_an_old_term_is_mapped_to_the_first_force_new_cluster_that_skipped_it():
    forks = [5, FORCED_TERM_GAP + 8]
    terms = (5, FORCED_TERM_GAP + 4, FORCED_TERM_GAP + 5, 2 * FORCED_TERM_GAP + 8)
    assert [fork_term(forks, term) for term in terms] == [5, 5, forks[1], None]


def test_only_commands_and_snapshots_after_a_cluster_split_count_as_diverging_writes():
    mine = log([])
    mine.add(encode_proposals([]), 2, 1)
    mine.add(b"\1", 3, 2)
    assert (has_own_writes(mine, 1), has_own_writes(mine, 0)) == (False, True)
    mine.reset(LogPosition(3, 2))
    assert has_own_writes(mine, 1)
